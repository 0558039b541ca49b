//! Helpers for syntax trees.

use quote::ToTokens;
use syn::Type;

/// Formats tokens without spaces. Different spellings of the same type give different strings.
pub(crate) fn source_text(tokens: &impl ToTokens) -> String {
    tokens.to_token_stream().to_string().replace(' ', "")
}

/// Strips the invisible groups that `macro_rules!` wraps around forwarded types.
pub(crate) fn ungroup(ty: &Type) -> &Type {
    if let Type::Group(group) = ty { ungroup(&group.elem) } else { ty }
}
