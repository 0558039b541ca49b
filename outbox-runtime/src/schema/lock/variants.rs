//! New variants of enums, which a `compatible` version may have.
//!
//! An older reader either decodes such a variant as its fallback, or fails and parks the event until it is upgraded.

use std::cell::LazyCell;

use serde_json::Value;

use super::{declared::DeclaredVersion, probe::DecodeProbe};
use crate::schema::pairing::{Place, edit_pairs, tag_of, variant_names};

/// Returns `new` without the variants that `old` lacks, except where the struct of `version` would misread them.
pub(super) fn without_safe_variants(
    old: &Value,
    new: &Value,
    declared: &DeclaredVersion,
    version: u16,
    examples: &[Value],
) -> Value {
    let probe = LazyCell::new(|| DecodeProbe::new(declared, version, examples));
    without_new_variants(old, new, &|place| {
        !place.is_untagged && !probe.hides_errors(place) && !probe.drops_unknown_variant(place)
    })
}

/// Returns `new` without the variants that `old` lacks, in the selected enums that still have all their old variants.
pub(super) fn without_new_variants(old: &Value, new: &Value, is_selected: &dyn Fn(&Place) -> bool) -> Value {
    edit_pairs(old, new, &mut |old, new, place| {
        let is_enum = |schema: &Value| schema.get("enum").or(schema.get("oneOf")).is_some();
        let tag = tag_of(old);
        let (known, names) = (variant_names(old, tag), variant_names(new, tag));
        let has_grown = names.len() > known.len() && known.iter().all(|name| names.contains(name));
        if is_enum(old) && has_grown && is_selected(&tag.map_or_else(|| place.clone(), |tag| place.field(tag))) {
            retain_variants(new, tag, &known);
        }
    })
}

/// Returns a variant of the reconstructed schema `own` that neither its lock nor the `next` version has.
pub(super) fn find_unknown_variant(locked: &Value, own: &Value, next: &Value) -> Option<Value> {
    let missing_from = |other: &Value| {
        let mut found = Vec::new();
        edit_pairs(other, own, &mut |old, new, place| {
            if old.get("enum").or(old.get("oneOf")).is_some() {
                let tag = tag_of(old);
                let known = variant_names(old, tag);
                let names = variant_names(new, tag).into_iter().filter(|name| !known.contains(name));
                found.extend(names.map(|name| (place.steps.clone(), name)));
            }
        });
        found
    };
    let sources = missing_from(next);
    missing_from(locked).into_iter().find(|variant| sources.contains(variant)).map(|(_, name)| name)
}

fn retain_variants(schema: &mut Value, tag: Option<&str>, known: &[Value]) {
    let retain_units = |schema: &mut Value| {
        if let Some(Value::Array(names)) = schema.get_mut("enum") {
            names.retain(|name| name.is_null() || known.contains(name));
        }
    };
    retain_units(schema);
    if let Some(Value::Array(branches)) = schema.get_mut("oneOf") {
        branches.retain(|branch| variant_names(branch, tag).iter().any(|name| known.contains(name)));
        branches.iter_mut().for_each(retain_units);
    }
}
