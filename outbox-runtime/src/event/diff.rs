//! Human-readable schema diffs.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

/// The keyword that lists the optional fields which an earlier release of this library added to a locked version.
pub(crate) const ADDED_FIELDS: &str = "x-added";
const MAX_DISPLAY_CHARS: usize = 80;

/// Returns one line per difference between two schemas, prefixed with `+` (added), `-` (removed) or `~` (changed).
///
/// ```
/// use outbox_runtime::schema::diff;
/// use serde_json::json;
///
/// let old = json!({ "type": "object", "properties": { "pieces": { "type": "integer" } } });
/// let new = json!({ "type": "object", "properties": { "pieces": { "type": "string" } } });
/// assert_eq!(diff(&old, &new), ["~ pieces: integer → string"]);
/// ```
#[allow(unreachable_pub, reason = "exported only with `schema-lock`")]
pub fn diff(old: &Value, new: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    compare("", old, new, &mut lines);
    lines
}

fn compare(path: &str, old: &Value, new: &Value, lines: &mut Vec<String>) {
    if old == new {
        return;
    }
    let (Value::Object(before), Value::Object(after)) = (old, new) else {
        lines.push(format!("~ {}: {} → {}", display_path(path), summarize(old), summarize(new)));
        return;
    };
    let is_nested = |schema: &Map<String, Value>| schema.contains_key("properties") || schema.contains_key("items");
    if !path.is_empty() && (!is_nested(before) || !is_nested(after)) {
        lines.push(format!("~ {path}: {} → {}", summarize(old), summarize(new)));
        return;
    }
    let keywords: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    for keyword in keywords {
        match (&**keyword, before.get(keyword), after.get(keyword)) {
            (_, old_value, new_value) if old_value == new_value || keyword == ADDED_FIELDS => {}
            ("properties", old_value, new_value) => {
                let empty = Map::new();
                let fields = |schema: Option<&Value>| schema.and_then(Value::as_object).unwrap_or(&empty).clone();
                compare_fields(path, &fields(old_value), &fields(new_value), lines);
            }
            ("items", Some(old_value), Some(new_value)) => compare(&format!("{path}[]"), old_value, new_value, lines),
            ("required", old_value, new_value) => {
                compare_required(path, (old_value, before), (new_value, after), lines);
            }
            (keyword, old_value, new_value) => {
                let text = |value: Option<&Value>| value.map_or_else(|| "unset".to_owned(), truncate);
                lines.push(format!("~ {}, {keyword}: {} → {}", display_path(path), text(old_value), text(new_value)));
            }
        }
    }
}

fn compare_fields(path: &str, old: &Map<String, Value>, new: &Map<String, Value>, lines: &mut Vec<String>) {
    let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    for name in names {
        let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
        match (old.get(name), new.get(name)) {
            (Some(removed), None) => lines.push(format!("- {path}: {}", summarize(removed))),
            (None, Some(added)) => lines.push(format!("+ {path}: {}", summarize(added))),
            (Some(old_value), Some(new_value)) => compare(&path, old_value, new_value, lines),
            (None, None) => {}
        }
    }
}

type RequiredAndSchema<'a> = (Option<&'a Value>, &'a Map<String, Value>);

/// Reports fields that became required or optional. Added and removed fields are reported by [`compare_fields`].
fn compare_required(
    path: &str,
    (old_value, old): RequiredAndSchema<'_>,
    (new_value, new): RequiredAndSchema<'_>,
    lines: &mut Vec<String>,
) {
    let has_field = |schema: &Map<String, Value>, name: &str| {
        schema.get("properties").is_some_and(|fields| fields.get(name).is_some())
    };
    let names = |list: Option<&Value>| -> BTreeSet<String> {
        list.and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
    };
    let (old_value, new_value) = (names(old_value), names(new_value));
    for name in old_value.symmetric_difference(&new_value).filter(|name| has_field(old, name) && has_field(new, name)) {
        let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
        let change = if new_value.contains(name) { "optional → required" } else { "required → optional" };
        lines.push(format!("~ {path}: {change}"));
    }
}

fn display_path(path: &str) -> &str {
    if path.is_empty() { "(root)" } else { path }
}

/// Formats a simple schema as its type and format, and any other schema as truncated JSON.
fn summarize(schema: &Value) -> String {
    let Some(keywords) = schema.as_object() else { return truncate(schema) };
    let ty = match keywords.get("type") {
        Some(Value::String(ty)) => ty.clone(),
        Some(Value::Array(types)) => types.iter().rev().filter_map(Value::as_str).collect::<Vec<_>>().join(" or "),
        _ => return truncate(schema),
    };
    let is_simple = keywords.keys().all(|keyword| matches!(&**keyword, "type" | "format" | "minimum" | "maximum"));
    match keywords.get("format").and_then(Value::as_str) {
        _ if !is_simple => truncate(schema),
        Some(format) => format!("{ty} ({format})"),
        None => ty,
    }
}

fn truncate(value: &Value) -> String {
    let text = value.to_string();
    match text.char_indices().nth(MAX_DISPLAY_CHARS) {
        Some((end, _)) => format!("{}…", text.get(..end).unwrap_or_default()),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn reports_one_line_per_difference() {
        let old = json!({ "type": "object", "required": ["a", "b"], "properties": {
            "a": { "type": "string" },
            "b": { "type": "object", "properties": { "c": { "type": "integer", "format": "int32" } } },
        } });
        let new = json!({ "type": "object", "required": ["b"], "additionalProperties": false, "properties": {
            "a": { "type": "string" },
            "b": { "type": "object", "properties": { "c": { "type": ["null", "string"] } } },
            "d": true,
        } });
        assert_eq!(
            diff(&old, &new),
            [
                "~ (root), additionalProperties: unset → false",
                "~ b.c: integer (int32) → string or null",
                "+ d: true",
                "~ a: required → optional",
            ]
        );
    }
}
