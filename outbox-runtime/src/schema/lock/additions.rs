//! Reads the optional fields that earlier releases of this library added to a locked version.
//!
//! A new field now needs a version, but existing lock files can still list such additions in `x-added`. Stored events
//! may lack them, so they are never in `required`. The schemas of older versions do not have them, although their
//! generated structs inherit them.

use std::cell::LazyCell;

use serde_json::Value;

use super::{declared::DeclaredVersion, file::LockEntry, probe::DecodeProbe};
use crate::{
    event::diff::ADDED_FIELDS,
    schema::pairing::{edit_pairs, list, new_fields, property, recorded_additions, remove_name},
};

/// Returns the schema that `declared` writes, in the form that equals the locked one if nothing has changed.
pub(super) fn current_schema(locked: &LockEntry, declared: &DeclaredVersion, version: u16) -> Value {
    let probe = LazyCell::new(|| DecodeProbe::new(declared, version, &locked.examples));
    edit_pairs(&locked.schema, &declared.writer_schema, &mut |old, new, parent| {
        for name in added_fields(old) {
            if property(new, name).is_some() && !probe.requires(&parent.field(name)) {
                mark_added(new, name);
            }
        }
    })
}

/// Returns the schema of an older struct without the top-level fields that it inherits from `later` additions.
pub(super) fn without_inherited(locked: &Value, reader: &Value, later: &[&LockEntry]) -> Value {
    let mut own = reader.clone();
    for name in new_fields(locked, reader) {
        if later.iter().flat_map(|entry| added_fields(&entry.schema)).any(|added| added == name) {
            remove_name(&mut own, "properties", &name);
        }
    }
    own
}

/// Returns [`current_schema`] without the fields, at any depth, that it inherits from additions to `later` versions.
pub(super) fn own_schema(locked: &LockEntry, declared: &DeclaredVersion, version: u16, later: &[&LockEntry]) -> Value {
    let probe = LazyCell::new(|| DecodeProbe::new(declared, version, &locked.examples));
    let additions: Vec<_> = later.iter().flat_map(|entry| recorded_additions(&entry.schema)).collect();
    edit_pairs(&locked.schema, &current_schema(locked, declared, version), &mut |old, new, parent| {
        for name in new_fields(old, new) {
            // Only the depth is compared, because a version in between may have renamed a parent.
            let is_inherited =
                additions.iter().any(|(place, added)| *added == name && place.steps.len() == parent.steps.len());
            if is_inherited && !parent.is_untagged && !probe.requires(&parent.field(&name)) {
                remove_name(new, "properties", &name);
                remove_name(new, "required", &name);
            }
        }
    })
}

fn added_fields(object: &Value) -> impl Iterator<Item = &str> {
    list(object, ADDED_FIELDS).iter().filter_map(Value::as_str)
}

fn mark_added(object: &mut Value, name: &str) {
    remove_name(object, "required", name);
    let names: Value = added_fields(object).chain([name]).collect();
    if let Value::Object(keywords) = object {
        keywords.insert(ADDED_FIELDS.into(), names);
    }
}
