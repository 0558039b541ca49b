//! Parsing of `#[event]` on a struct.

use proc_macro2::Span;
use syn::{Attribute, DeriveInput, Ident, LitInt, LitStr, Path, parse::ParseStream, spanned::Spanned as _};

use crate::{
    diagnostics::Diagnostics,
    keys::{self, Key, SingleValue, collect_items, field_name},
};

const KEYS: [&str; 10] =
    ["type", "version", "since", "retired", "formerly", "redact", "secret", "local", "max_bytes", "crate"];

/// The parsed arguments, before validation.
#[derive(Debug, Default)]
pub(super) struct Args {
    pub(super) event_type: Option<LitStr>,
    pub(super) version: Option<LitInt>,
    /// The oldest version that can be decoded.
    pub(super) since: Option<LitInt>,
    pub(super) retired: bool,
    pub(super) local: bool,
    pub(super) max_bytes: Option<LitInt>,
    /// Former names of the event type.
    pub(super) formerly: Vec<LitStr>,
    pub(super) redact: Vec<Ident>,
    pub(super) secret: Vec<Ident>,
    pub(super) krate: Option<Path>,
    /// The attribute's span and all keys present, including those with invalid values. `None` if it is missing.
    pub(super) attribute: Option<(Span, Vec<&'static str>)>,
}

pub(super) fn args(input: &DeriveInput, errors: &Diagnostics) -> Args {
    let mut attributes = input.attrs.iter().filter(|attribute| attribute.path().is_ident("event"));
    let args = attributes.next().map(|attribute| parse_attribute(attribute, errors)).unwrap_or_default();
    for duplicate in attributes {
        errors.push_spanned(duplicate, "duplicate `#[event(…)]` attribute; merge it into the first one");
    }
    args
}

fn parse_attribute(attribute: &Attribute, errors: &Diagnostics) -> Args {
    let mut event_type = SingleValue::default();
    let mut version = SingleValue::default();
    let mut retired = SingleValue::default();
    let mut local = SingleValue::default();
    let mut max_bytes = SingleValue::default();
    let mut krate = SingleValue::default();
    let mut since = SingleValue::default();
    let mut redact = SingleValue::default();
    let mut secret = SingleValue::default();
    let mut formerly = Vec::new();
    let seen_keys = errors.ok_or_push(attribute.parse_args_with(|input: ParseStream<'_>| {
        keys::each_key(input, &KEYS, errors, |key, input| {
            match key.name {
                "type" => event_type.set(key, key.string(input, r#"type = "order.placed""#)?, errors),
                "version" => version.set(key, key.integer(input, "version = 1")?, errors),
                "since" => since.set(key, key.integer(input, "since = 2")?, errors),
                "retired" => retired.set(key, key.flag(input)?, errors),
                "local" => local.set(key, key.flag(input)?, errors),
                "max_bytes" => max_bytes.set(key, key.integer(input, "max_bytes = 8_000_000")?, errors),
                "formerly" => formerly.push(key.string(input, r#"formerly = "old.name""#)?),
                "redact" => redact.set(key, field_list(key, input, "redact(field)", errors)?, errors),
                "secret" => secret.set(key, field_list(key, input, "secret(field)", errors)?, errors),
                _ => krate.set(key, key.path(input, "crate = path::to::outbox_runtime")?, errors),
            }
            Ok(())
        })
    }));
    Args {
        event_type: event_type.into_inner(),
        version: version.into_inner(),
        since: since.into_inner(),
        retired: retired.into_inner().is_some(),
        local: local.into_inner().is_some(),
        max_bytes: max_bytes.into_inner(),
        formerly,
        redact: redact.into_inner().unwrap_or_default(),
        secret: secret.into_inner().unwrap_or_default(),
        krate: krate.into_inner(),
        // If the attribute failed to parse, do not also report its keys as missing.
        attribute: Some((attribute.path().span(), seen_keys.unwrap_or_else(|| KEYS.to_vec()))),
    }
}

/// Parses the list of `redact` or `secret`.
fn field_list(key: &Key, input: ParseStream<'_>, example: &str, errors: &Diagnostics) -> syn::Result<Vec<Ident>> {
    let name = key.name;
    let field = |input: ParseStream<'_>| {
        let field = field_name(input, example)?;
        if input.peek(syn::Token![.]) {
            return Err(input.error(format!("cannot redact part of a field; use `{name}({field})`")));
        }
        Ok(field)
    };
    key.list(input, example, |input| {
        if input.is_empty() {
            return Err(syn::Error::new(key.span, format!("`{name}` requires at least one field, as in `{example}`")));
        }
        let mut fields = Vec::new();
        collect_items(input, errors, field, &mut fields)?;
        Ok(fields)
    })
}
