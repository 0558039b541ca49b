//! Error accumulation, so that one compiler run reports every error in the input.

use std::{cell::RefCell, fmt::Display};

use proc_macro2::{Span, TokenStream};
use quote::ToTokens;

/// The errors found so far.
///
/// Must be consumed by [`Diagnostics::into_compile_errors`]. Dropping it would lose errors, and panics in debug builds.
pub(crate) struct Diagnostics {
    errors: RefCell<Vec<syn::Error>>,
    consumed: bool,
}

impl Diagnostics {
    pub(crate) fn new() -> Self {
        Self { errors: RefCell::default(), consumed: false }
    }

    /// Records an error that spans all of `tokens`.
    pub(crate) fn push_spanned(&self, tokens: impl ToTokens, message: impl Display) {
        self.push(syn::Error::new_spanned(tokens, message));
    }

    /// Records an error at `span`.
    pub(crate) fn push_at(&self, span: Span, message: impl Display) {
        self.push(syn::Error::new(span, message));
    }

    pub(crate) fn push(&self, error: syn::Error) {
        self.errors.borrow_mut().push(error);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.errors.borrow().is_empty()
    }

    /// Returns the value, or records the error and returns `None`.
    pub(crate) fn ok_or_push<T>(&self, result: syn::Result<T>) -> Option<T> {
        result.map_err(|error| self.push(error)).ok()
    }

    /// Returns one `compile_error!` per error, or `None` if there are no errors.
    pub(crate) fn into_compile_errors(mut self) -> Option<TokenStream> {
        self.consumed = true;
        let errors = self.errors.take();
        (!errors.is_empty()).then(|| errors.iter().map(syn::Error::to_compile_error).collect())
    }
}

impl Drop for Diagnostics {
    fn drop(&mut self) {
        debug_assert!(self.consumed || std::thread::panicking(), "`Diagnostics` was dropped without being consumed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_diagnostics_emit_nothing() {
        assert!(Diagnostics::new().into_compile_errors().is_none());
    }

    #[test]
    fn emits_one_compile_error_per_error() {
        let errors = Diagnostics::new();
        errors.push_at(Span::call_site(), "first");
        errors.push_at(Span::call_site(), "second");
        let tokens = errors.into_compile_errors().map(|tokens| tokens.to_string()).unwrap_or_default();
        assert_eq!(tokens.matches("compile_error").count(), 2);
    }

    #[test]
    #[should_panic(expected = "without being consumed")]
    fn panics_if_dropped_unconsumed() {
        drop(Diagnostics::new());
    }
}
