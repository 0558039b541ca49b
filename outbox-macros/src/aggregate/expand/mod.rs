//! Code generation for `#[aggregate]`.

mod builders;
mod events;
mod methods;
mod nested;
mod root;
mod rootless;
mod write;

use proc_macro2::TokenStream;
use quote::quote;

use super::check::Aggregate;

pub(super) fn aggregate(aggregate: &Aggregate) -> TokenStream {
    let events = events::expand(aggregate);
    if let Some(key) = &aggregate.key {
        let marker = rootless::expand(aggregate, key);
        return quote!(#marker #events);
    }
    let root = root::expand(aggregate);
    let methods = methods::expand(aggregate);
    let format_check = nested::format_check(aggregate);
    let builders = builders::expand(aggregate);
    quote!(#root #builders #methods #events #format_check)
}
