//! Validation of `#[derive(DomainEvent)]` input.

use std::collections::BTreeSet;

use heck::ToSnakeCase as _;
use proc_macro2::TokenStream;
use quote::{ToTokens as _, quote};
use syn::{Attribute, Data, DeriveInput, Fields, GenericParam, Generics, Ident, LitInt, LitStr, Type, Visibility};

use super::{
    changed::Change,
    edit::Conversion,
    model::{PayloadField, Version},
    parse::Args,
    redact::{self, Redaction},
    round_trip,
    serde_attrs::serialization_attributes,
    versions::{effective_version, payload_field, reconstruct_versions},
};
use crate::{diagnostics::Diagnostics, names};

/// A validated event. Invalid parts are omitted or replaced by defaults.
#[derive(Debug)]
pub(super) struct EventDefinition {
    pub(super) ident: Ident,
    /// Empty for a valid event. Needed for the fallback impls.
    pub(super) generics: Generics,
    /// Unions cannot derive the supertraits of `DomainEvent`, so they get no fallback impl of it.
    pub(super) is_union: bool,
    pub(super) event_type: String,
    pub(super) version: u16,
    /// The versions that readers of the preceding version can read.
    pub(super) compatible_versions: Vec<u16>,
    /// The added fields whose values read a clock, each with the version of its change.
    pub(super) clock_reads: Vec<(u16, String)>,
    pub(super) retired: bool,
    pub(super) local: bool,
    /// The declared limit of the payload's size.
    pub(super) max_bytes: Option<usize>,
    /// Former names of the event type.
    pub(super) formerly: Vec<LitStr>,
    pub(super) krate: TokenStream,
    pub(super) vis: Visibility,
    /// The struct's `#[serde]` and `#[schemars]` attributes.
    pub(super) attributes: Vec<Attribute>,
    /// `#[allow]` attributes to copy to generated items.
    pub(super) lint_allows: Vec<TokenStream>,
    /// The fields of the latest version.
    pub(super) fields: Vec<PayloadField>,
    /// All versions, oldest first.
    pub(super) versions: Vec<Version>,
    /// The redaction rule of each version that has a struct. Empty if no field is redacted.
    pub(super) redactions: Vec<Redaction>,
    /// The JSON names of the secret fields of each version that has a struct. Empty if no field is secret.
    pub(super) secrets: Vec<BTreeSet<String>>,
    /// Field types that must implement `OptionalField`, because serialization may omit the field.
    pub(super) omissible_types: Vec<Type>,
}

pub(super) fn check(input: DeriveInput, args: Args, mut changes: Vec<Change>, errors: &Diagnostics) -> EventDefinition {
    let omissible_types = check_struct(&input, args.retired, errors);
    check_required_keys(&input.ident, &args, errors);
    if let Some(event_type) = &args.event_type {
        names::check_event_type(event_type, errors);
    }
    check_former_names(&args, errors);
    round_trip::reject_borrowed_in_changes(&changes, errors);
    let version = args.version.as_ref().and_then(|version| {
        let number = check_version(version, errors)?;
        Some((effective_version(number, &changes, errors), version.span()))
    });
    let compatible = changes.iter().filter(|change| change.is_compatible);
    for change in compatible.clone() {
        check_compatible(change, errors);
    }
    let compatible_versions =
        compatible.filter_map(|change| change.version.as_ref()?.base10_parse::<u16>().ok()).collect();
    let clock_reads = changes.iter().flat_map(Change::clock_reads).collect();
    let attributes = serialization_attributes(&input.attrs);
    let (fields, versions, redactions) = match &input.data {
        Data::Struct(data) if !matches!(data.fields, Fields::Unnamed(_)) => {
            let mut fields: Vec<PayloadField> = data.fields.iter().filter_map(payload_field).collect();
            if !args.retired {
                round_trip::check_names(&attributes, &fields, errors);
            }
            let redacted = redact::with_secrets(&args.redact, &args.secret, errors);
            redact::mark_fields(&input.ident, &redacted, &attributes, &mut fields, &mut changes, errors);
            // The changelog cannot be validated without a valid version.
            let versions = version.map_or_else(Vec::new, |version| {
                let since = args.since.as_ref().map_or(1, |since| check_since(since, version.0, &changes, errors));
                reconstruct_versions(&input, fields.clone(), since, version, changes, errors)
            });
            let redactions = redact::redactions(&versions, &fields, &attributes);
            (fields, versions, redactions)
        }
        _ => (Vec::new(), Vec::new(), Vec::new()),
    };
    let secrets = redact::secrets(&args.secret, &versions, &fields, &attributes, errors);
    EventDefinition {
        is_union: matches!(input.data, Data::Union(_)),
        ident: input.ident,
        generics: input.generics,
        event_type: args.event_type.map(|event_type| event_type.value()).unwrap_or_default(),
        version: version.map_or(1, |(number, _)| number),
        compatible_versions,
        clock_reads,
        retired: args.retired,
        local: args.local || !args.secret.is_empty(),
        max_bytes: args.max_bytes.and_then(|max_bytes| check_max_bytes(&max_bytes, errors)),
        formerly: args.formerly,
        krate: args.krate.map_or_else(|| quote!(::outbox_runtime), |path| path.to_token_stream()),
        vis: input.vis,
        lint_allows: lint_allows(&input.attrs),
        attributes,
        fields,
        versions,
        redactions,
        secrets,
        omissible_types,
    }
}

/// Rejects a `compatible` change that gives a field a new meaning, which the schema lock cannot detect.
fn check_compatible(change: &Change, errors: &Diagnostics) {
    let has_upcaster = change.with.is_some() || change.is_external;
    let converted = change
        .retyped
        .iter()
        .filter(|retyped| has_upcaster || matches!(retyped.conversion, Conversion::With(_) | Conversion::TryWith(_)))
        .map(|retyped| &retyped.field);
    let added = change.added.iter().map(|added| &added.field);
    let reused = added.chain(change.renamed.iter().map(|renamed| &renamed.new)).filter(|name| {
        change.renamed.iter().any(|renamed| renamed.old == **name)
            || change.removed.iter().any(|removed| removed.field == **name)
    });
    for field in converted.chain(reused) {
        let message =
            format!("older readers would misread `{field}`, which is converted or replaced: remove `compatible`");
        errors.push_at(field.span(), message);
    }
}

/// Collects the lints allowed on the struct, since older versions reuse its field names and types. `expect` becomes
/// `allow`, because an older version may not trigger the lint.
fn lint_allows(attributes: &[Attribute]) -> Vec<TokenStream> {
    let levels = attributes.iter().filter(|level| level.path().is_ident("allow") || level.path().is_ident("expect"));
    let lists = levels.filter_map(|level| level.meta.require_list().ok());
    lists.map(|list| &list.tokens).map(|lints| quote!(#[allow(#lints)])).collect()
}

fn check_former_names(args: &Args, errors: &Diagnostics) {
    for (index, name) in args.formerly.iter().enumerate() {
        names::check_former_event_type(name, errors);
        if args.event_type.as_ref().is_some_and(|event_type| event_type.value() == name.value()) {
            errors.push_spanned(
                name,
                "`formerly` must differ from `type`; set it to the event's previous name or remove it",
            );
        } else if args.formerly.iter().take(index).any(|other| other.value() == name.value()) {
            errors.push_spanned(name, "duplicate `formerly` name");
        }
    }
}

/// Validates the struct definition and returns the field types that must implement `OptionalField`.
fn check_struct(input: &DeriveInput, is_retired: bool, errors: &Diagnostics) -> Vec<Type> {
    let ident = &input.ident;
    let mut omissible_types = Vec::new();
    let mut is_borrowed = false;
    match &input.data {
        Data::Struct(data) => match &data.fields {
            Fields::Named(fields) => {
                for field in &fields.named {
                    reject_misplaced_attributes(&field.attrs, errors);
                    is_borrowed |= round_trip::reject_borrowed(&field.attrs, &field.ty, errors);
                    // A retired event's payloads may have been stored when the field was still always serialized.
                    if !is_retired {
                        round_trip::reject_wide_integer(&input.attrs, field, errors);
                        omissible_types.extend(round_trip::check_omissible(&input.attrs, field, errors).cloned());
                    }
                }
            }
            Fields::Unnamed(fields) => errors.push_spanned(
                fields,
                format!("tuple structs cannot be events; use named fields: `struct {ident} {{ … }}`"),
            ),
            Fields::Unit => {
                errors.push_spanned(ident, format!("unit structs cannot be events; use `struct {ident} {{}}`"));
            }
        },
        Data::Enum(data) => errors.push_spanned(
            data.enum_token,
            "`DomainEvent` requires a struct with named fields; derive `EventSet` for an enum of events",
        ),
        Data::Union(data) => {
            errors.push_spanned(data.union_token, "`DomainEvent` requires a struct with named fields");
        }
    }
    for attribute in input.attrs.iter().filter(|attribute| attribute.path().is_ident("serde")) {
        // Serde reports malformed attributes.
        let _ = attribute.parse_nested_meta(|meta| {
            if meta.path.is_ident("tag") {
                errors.push_spanned(
                    &meta.path,
                    "`#[serde(tag)]` is not supported on events because it stores the struct's name in every payload; \
                     remove it, since the envelope already contains the event type",
                );
            }
            if meta.input.peek(syn::Token![=]) {
                meta.value()?.parse::<syn::Expr>()?;
            } else if meta.input.peek(syn::token::Paren) {
                meta.input.parse::<proc_macro2::TokenTree>()?;
            }
            Ok(())
        });
    }
    check_generics(&input.generics, is_borrowed, errors);
    omissible_types
}

fn check_generics(generics: &Generics, is_borrowed: bool, errors: &Diagnostics) {
    if generics.params.is_empty() {
        return;
    }
    if !generics.params.iter().all(|param| matches!(param, GenericParam::Lifetime(_))) {
        errors.push_spanned(generics, "events cannot be generic, because each version must have a single schema");
    } else if !is_borrowed {
        errors.push_spanned(
            generics,
            "events cannot have lifetime parameters; use owned types, such as `String` instead of `Cow<str>`",
        );
    }
}

fn reject_misplaced_attributes(attributes: &[Attribute], errors: &Diagnostics) {
    for attribute in attributes.iter().filter(|a| a.path().is_ident("event") || a.path().is_ident("changed")) {
        errors.push_spanned(attribute, "this attribute must be applied to the struct, not to a field");
    }
}

fn check_required_keys(ident: &Ident, args: &Args, errors: &Diagnostics) {
    // Suggest `order.placed` for `OrderPlaced`.
    let suggested = ident.to_string().to_snake_case().replacen('_', ".", 1);
    let Some((span, seen_keys)) = &args.attribute else {
        errors.push_spanned(
            ident,
            format!("missing `event` attribute on `{ident}`: add `#[event(type = \"{suggested}\", version = 1)]`"),
        );
        return;
    };
    if !seen_keys.contains(&"type") {
        errors
            .push_at(*span, format!("missing `type`: add the event type of `{ident}`, as in `type = \"{suggested}\"`"));
    }
    if !seen_keys.contains(&"version") {
        errors.push_at(*span, format!("missing `version`: add the schema version of `{ident}`, as in `version = 1`"));
    }
}

/// Returns the oldest version to generate.
fn check_since(since: &LitInt, latest: u16, changes: &[Change], errors: &Diagnostics) -> u16 {
    let Some(oldest) = since.base10_parse::<u16>().ok().filter(|oldest| (1..=latest).contains(oldest)) else {
        errors.push_spanned(since, format!("`since` must be an integer from 1 to `version`, which is {latest}"));
        return latest;
    };
    if changes.iter().any(|change| change.has_from) {
        errors.push_spanned(since, "the `from` struct defines the oldest versions; move `since` to that struct");
    }
    for literal in changes.iter().filter_map(|change| change.version.as_ref()) {
        if literal.base10_parse::<u16>().is_ok_and(|target| (2..=oldest).contains(&target)) {
            let message =
                format!("this change upcasts a version that `since = {oldest}` excludes; remove it or lower `since`");
            errors.push_spanned(literal, message);
        }
    }
    oldest
}

fn check_max_bytes(max_bytes: &LitInt, errors: &Diagnostics) -> Option<usize> {
    // PostgreSQL cannot store a `jsonb` value of 256 MiB.
    let bytes = max_bytes.base10_parse::<usize>().ok().filter(|bytes| (1..=250_000_000).contains(bytes));
    if bytes.is_none() {
        errors.push_spanned(max_bytes, "`max_bytes` must be an integer from 1 to 250000000");
    }
    bytes
}

fn check_version(version: &LitInt, errors: &Diagnostics) -> Option<u16> {
    match version.base10_parse::<u16>() {
        Ok(0) => errors.push_spanned(version, "`version` must be at least 1"),
        Ok(number) => return Some(number),
        Err(_) => errors.push_spanned(version, "`version` must be an integer from 1 to 65535"),
    }
    None
}
