//! Code generation for `#[aggregate]`.

mod events;
mod methods;
mod root;
mod rootless;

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
    quote!(#root #methods #events)
}
