//! Checks and expands `changes(…)`, which lists the columns that a change event records.

use proc_macro2::{Ident, TokenStream};
use quote::quote;
use syn::ext::IdentExt as _;

use super::{
    fields::{Field, Fields},
    parse::{CHANGES_EXAMPLE, ChangesEntry},
};
use crate::{diagnostics::Diagnostics, names};

/// The variants of the entity's `Column`, which the compiler checks.
#[derive(Debug, Default)]
pub(super) struct Changes {
    listed: Vec<Ident>,
    masked: Vec<Ident>,
}

/// Reports and omits the entries that cannot name a column of the root.
pub(super) fn check(entries: &[ChangesEntry], fields: &Fields, errors: &Diagnostics) -> Changes {
    let mut changes = Changes::default();
    for ChangesEntry { field: name, is_path, is_masked } in entries {
        let is_named = |field: &Field| field.name.unraw() == name.unraw();
        if fields.children.iter().any(|(field, _)| is_named(field)) {
            let message = format!("`changes` cannot record the children `{name}`; emit an event when they change");
            errors.push_spanned(name, message);
        } else if fields.transient.iter().any(is_named) {
            errors.push_spanned(name, format!("`{name}` is not stored; remove it from `changes`"));
        } else if *is_path {
            errors.push_spanned(name, format!("list a column by its name alone, as in `{CHANGES_EXAMPLE}`"));
        } else {
            let list = if *is_masked { &mut changes.masked } else { &mut changes.listed };
            list.extend(names::column_variant(name, errors));
        }
    }
    changes
}

/// Generates the call that adds the columns to the aggregate's description.
pub(super) fn description(Changes { listed, masked }: &Changes, krate: &TokenStream) -> TokenStream {
    let columns = quote!(<Self::Entity as #krate::__private::EntityTrait>::Column);
    quote!(.with_changes::<#columns>(&[#(<#columns>::#listed),*], &[#(<#columns>::#masked),*]))
}
