//! Reconstructs older versions by applying the changelog backwards from the latest struct.

use std::collections::BTreeMap;

use proc_macro2::Span;
use quote::format_ident;
use syn::{DeriveInput, Field, Ident};

use super::{
    changed::Change,
    json_step::{self, Translator},
    model::{PayloadField, Shape, UpcastStep, Upcaster, Version},
    nested, redact, removed_paths,
    revert::revert_fields,
    serde_attrs::serialization_attributes,
};
use crate::diagnostics::Diagnostics;

/// Returns the latest version, reporting an error if the changelog continues past `version`.
///
/// The user probably forgot to increment `version`. Using the higher number avoids follow-up errors in code that
/// already refers to it.
pub(super) fn effective_version(version: u16, changes: &[Change], errors: &Diagnostics) -> u16 {
    let literals = || changes.iter().filter_map(|change| change.version.as_ref());
    let mut latest = version;
    let mut last = None;
    while let Some(next) = latest.checked_add(1)
        && let Some(literal) = literals().find(|target| target.base10_parse().is_ok_and(|target: u16| target == next))
    {
        (latest, last) = (next, Some(literal));
    }
    if let Some(literal) = last {
        errors.push_spanned(literal, version_too_low_message(latest, version));
    }
    latest
}

fn version_too_low_message(target: u16, version: u16) -> String {
    format!("this change is in version {target}, but `version = {version}`; raise `version` to {target}")
}

/// Returns the versions from `since` on, oldest first. Omits those that an error makes unavailable.
pub(super) fn reconstruct_versions(
    input: &DeriveInput,
    mut fields: Vec<PayloadField>,
    since: u16,
    (latest, span): (u16, Span),
    changes: Vec<Change>,
    errors: &Diagnostics,
) -> Vec<Version> {
    let mut by_version = index_by_version(latest, changes, errors);
    by_version.retain(|number, _| *number > since);
    let ident = &input.ident;
    let base = base_name(ident, latest);
    // The nearest later version that is upcast as JSON. The versions before it have no struct.
    let mut json_version = None;
    let mut versions = Vec::new();
    let mut number = latest;
    // Errors about a generated struct point to the `#[changed]` attribute that requires it.
    let mut required_by = ident.span();
    while number > since {
        let Some(mut change) = by_version.remove(&number) else {
            let next_lower = by_version.last_key_value().map(|(next_lower, _)| *next_lower);
            errors.push_at(span, missing_change_message(next_lower.unwrap_or(since), number));
            // Assume that nothing changed, so that the earlier attributes are still validated.
            let Some(next_lower) = next_lower else { break };
            number = next_lower;
            continue;
        };
        let shape = if number == latest {
            Shape::Latest
        } else if json_version.is_some() {
            Shape::Json
        } else {
            Shape::Fields(fields.clone())
        };
        // With `from`, even an invalid one, the user defines the previous struct, and a generated one could collide
        // with it. If the earliest attribute is empty, it may be missing its `from`.
        let is_oldest = change.has_from || (!change.has_changes && by_version.is_empty());
        let name = version_ident(ident, &base, number, latest, required_by);
        required_by = change.span;
        if json_version.is_some() {
            json_step::correct_hints(&mut change, &mut fields);
        }
        nested::attach(number, &mut change, &mut fields, &mut by_version, errors);
        removed_paths::check(&change, errors);
        let (step, previous_fields) = revert_change(number, json_version, &fields, input, &change, errors);
        if matches!(step, UpcastStep::Json(_)) {
            json_version = Some(number);
        }
        let removed_paths = removed_paths::collect(&change, &input.attrs, &previous_fields);
        versions.push(Version { number, ident: name, shape, step: Some(step), removed_paths });
        fields = previous_fields;
        number -= 1;
        if is_oldest {
            for (lower, change) in by_version {
                errors.push_at(
                    change.span,
                    format!(
                        "the `from` struct defines versions up to {number}; move `#[changed(in = {lower}, …)]` to \
                         that struct"
                    ),
                );
            }
            versions.reverse();
            return versions;
        }
    }
    if number == since {
        let shape = match (latest == since, json_version.is_some()) {
            (true, _) => Shape::Latest,
            (_, true) => Shape::Json,
            _ => Shape::Fields(fields),
        };
        versions.push(Version {
            number,
            ident: version_ident(ident, &base, since, latest, required_by),
            shape,
            step: None,
            removed_paths: Vec::new(),
        });
    }
    versions.reverse();
    versions
}

/// Formats a single error for a range of versions without a `#[changed]` attribute.
fn missing_change_message(previous: u16, number: u16) -> String {
    if number - previous == 1 {
        return format!("missing `#[changed(in = {number}, …)]` to upcast version {previous} to version {number}");
    }
    let hint = if previous == 1 {
        format!(", use `version = 1` for a new event, or add `since = {number}` to read no older versions")
    } else {
        String::new()
    };
    let first = previous + 1;
    format!(
        "missing `#[changed(in = …)]` attributes after version {previous}: add one for each version from {first} to \
         {number}{hint}"
    )
}

/// Returns the struct name without the latest version's suffix: `OrderPlaced` for `OrderPlacedV2` at version 2.
pub(super) fn base_name(ident: &Ident, latest: u16) -> String {
    let text = ident.to_string();
    let text = text.strip_prefix("r#").unwrap_or(&text);
    text.strip_suffix(&format!("V{latest}")).filter(|base| !base.is_empty()).unwrap_or(text).to_owned()
}

fn version_ident(ident: &Ident, base: &str, number: u16, latest: u16, span: Span) -> Ident {
    if number == latest {
        ident.clone()
    } else {
        format_ident!("{base}V{number}", span = ident.span().located_at(span))
    }
}

pub(super) fn payload_field(field: &Field) -> Option<PayloadField> {
    Some(PayloadField {
        attributes: serialization_attributes(&field.attrs),
        visibility: field.vis.clone(),
        name: field.ident.clone()?,
        ty: field.ty.clone(),
        is_redacted: false,
        latest_name: field.ident.clone()?,
        edits: Vec::new(),
    })
}

/// Indexes the changes by version, reporting invalid and duplicate versions.
fn index_by_version(latest: u16, changes: Vec<Change>, errors: &Diagnostics) -> BTreeMap<u16, Change> {
    let mut by_version = BTreeMap::new();
    for change in changes {
        let Some(literal) = change.version.clone() else { continue };
        match literal.base10_parse::<u16>() {
            Ok(0 | 1) => {
                errors.push_spanned(&literal, "`in` must be at least 2, because version 1 is the initial version");
            }
            Ok(target) if target > latest => errors.push_spanned(&literal, version_too_low_message(target, latest)),
            Ok(target) if by_version.contains_key(&target) => {
                errors.push_spanned(
                    &literal,
                    format!("duplicate `#[changed]` attribute for version {target}; merge it into the first one"),
                );
            }
            Ok(target) => {
                by_version.insert(target, change);
            }
            Err(_) => errors.push_spanned(&literal, "`in` must be an integer from 2 to 65535"),
        }
    }
    by_version
}

/// Returns the upcast step that `change` describes, and the fields of the previous version.
fn revert_change(
    number: u16,
    json_version: Option<u16>,
    fields: &[PayloadField],
    input: &DeriveInput,
    change: &Change,
    errors: &Diagnostics,
) -> (UpcastStep, Vec<PayloadField>) {
    let &Change { span, has_changes, is_external, .. } = change;
    let Change { added, renamed, removed, retyped, nested, with, from, json, .. } = change;
    let has_field_changes =
        !(added.is_empty() && renamed.is_empty() && removed.is_empty() && retyped.is_empty() && nested.is_empty());
    if is_external && let Some(path) = with.as_ref().or(json.as_ref()) {
        errors.push_spanned(
            path,
            "this function conflicts with `external`, which uses a registered upcaster; remove one",
        );
    }
    let (with, json) = match (is_external, has_field_changes || from.is_some()) {
        (true, true) => (Some(Upcaster::External), None),
        (true, false) => (None, Some(Upcaster::External)),
        (false, _) => (with.clone().map(Upcaster::Path), json.clone().map(Upcaster::Path)),
    };
    if let Some(old) = from {
        if has_field_changes || json.is_some() {
            errors.push_at(
                span,
                "`from` defines the whole previous payload and can only be combined with `in` and `with` or `external`",
            );
        }
        if json_version.is_some() {
            errors.push_spanned(old, format!("cannot use `from`: version {number} is untyped JSON; use `json = path`"));
        }
        return (UpcastStep::Handwritten(old.clone(), with), Vec::new());
    }
    if let Some(upcaster) = json {
        if has_field_changes || with.is_some() {
            errors.push_at(
                span,
                "`json` converts the whole payload and can only be combined with `in` and `removed` without types",
            );
        }
        return (UpcastStep::Json(upcaster), fields.to_vec());
    }
    if !has_changes {
        errors.push_at(
            span,
            format!(
                "no changes listed for version {number}: expected `added`, `renamed`, `removed`, `retyped`, `with`, \
                 `from`, `json` or `external`"
            ),
        );
    }
    let (sources, previous_fields) = revert_fields(number, fields, &input.vis, change, with.is_some(), errors);
    redact::check_added(added, fields, &previous_fields, errors);
    if let Some(json_version) = json_version {
        let translator = Translator {
            version: number,
            json_version,
            attributes: &input.attrs,
            fields,
            previous: &previous_fields,
            errors,
        };
        return (UpcastStep::JsonFields(translator.translate(change, &sources)), previous_fields);
    }
    (with.map_or(UpcastStep::Fields(sources), UpcastStep::Function), previous_fields)
}
