//! Checks and expands `silent(…)`, which lists the changes that need no event.

use proc_macro2::TokenStream;
use quote::quote;
use syn::ext::IdentExt as _;

use super::{
    fields::{Field, Fields},
    parse::{SILENT_EXAMPLE, SilentEntry},
};
use crate::diagnostics::Diagnostics;

fn names(entry: &SilentEntry, field: &Field) -> bool {
    !entry.is_delete() && entry.first.unraw() == field.name.unraw()
}

fn children_field<'a>(entry: &SilentEntry, fields: &'a Fields) -> Option<&'a Field> {
    fields.children.iter().map(|(field, _)| field).find(|field| names(entry, field))
}

/// Removes and reports the entries that cannot name a stored value. The compiler checks the names of columns.
pub(super) fn check(entries: &mut Vec<SilentEntry>, fields: &Fields, errors: &Diagnostics) {
    entries.retain(|entry| {
        let name = &entry.first;
        let message = if children_field(entry, fields).is_some() {
            return true;
        } else if fields.transient.iter().any(|field| names(entry, field)) {
            format!("`{name}` is not stored, so changing it needs no event; remove it from `silent`")
        } else if !entry.rest.is_empty() {
            format!("`{name}` is not a `#[children]` field; list a column by its name alone, as in `{SILENT_EXAMPLE}`")
        } else {
            return true;
        };
        errors.push_spanned(name, message);
        false
    });
}

/// Generates unused closures that access each entry, so that the compiler checks it and an editor completes it.
pub(super) fn field_checks(entries: &[SilentEntry], fields: &Fields) -> TokenStream {
    let checks = entries.iter().filter(|entry| !entry.is_delete()).map(|entry| {
        let SilentEntry { first, rest } = entry;
        let Some(Field { conditions, .. }) = children_field(entry, fields) else {
            return quote!(let _ = |__model: &Self::Model| { let _ = &__model.#first; };);
        };
        let mut segments = std::iter::once(first).chain(rest).rev();
        let last = segments.next();
        let access = segments.fold(
            quote!(let _ = &__parent.#last;),
            |inner, field| quote!(for __parent in __parent.#field.iter() { #inner }),
        );
        quote!(#(#conditions)* let _ = |__parent: &Self| { #access };)
    });
    checks.collect()
}

/// Generates the call that adds the entries to the aggregate's description.
pub(super) fn description(entries: &[SilentEntry]) -> Option<TokenStream> {
    let paths = entries.iter().filter(|entry| !entry.is_delete()).map(SilentEntry::path);
    let has_delete = entries.iter().any(SilentEntry::is_delete);
    (!entries.is_empty()).then(|| quote!(.with_silent(&[#(#paths),*], #has_delete)))
}
