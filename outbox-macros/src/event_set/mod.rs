//! The `EventSet` derive. `#[aggregate]` reuses its code generation for the event enum.

mod check;
mod expand;
mod model;
mod parse;

use proc_macro2::TokenStream;
use quote::quote;

pub(crate) use expand::impls;
pub(crate) use model::{EventSet, EventVariant, Split};
pub(crate) use parse::parse_split;

use crate::diagnostics::Diagnostics;

pub(crate) fn derive(input: TokenStream) -> TokenStream {
    let errors = Diagnostics::new();
    let set = errors.ok_or_push(syn::parse2(input)).map(|input| {
        let args = parse::args(&input, &errors);
        check::check(input, args, &errors)
    });
    let errors = errors.into_compile_errors();
    // Expand the valid parts even after an error, to avoid follow-up errors where the set is used.
    let impls = set.map(|set| impls(&set));
    quote!(#errors #impls)
}
