//! Inspection and filtering of `#[serde]` and `#[schemars]` attributes.

use quote::ToTokens;
use syn::{
    Attribute, Ident, Meta, Path, Token,
    parse::{Parse, ParseStream},
    parse_quote,
    punctuated::Punctuated,
};

/// An attribute argument. schemars accepts `!key` to ignore the corresponding serde argument.
struct Argument {
    negation: Option<Token![!]>,
    meta: Meta,
}

impl Parse for Argument {
    fn parse(input: ParseStream<'_>) -> syn::Result<Self> {
        Ok(Self { negation: input.parse()?, meta: input.parse()? })
    }
}

impl ToTokens for Argument {
    fn to_tokens(&self, tokens: &mut proc_macro2::TokenStream) {
        self.negation.to_tokens(tokens);
        self.meta.to_tokens(tokens);
    }
}

/// Returns the `#[serde]` and `#[schemars]` attributes.
pub(super) fn serialization_attributes(attributes: &[Attribute]) -> Vec<Attribute> {
    let is_relevant = |a: &&Attribute| a.path().is_ident("serde") || a.path().is_ident("schemars");
    attributes.iter().filter(is_relevant).cloned().collect()
}

/// Keeps only the arguments in `names`. Returns `None` if none remain or the attribute is malformed.
pub(super) fn retain_keys(attribute: &Attribute, names: &[&str]) -> Option<Attribute> {
    filter_arguments(attribute, parse_arguments(attribute)?, |path| is_any_of(path, names))
}

/// Removes the arguments in `names`, returning `None` if none remain. A malformed attribute is returned unchanged for
/// serde to report.
pub(super) fn remove_keys(attribute: &Attribute, names: &[&str]) -> Option<Attribute> {
    let Some(arguments) = parse_arguments(attribute) else { return Some(attribute.clone()) };
    filter_arguments(attribute, arguments, |path| !is_any_of(path, names))
}

/// Returns the first `#[serde]` key that is in `names`.
pub(super) fn find_serde_key(attributes: &[Attribute], names: &[&str]) -> Option<Ident> {
    let serde_attributes = attributes.iter().filter(|attribute| attribute.path().is_ident("serde"));
    let mut keys = serde_attributes
        .filter_map(parse_arguments)
        .flatten()
        .filter_map(|argument| argument.meta.path().get_ident().cloned());
    keys.find(|key| names.iter().any(|name| key == name))
}

fn filter_arguments(
    attribute: &Attribute,
    arguments: Punctuated<Argument, Token![,]>,
    is_kept: impl Fn(&Path) -> bool,
) -> Option<Attribute> {
    let kept: Vec<Argument> = arguments.into_iter().filter(|argument| is_kept(argument.meta.path())).collect();
    let path = attribute.path();
    (!kept.is_empty()).then(|| parse_quote!(#[#path(#(#kept),*)]))
}

fn is_any_of(path: &Path, names: &[&str]) -> bool {
    names.iter().any(|name| path.is_ident(name))
}

/// Returns `None` for a malformed attribute, which serde reports.
fn parse_arguments(attribute: &Attribute) -> Option<Punctuated<Argument, Token![,]>> {
    attribute.parse_args_with(Punctuated::parse_terminated).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_negated_schemars_keys() {
        let attribute: Attribute = parse_quote!(#[schemars(!from, rename = "a", !default)]);
        let text = |attribute: Option<Attribute>| attribute.map(|kept| kept.to_token_stream().to_string());
        let expected: Attribute = parse_quote!(#[schemars(rename = "a")]);
        assert_eq!(text(remove_keys(&attribute, &["from", "default"])), text(Some(expected.clone())));
        assert_eq!(text(retain_keys(&attribute, &["rename"])), text(Some(expected)));
        assert!(retain_keys(&attribute, &["with"]).is_none());
    }
}
