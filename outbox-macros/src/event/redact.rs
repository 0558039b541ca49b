//! Resolves `redact(…)` and `secret(…)` to the JSON field names of each version.

use std::collections::BTreeSet;

use syn::{Attribute, Ident};

use super::{
    added_value::uses_of,
    changed::{Added, Change},
    layout::{JsonLayout, LATEST_CONTAINER_KEYS, may_be_transparent},
    model::{PayloadField, Shape, Version},
};
use crate::{diagnostics::Diagnostics, keys};

/// The redaction rule of one version. Mirrors `outbox_runtime::event::Redaction`.
#[derive(Debug)]
pub(super) enum Redaction {
    Fields(BTreeSet<String>),
    /// Used when the names to redact are unknown, as with a flattened field.
    AllExcept(BTreeSet<String>),
}

/// Returns the fields of both lists, because a secret is redacted too.
pub(super) fn with_secrets(redacted: &[Ident], secrets: &[Ident], errors: &Diagnostics) -> Vec<Ident> {
    let mut all = redacted.to_vec();
    for (position, name) in secrets.iter().enumerate() {
        if secrets.iter().take(position).any(|other| other == name) {
            errors.push_spanned(name, format!("`{name}` is already listed in `secret`"));
        } else if !redacted.contains(name) {
            all.push(name.clone());
        }
    }
    all
}

/// Marks the named fields, including removed ones, as redacted. Must run before older versions are reconstructed, so
/// that they inherit the marks.
pub(super) fn mark_fields(
    ident: &Ident,
    names: &[Ident],
    attributes: &[Attribute],
    fields: &mut [PayloadField],
    changes: &mut [Change],
    errors: &Diagnostics,
) {
    let skipped: Vec<bool> = if names.is_empty() {
        Vec::new()
    } else {
        JsonLayout::new(attributes, &LATEST_CONTAINER_KEYS, fields).map_or_else(Vec::new, |layout| {
            layout.fields.iter().map(|f| !f.is_serialized && !f.is_deserialized).collect()
        })
    };
    for (position, name) in names.iter().enumerate() {
        if names.iter().take(position).any(|other| other == name) {
            errors.push_spanned(name, format!("`{name}` is already listed in `redact`"));
            continue;
        }
        let mut is_known = false;
        for removed in
            changes.iter_mut().flat_map(|change| &mut change.removed).filter(|removed| removed.field == *name)
        {
            removed.is_redacted = true;
            is_known = true;
        }
        if let Some((index, definition)) =
            fields.iter_mut().enumerate().find(|(_, definition)| definition.name == *name)
        {
            definition.is_redacted = true;
            if !is_known && skipped.get(index).is_some_and(|is_skipped| *is_skipped) {
                errors.push_spanned(
                    name,
                    format!("cannot redact `{name}`: fields with `#[serde(skip)]` are not in the payload"),
                );
            }
            is_known = true;
        }
        if !is_known {
            errors.push_spanned(name, unknown_field_message(ident, name, fields, &skipped, changes));
        }
    }
}

/// Rejects an added field that is not redacted although its value comes from a redacted field of `previous`.
pub(super) fn check_added(added: &[Added], fields: &[PayloadField], previous: &[PayloadField], errors: &Diagnostics) {
    for Added { field, default } in added {
        // A field of unknown type exists only in versions without a struct, which are masked completely.
        let target = fields.iter().find(|new| new.name == *field && !new.is_redacted && new.has_known_type());
        let (Some(PayloadField { latest_name, .. }), Some(value)) = (target, default) else { continue };
        let source = uses_of("old", value).into_iter().find_map(|used| {
            previous.iter().find(|old| old.is_redacted && used.as_ref().is_none_or(|used| old.name == *used))
        });
        if let Some(PayloadField { name, .. }) = source {
            let message =
                format!("this value can expose the redacted field `{name}`; add `{latest_name}` to `redact(…)`");
            errors.push_spanned(value, message);
        }
    }
}

fn unknown_field_message(
    ident: &Ident,
    name: &Ident,
    fields: &[PayloadField],
    skipped: &[bool],
    changes: &[Change],
) -> String {
    let removed = changes.iter().flat_map(|change| &change.removed).map(|removed| &removed.field);
    let written = fields
        .iter()
        .enumerate()
        .filter(|(index, _)| skipped.get(*index) != Some(&true))
        .map(|(_, definition)| &definition.name);
    let valid: Vec<String> = written.chain(removed).map(Ident::to_string).collect();
    let valid: Vec<&str> = valid.iter().map(String::as_str).collect();
    if valid.is_empty() {
        return format!("unknown field `{name}`: `{ident}` has no serialized fields");
    }
    format!("`{ident}` has no field `{name}`: {}", keys::suggest(&name.to_string(), &valid))
}

/// Returns the rule of each version that has a struct, oldest first, or an empty list if no field is redacted.
pub(super) fn redactions(versions: &[Version], latest: &[PayloadField], attributes: &[Attribute]) -> Vec<Redaction> {
    let all = rules(versions, latest, attributes, &|field| field.is_redacted);
    let is_empty = |redaction: &Redaction| matches!(redaction, Redaction::Fields(names) if names.is_empty());
    if all.iter().all(is_empty) { Vec::new() } else { all }
}

/// Returns the JSON names of the secret fields of each version that has a struct, oldest first.
pub(super) fn secrets(
    names: &[Ident],
    versions: &[Version],
    latest: &[PayloadField],
    attributes: &[Attribute],
    errors: &Diagnostics,
) -> Vec<BTreeSet<String>> {
    let Some(first) = names.first() else { return Vec::new() };
    let all = rules(versions, latest, attributes, &|field| field.is_redacted && names.contains(&field.latest_name));
    let keys = all.into_iter().map(|rule| if let Redaction::Fields(keys) = rule { Some(keys) } else { None });
    keys.collect::<Option<_>>().unwrap_or_else(|| {
        let message = "a secret needs a JSON key of its own; remove `flatten` from its field, and `transparent`, \
                       `from` or `into` from the struct";
        errors.push_spanned(first, message);
        Vec::new()
    })
}

type IsListed<'a> = &'a dyn Fn(&PayloadField) -> bool;

fn rules(
    versions: &[Version],
    latest: &[PayloadField],
    attributes: &[Attribute],
    is_listed: IsListed<'_>,
) -> Vec<Redaction> {
    let rule =
        |keys: &[&str], definitions: &[PayloadField]| Some(version_rule(attributes, keys, definitions, is_listed));
    versions
        .iter()
        .filter_map(|version| match &version.shape {
            Shape::Latest => rule(&LATEST_CONTAINER_KEYS, latest),
            Shape::Fields(definitions) if may_be_transparent(definitions) => {
                rule(&["rename_all", "transparent"], definitions)
            }
            Shape::Fields(definitions) => rule(&["rename_all"], definitions),
            Shape::Json => None,
        })
        .collect()
}

fn version_rule(
    attributes: &[Attribute],
    container_keys: &[&str],
    definitions: &[PayloadField],
    is_listed: IsListed<'_>,
) -> Redaction {
    if !definitions.iter().any(is_listed) {
        return Redaction::Fields(BTreeSet::new());
    }
    // Redact everything if the JSON names cannot be determined.
    let Some(layout) = JsonLayout::new(attributes, container_keys, definitions).filter(|layout| !layout.is_delegated)
    else {
        return Redaction::AllExcept(BTreeSet::new());
    };
    let fields = || definitions.iter().zip(&layout.fields);
    let names = |is_redacted: bool| {
        let selected =
            fields().filter(|(definition, field)| is_listed(definition) == is_redacted && !field.is_flattened);
        selected.flat_map(|(_, field)| field.names().cloned()).collect()
    };
    if fields().any(|(definition, field)| is_listed(definition) && field.is_flattened) {
        Redaction::AllExcept(names(false))
    } else {
        Redaction::Fields(names(true))
    }
}
