//! Finds the maps that keep the order of their entries, such as `IndexMap`.
//!
//! Stored events lose that order, because `serde_json::Value`, `jsonb` and MySQL's `JSON` each sort keys. The schema of
//! such a map equals that of a `BTreeMap`. The lock therefore decodes the same entries in two orders, and checks
//! whether the type writes each order back.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::{
    declared::DeclaredVersion,
    decode::{REPETITIONS, rewrite},
    file::LockEntry,
};
use crate::{event::join_path, schema::pairing::child_pointer};

/// Marks the place of an object in the text of a payload.
const PLACEHOLDER: &str = "outbox-map-placeholder";

/// Reports the ordered maps in the samples of the latest version, unless an earlier run accepted them.
///
/// Marks them as accepted in `entry`, which is only written if the problem is accepted.
pub(super) fn check_map_order(event_type: &str, latest: &DeclaredVersion, entry: &mut LockEntry) -> Option<String> {
    let mut paths = BTreeSet::new();
    for sample in &entry.samples {
        Part { latest, payload: &sample.payload, pointer: String::new() }.collect_ordered(".", &mut paths);
    }
    let new: Vec<_> = paths.difference(&entry.ordered_maps).cloned().collect();
    entry.ordered_maps = paths;
    let fields = new.into_iter().reduce(|list, field| format!("{list}`, `{field}"))?;
    Some(format!(
        "`{}` has an ordered map at `{fields}`, but stored events do not keep the order of keys\n\
         help: use a list, such as `Vec<(K, V)>`; if the order does not matter, use a `BTreeMap` or run \
         `OUTBOX_LOCK_ACCEPT={event_type} cargo test`",
        latest.event.rust_path
    ))
}

/// One value inside a sample.
struct Part<'a> {
    latest: &'a DeclaredVersion,
    payload: &'a Value,
    pointer: String,
}

impl Part<'_> {
    /// Adds the paths of the ordered maps in this part, whose own path is `path`.
    fn collect_ordered(&self, path: &str, found: &mut BTreeSet<String>) {
        match self.payload.pointer(&self.pointer) {
            Some(Value::Array(items)) => {
                (0..items.len()).for_each(|index| self.child(&index.to_string()).collect_ordered(path, found));
            }
            Some(Value::Object(object)) => {
                if !found.contains(path) && self.is_ordered(object) {
                    found.insert(path.to_owned());
                }
                for key in object.keys() {
                    let inner = if path == "." { key.clone() } else { join_path(path, key) };
                    self.child(key).collect_ordered(&inner, found);
                }
            }
            _ => {}
        }
    }

    fn child(&self, key: &str) -> Self {
        Self { pointer: child_pointer(&self.pointer, key), ..*self }
    }

    fn is_ordered(&self, object: &Map<String, Value>) -> bool {
        // The sample of a map has several keys only if they are the variants of an enum.
        let own: Vec<_> = object.iter().map(|(key, value)| (key.clone(), value)).collect();
        let varied = object.iter().map(|(key, value)| similar_keys(key).map(|key| (key, value)).collect::<Vec<_>>());
        let mut candidates = varied.chain([own]).filter(|entries| entries.len() > 1);
        candidates.any(|entries| self.keeps_order(object, &entries)) && !self.is_plain_json(object)
    }

    /// Returns whether `entries` are written in the order in which they are read. A `HashMap` may do so by chance.
    fn keeps_order(&self, object: &Map<String, Value>, entries: &[(String, &Value)]) -> bool {
        let others = object.iter().filter(|(key, _)| entries.iter().all(|(moved, _)| moved != *key));
        let others: Vec<_> = others.map(|(key, value)| format!("{}{value}", key_text(key))).collect();
        let mut entries: Vec<_> = entries.iter().map(|(key, value)| (key_text(key), *value)).collect();
        (0..2 * REPETITIONS).all(|_| {
            entries.reverse();
            let moved = entries.iter().map(|(key, value)| format!("{key}{value}"));
            let all: Vec<_> = others.iter().cloned().chain(moved).collect();
            let Some(written) = self.rewrite_with(&format!("{{{}}}", all.join(","))) else { return false };
            let positions: Option<Vec<_>> = entries.iter().map(|(key, _)| written.find(key.as_str())).collect();
            positions.is_some_and(|positions| positions.is_sorted())
        })
    }

    /// Returns whether the object may be a `serde_json::Map` that is only ordered because some crate in the build
    /// enables `preserve_order`.
    fn is_plain_json(&self, object: &Map<String, Value>) -> bool {
        let is_enabled = json!({ "b": 0, "a": 0 }).as_object().is_some_and(|map| !map.keys().is_sorted());
        let takes_any_value =
            |key: &String| ["true", r#"[[["any"]]]"#].iter().all(|text| self.child(key).rewrite_with(text).is_some());
        is_enabled && object.keys().any(takes_any_value)
    }

    /// Decodes and serializes the payload with `text` in place of this part.
    fn rewrite_with(&self, text: &str) -> Option<String> {
        let mut payload = self.payload.clone();
        *payload.pointer_mut(&self.pointer)? = PLACEHOLDER.into();
        rewrite(self.latest, &payload.to_string().replace(&format!("\"{PLACEHOLDER}\""), text))
    }
}

/// Returns keys that differ from `key` in the last character, and so remain valid as integers, UUIDs or dates.
fn similar_keys(key: &str) -> impl Iterator<Item = String> {
    let mut stem = key.to_owned();
    stem.pop();
    (1..=5).map(move |digit| format!("{stem}{digit}"))
}

fn key_text(key: &str) -> String {
    format!("{}:", Value::from(key))
}
