//! Hides the builder methods of a `nested` root's `ActiveModelEx`, such as `set_name` and `add_line`.
//!
//! They take `self`, so the compiler would suggest cloning the row, which drops the events. Their names depend on the
//! entity, so they need a generated step in the dereference chain, ahead of `RootRow`.

use std::collections::BTreeMap;

use proc_macro2::{Ident, TokenStream};
use quote::{format_ident, quote};
use syn::ext::IdentExt as _;

use super::{
    super::{check::Aggregate, entity::FieldKind},
    root,
};

/// Returns the name of the generated step, if the root has one.
fn wrapper(aggregate: &Aggregate) -> Option<Ident> {
    aggregate.nested.as_ref().map(|_| format_ident!("__Outbox{}Row", aggregate.root))
}

/// Returns the type in which the root stores its row.
pub(super) fn stored_type(aggregate: &Aggregate) -> TokenStream {
    let (krate, row) = (&aggregate.krate, root::row_type(aggregate));
    wrapper(aggregate).map_or_else(|| quote!(#krate::__private::RootRow<#row>), |wrapper| quote!(#wrapper))
}

/// Returns an expression that converts `row` to the [`stored_type`].
pub(super) fn store(aggregate: &Aggregate, row: &TokenStream) -> TokenStream {
    let krate = &aggregate.krate;
    let row = quote!(#krate::__private::RootRow::new(#row));
    match wrapper(aggregate) {
        Some(wrapper) => quote!(#wrapper(#row)),
        None => row,
    }
}

/// Returns the names of the builder methods with their numbers of arguments.
///
/// If the entity is in another module, only the relations that `nested(…)` lists are known.
fn methods(aggregate: &Aggregate) -> BTreeMap<String, usize> {
    let listed = aggregate.nested.iter().flat_map(|nested| &nested.children).map(|(child, _)| child);
    let unknown = listed.filter(|child| aggregate.fields.iter().all(|(field, _)| field != *child)).map(|child| {
        let is_plural = !singulars(&child.to_string()).is_empty();
        (child.clone(), if is_plural { FieldKind::List } else { FieldKind::OptionalRelation })
    });
    let mut methods = BTreeMap::from([("action".to_owned(), 2)]);
    for (field, kind) in aggregate.fields.iter().cloned().chain(unknown) {
        let name = field.unraw().to_string();
        match kind {
            FieldKind::Value => methods.extend([(format!("set_{name}"), 1)]),
            FieldKind::OptionalRelation => methods.extend([
                (format!("set_{name}"), 1),
                (format!("set_{name}_option"), 1),
                (format!("clear_{name}"), 0),
            ]),
            FieldKind::List => {
                let mut names = singulars(&name);
                if names.is_empty() {
                    names.push(name);
                }
                methods.extend(names.iter().map(|name| (format!("add_{name}"), 1)));
            }
        }
    }
    methods
}

/// Returns the possible singular forms of `plural`. A wrong form only hides a method that does not exist.
fn singulars(plural: &str) -> Vec<String> {
    [("s", ""), ("es", ""), ("ies", "y"), ("ves", "f"), ("children", "child"), ("people", "person")]
        .into_iter()
        .filter_map(|(suffix, singular)| plural.strip_suffix(suffix).map(|stem| format!("{stem}{singular}")))
        .collect()
}

pub(super) fn expand(aggregate: &Aggregate) -> Option<TokenStream> {
    let Aggregate { vis, krate, .. } = aggregate;
    let (wrapper, row) = (wrapper(aggregate)?, root::row_type(aggregate));
    let bound = quote!(#krate::__private::BuilderWithoutEvents);
    let methods = methods(aggregate).into_iter().map(|(name, arguments)| {
        let name = format_ident!("{name}");
        let types: Vec<_> = (0..arguments).map(|index| format_ident!("__A{index}")).collect();
        // Without the lifetime, the compiler would reject the unsatisfied bound here instead of at a call.
        quote! {
            #vis fn #name<#(#types),*>(&self, #(_: #types),*) -> #row where for<'__a> &'__a Self: #bound {
                <&Self as #bound>::impossible()
            }
        }
    });
    Some(quote! {
        #[doc(hidden)]
        #[derive(::core::clone::Clone)]
        #[allow(unreachable_pub, clippy::all, clippy::pedantic)]
        #vis struct #wrapper(#krate::__private::RootRow<#row>);

        #[doc(hidden)]
        #[allow(dead_code, non_snake_case, unreachable_pub, clippy::all, clippy::pedantic)]
        impl #wrapper {
            #(#methods)*
        }

        #[automatically_derived]
        impl ::core::ops::Deref for #wrapper {
            type Target = #krate::__private::RootRow<#row>;
            fn deref(&self) -> &Self::Target {
                &self.0
            }
        }

        #[automatically_derived]
        impl ::core::ops::DerefMut for #wrapper {
            fn deref_mut(&mut self) -> &mut Self::Target {
                &mut self.0
            }
        }

        #[automatically_derived]
        impl ::core::fmt::Debug for #wrapper {
            fn fmt(&self, f: &mut ::core::fmt::Formatter<'_>) -> ::core::fmt::Result {
                ::core::fmt::Debug::fmt(&self.0, f)
            }
        }
    })
}
