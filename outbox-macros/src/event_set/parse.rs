//! Parsing of `#[event]` on an enum and its variants.

use syn::{DeriveInput, Path, Token, Type, Variant, parse::ParseStream};

use super::model::Split;
use crate::{
    diagnostics::Diagnostics,
    keys::{self, SingleValue},
};

const SPLIT_EXAMPLE: &str = "split(Old, with = path)";

/// The parsed arguments, before validation.
#[derive(Debug, Default)]
pub(super) struct Args {
    pub(super) splits: Vec<Split>,
    pub(super) krate: Option<Path>,
}

pub(super) fn args(input: &DeriveInput, errors: &Diagnostics) -> Args {
    let mut splits = Vec::new();
    let mut krate = SingleValue::default();
    for attribute in input.attrs.iter().filter(|attribute| attribute.path().is_ident("event")) {
        errors.ok_or_push(attribute.parse_args_with(|input: ParseStream<'_>| {
            keys::each_key(input, &["split", "crate"], errors, |key, input| {
                match key.name {
                    "split" => splits.push(key.list(input, SPLIT_EXAMPLE, parse_split)?),
                    _ => krate.set(key, key.path(input, "crate = path::to::outbox_runtime")?, errors),
                }
                Ok(())
            })
        }));
    }
    Args { splits, krate: krate.into_inner() }
}

/// Returns the event that `#[event(from = Event)]` names.
pub(super) fn variant_source(variant: &Variant, errors: &Diagnostics) -> Option<Type> {
    let mut source = SingleValue::default();
    for attribute in variant.attrs.iter().filter(|attribute| attribute.path().is_ident("event")) {
        errors.ok_or_push(attribute.parse_args_with(|input: ParseStream<'_>| {
            keys::each_key(input, &["from"], errors, |key, input| {
                source.set(key, key.ty(input, "from = TheirEvent")?, errors);
                Ok(())
            })
        }));
    }
    source.into_inner()
}

/// Parses the contents of `split(…)`.
pub(crate) fn parse_split(input: ParseStream<'_>) -> syn::Result<Split> {
    let message = format!("expected an event and a function, as in `{SPLIT_EXAMPLE}`");
    let old = keys::path(input, &message)?;
    if !input.peek(Token![,]) {
        return Err(input.error(message));
    }
    input.parse::<Token![,]>()?;
    let with: syn::Ident = input.parse().map_err(|error| syn::Error::new(error.span(), &message))?;
    if with != "with" {
        return Err(syn::Error::new(
            with.span(),
            format!("unknown key `{with}`: expected `with`, as in `{SPLIT_EXAMPLE}`"),
        ));
    }
    let with = keys::Key { name: "with", span: with.span() }.path(input, "with = path")?;
    if input.peek(Token![,]) {
        input.parse::<Token![,]>()?;
    }
    if !input.is_empty() {
        return Err(input.error(message));
    }
    Ok(Split { old, with })
}
