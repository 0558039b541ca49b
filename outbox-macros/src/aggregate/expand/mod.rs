//! Code generation for `#[aggregate]`.

mod events;
mod methods;
mod root;
mod write;

use proc_macro2::TokenStream;
use quote::quote;

use super::check::Aggregate;

pub(super) fn aggregate(aggregate: &Aggregate) -> TokenStream {
    let root = root::expand(aggregate);
    let methods = methods::expand(aggregate);
    let events = events::expand(aggregate);
    quote!(#root #methods #events)
}
