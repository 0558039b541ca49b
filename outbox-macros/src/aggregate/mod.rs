//! The `#[aggregate]` attribute and the `Child` derive.

mod changes;
mod check;
mod entity;
mod expand;
mod fields;
mod parse;
mod silent;
#[cfg(test)]
mod tests;

use proc_macro2::{Span, TokenStream};
use quote::{ToTokens as _, quote};

use self::{entity::Target, fields::Owner};
use crate::diagnostics::Diagnostics;

pub(crate) fn attribute(args: TokenStream, item: &TokenStream) -> TokenStream {
    let errors = Diagnostics::new();
    let mut target = errors.ok_or_push(entity::parse(item, &errors)).flatten();
    // Expand the valid parts even after an error, to avoid follow-up errors where the root is used.
    let aggregate = target.as_mut().and_then(|target| check::check(target, parse::args(args, &errors), &errors));
    let generated = aggregate.as_ref().map(expand::aggregate);
    let item = match target {
        Some(Target::Root(item)) => generated.is_none().then(|| item.to_token_stream()),
        _ => Some(item.clone()),
    };
    let errors = errors.into_compile_errors();
    quote!(#item #errors #generated)
}

pub(crate) fn derive_child(input: TokenStream) -> TokenStream {
    let errors = Diagnostics::new();
    let generated = if let Some(mut item) = fields::parse_struct(input, &errors) {
        let krate = check::crate_path(parse::child_crate(&item.attrs, &errors));
        fields::check(&mut item, Owner::Child, &errors).map(|fields| expand::child(&item.ident, &fields, &krate))
    } else {
        errors.push_at(Span::call_site(), "`Child` requires a struct, such as `struct List { row: list::Model }`");
        None
    };
    let errors = errors.into_compile_errors();
    quote!(#errors #generated)
}
