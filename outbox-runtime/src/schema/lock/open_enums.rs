//! Open enums, which decode an unknown variant as a fallback, usually through `#[serde(other)]`.
//!
//! Schemas do not show the fallback, and older structs share the current enums. A version is therefore probed once,
//! when it is locked as the latest. An enum is identified by its JSON Pointer in the normalized schema.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{declared::DeclaredVersion, decode::upcast};
use crate::schema::samples::{Rejection, generate};

const COMBINATORS: [&str; 2] = ["oneOf", "anyOf"];

/// Returns the enums of the latest version that accept an unknown name in every sample.
pub(super) fn find_open(latest: &DeclaredVersion) -> Vec<String> {
    let resave = |payload: &Value| upcast(latest, latest.event.latest_version, payload);
    let decode =
        |payload: &Value| resave(payload).map(drop).ok_or(Rejection { payload: Value::Null, reason: String::new() });
    let mut enums = BTreeMap::new();
    for sample in generate(&latest.source_schema, &latest.examples, &decode).0 {
        let probe = |position: &str| {
            let mut payload = sample.clone();
            *payload.pointer_mut(position)? = "outbox-unknown-variant".into();
            let saved = resave(&payload)?;
            // A flattened `Option` hides the error and drops the value. A set may only have merged two fallbacks.
            Some(saved.pointer(position.rsplit_once('/')?.0)?.is_array() || saved.pointer(position)?.is_string())
        };
        visit_names(&latest.writer_schema, "", &sample, "", &mut |pointer, position| {
            let is_open = enums.entry(pointer.to_owned()).or_insert(true);
            *is_open = *is_open && probe(position) == Some(true);
        });
    }
    enums.into_iter().filter_map(|(pointer, is_open)| is_open.then_some(pointer)).collect()
}

/// Visits each variant name in `value`, with the pointer of its enum in `root` and its position in the payload.
fn visit_names(root: &Value, pointer: &str, value: &Value, position: &str, visit: &mut dyn FnMut(&str, &str)) {
    let Some(schema) = root.pointer(pointer) else { return };
    if value.is_string() && list(schema, "enum").contains(value) {
        visit(pointer, position);
    }
    if let Some(target) = schema.get("$ref").and_then(Value::as_str) {
        visit_names(root, target.trim_start_matches('#'), value, position, visit);
    }
    for keyword in COMBINATORS {
        for index in 0..list(schema, keyword).len() {
            visit_names(root, &format!("{pointer}/{keyword}/{index}"), value, position, visit);
        }
    }
    for (index, item) in value.as_array().into_iter().flatten().enumerate() {
        for child in ["items".to_owned(), format!("prefixItems/{index}")] {
            visit_names(root, &format!("{pointer}/{child}"), item, &format!("{position}/{index}"), visit);
        }
    }
    for (key, field) in value.as_object().into_iter().flatten() {
        let key = key.replace('~', "~0").replace('/', "~1");
        let patterns = keys(schema, "patternProperties").map(|pattern| format!("patternProperties/{pattern}"));
        for child in patterns.chain([format!("properties/{key}"), "additionalProperties".to_owned()]) {
            visit_names(root, &format!("{pointer}/{child}"), field, &format!("{position}/{key}"), visit);
        }
    }
}

/// Returns `reader` with the variants of `writer` that it decodes as a fallback.
///
/// The writer's variant must be open too, which shows that a fallback can skip its data.
pub(super) fn widen(reader: &Value, reader_open: &[String], writer: &Value, writer_open: &[String]) -> Value {
    let mut widened = reader.clone();
    for pointer in reader_open {
        let Some(Value::Array(names)) = widened.pointer_mut(&format!("{pointer}/enum")) else { continue };
        let path = without_branches(pointer);
        for other in writer_open.iter().filter(|other| without_branches(other) == path) {
            let offered = writer.pointer(other).into_iter().flat_map(|schema| list(schema, "enum"));
            names.extend(offered.filter(|name| name.is_string() && !has_variant(reader, &path, name)).cloned());
        }
    }
    widened
}

/// Returns the segments of `pointer` that all variants of an enum have in common.
fn without_branches(pointer: &str) -> Vec<&str> {
    let pairs = pointer.split('/').zip(pointer.split('/').skip(1));
    let common = pairs.filter(|(parent, segment)| !COMBINATORS.contains(parent) && !COMBINATORS.contains(segment));
    common.map(|(_, segment)| segment).collect()
}

/// Returns whether any branch has a variant called `name` at `path`. Such a name never reaches the fallback.
fn has_variant(schema: &Value, path: &[&str], name: &Value) -> bool {
    let is_found = match path.split_first() {
        Some((key, rest)) => schema.pointer(&format!("/{key}")).is_some_and(|child| has_variant(child, rest, name)),
        None => list(schema, "enum").contains(name) || keys(schema, "properties").any(|key| name == key),
    };
    is_found || COMBINATORS.iter().flat_map(|keyword| list(schema, keyword)).any(|one| has_variant(one, path, name))
}

pub(super) fn list<'a>(schema: &'a Value, keyword: &str) -> &'a [Value] {
    schema.get(keyword).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

fn keys<'a>(schema: &'a Value, keyword: &str) -> impl Iterator<Item = &'a String> {
    schema.get(keyword).and_then(Value::as_object).into_iter().flat_map(serde_json::Map::keys)
}
