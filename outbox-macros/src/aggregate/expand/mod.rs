//! Code generation for `#[aggregate]` and `#[derive(Child)]`.

mod events;
mod fields;
mod methods;
mod root;
mod rootless;

use proc_macro2::{Ident, TokenStream};
use quote::quote;

use super::{
    check::{Aggregate, Form},
    fields::{Field, Fields},
};

pub(super) fn aggregate(aggregate: &Aggregate) -> TokenStream {
    let events = events::expand(aggregate);
    match &aggregate.form {
        Form::Rootless(key) => {
            let marker = rootless::expand(aggregate, key);
            quote!(#marker #events)
        }
        Form::Root(fields) => {
            let root = root::expand(aggregate, fields);
            let methods = methods::expand(aggregate, &fields.row);
            quote!(#root #methods #events)
        }
    }
}

pub(super) fn child(ident: &Ident, fields: &Fields, krate: &TokenStream) -> TokenStream {
    let Field { name: row, ty: model, .. } = &fields.row;
    let deref = fields::deref_impls(ident, &fields.row);
    let tables = fields::tables(fields, krate);
    let initializers = fields::initializers(fields, krate);
    let accessors = fields::child_accessors(fields, krate);
    quote! {
        #deref

        #[automatically_derived]
        #[allow(clippy::all, clippy::pedantic)]
        impl #krate::aggregate::Child for #ident {
            type Model = #model;
            fn __tables() -> ::std::vec::Vec<#krate::__private::Field> {
                #tables
            }
            fn __new(__model: Self::Model) -> Self {
                Self { #row: __model, #initializers }
            }
            fn __model(&self) -> &Self::Model {
                &self.#row
            }
            #accessors
        }
    }
}
