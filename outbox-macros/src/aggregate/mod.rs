//! The `#[aggregate]` attribute.

mod check;
mod entity;
mod expand;
mod parse;

use proc_macro2::TokenStream;
use quote::quote;

use self::entity::Target;
use crate::diagnostics::Diagnostics;

pub(crate) fn attribute(args: TokenStream, item: &TokenStream) -> TokenStream {
    let errors = Diagnostics::new();
    let target = errors.ok_or_push(entity::parse(item.clone())).flatten();
    // Expand the valid parts even after an error, to avoid follow-up errors where the root is used.
    let aggregate = target.as_ref().and_then(|target| check::check(target, parse::args(args, &errors), &errors));
    let generated = aggregate.as_ref().map(expand::aggregate);
    let is_replaced = generated.is_some() && matches!(target, Some(Target::Root(_)));
    let item = (!is_replaced).then_some(item);
    let errors = errors.into_compile_errors();
    quote!(#item #errors #generated)
}
