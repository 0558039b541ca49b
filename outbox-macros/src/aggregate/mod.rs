//! The `#[aggregate]` attribute.

mod check;
mod entity;
mod expand;
mod parse;

use proc_macro2::TokenStream;
use quote::quote;

use crate::diagnostics::Diagnostics;

pub(crate) fn attribute(args: TokenStream, item: &TokenStream) -> TokenStream {
    let errors = Diagnostics::new();
    let generated = match entity::parse(item.clone()) {
        // An enclosing `#[sea_orm::model]` copies this attribute to `ModelEx`. Expand it only once.
        Ok(entity) if entity.ident == entity::MODEL_EX => None,
        Ok(entity) => {
            let args = parse::args(args, &errors);
            // Expand the valid parts even after an error, to avoid follow-up errors where the root is used.
            check::check(entity, args, &errors).map(|aggregate| expand::aggregate(&aggregate))
        }
        Err(error) => {
            errors.push(error);
            None
        }
    };
    let errors = errors.into_compile_errors();
    quote!(#item #errors #generated)
}
