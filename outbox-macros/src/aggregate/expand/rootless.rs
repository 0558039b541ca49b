//! Generates an aggregate that has no entity.

use proc_macro2::TokenStream;
use quote::quote;
use syn::Type;

use super::{super::check::Aggregate, root::descriptor};

pub(super) fn expand(aggregate: &Aggregate, key: &Type) -> TokenStream {
    let Aggregate { item, vis, root, name, sequence_name, krate, .. } = aggregate;
    let attributes = &item.attrs;
    let descriptor = descriptor(aggregate);
    quote! {
        #(#attributes)*
        #[derive(::core::clone::Clone, ::core::marker::Copy, ::core::fmt::Debug)]
        #vis struct #root;

        #[automatically_derived]
        impl #krate::aggregate::Append for #root {
            type Key = #key;
            const __NAME: &'static str = #name;
            const __SEQUENCE_NAME: &'static str = #sequence_name;
        }

        #descriptor
    }
}
