//! Titles for exported schemas, which code generators use as type names.
//!
//! A title is derived from the event type and the JSON path, so renaming a Rust type does not affect generated code.
//! Version 2 of `order.placed` is `OrderPlacedV2`, its `address` is `OrderPlacedV2Address`, and an element of its
//! `lines` is `OrderPlacedV2LinesItem`.

use std::collections::BTreeSet;

use heck::ToUpperCamelCase as _;
use serde_json::Value;

/// Adds titles that are not yet in `used` to a locked schema and its nested types. Returns the title of the root.
pub(super) fn add_titles(schema: &mut Value, event_type: &str, version: u16, used: &mut BTreeSet<String>) -> String {
    let name = event_type.to_upper_camel_case();
    let prefix = if name.starts_with(char::is_numeric) { "Event" } else { "" };
    let title = set_title(schema, &format!("{prefix}{name}V{version}"), used);
    title_subschemas(schema, &title, used);
    title
}

/// Sets and returns the title of `schema`, which is `name`, followed by a number if `name` is in `used`.
pub(super) fn set_title(schema: &mut Value, name: &str, used: &mut BTreeSet<String>) -> String {
    let mut title = name.to_owned();
    let mut number = 1_usize;
    while !used.insert(title.clone()) {
        number += 1;
        // The underscore separates the number from a version.
        title = format!("{name}_{number}");
    }
    if let Value::Object(keywords) = schema {
        keywords.insert("title".into(), title.as_str().into());
    }
    title
}

fn title_subschemas(schema: &mut Value, parent: &str, used: &mut BTreeSet<String>) {
    let is_optional = is_option(schema);
    let mut visit = |subschema: &mut Value, suffix: &str| {
        let mut name = format!("{parent}{}", suffix.to_upper_camel_case());
        if is_named_type(subschema) {
            name = set_title(subschema, &name, used);
        }
        title_subschemas(subschema, &name, used);
    };
    let Value::Object(keywords) = schema else { return };
    for (keyword, value) in keywords {
        match (keyword.as_str(), value) {
            ("properties", Value::Object(fields)) => {
                for (key, field) in fields {
                    visit(field, key);
                }
            }
            ("$defs", Value::Object(definitions)) => {
                for (number, definition) in definitions {
                    visit(definition, &format!("Definition{number}"));
                }
            }
            ("items", item) => visit(item, "Item"),
            ("prefixItems", Value::Array(items)) => {
                for (index, item) in items.iter_mut().enumerate() {
                    visit(item, &format!("Item{index}"));
                }
            }
            ("additionalProperties" | "unevaluatedProperties", entry) => visit(entry, "Value"),
            ("patternProperties", Value::Object(patterns)) => {
                for entry in patterns.values_mut() {
                    visit(entry, "Value");
                }
            }
            ("allOf" | "anyOf" | "oneOf", Value::Array(branches)) => {
                let names = branch_names(branches);
                for (branch, name) in branches.iter_mut().zip(names) {
                    visit(branch, if is_optional { "" } else { name.as_str() });
                }
            }
            _ => {}
        }
    }
}

/// Returns whether `schema` is an object, an enum or a union.
fn is_named_type(schema: &Value) -> bool {
    let is_choice = ["enum", "anyOf", "oneOf"].into_iter().any(|keyword| schema.get(keyword).is_some());
    has_type(schema, "object") || (is_choice && !is_option(schema))
}

fn is_option(schema: &Value) -> bool {
    matches!(list(schema, "anyOf"), [_, last] if has_type(last, "null"))
}

fn has_type(schema: &Value, name: &str) -> bool {
    schema.get("type").is_some_and(|ty| ty == name) || list(schema, "type").iter().any(|ty| ty == name)
}

fn list<'a>(schema: &'a Value, keyword: &str) -> &'a [Value] {
    schema.get(keyword).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

/// Names the branches of a union by their tags. Without tags, uses a branch's only key, or else its position.
fn branch_names(branches: &[Value]) -> Vec<String> {
    let mut candidates = branches.iter().take(1).flat_map(field_names);
    if let Some(names) = candidates.find_map(|key| tags(branches, key)) {
        return names;
    }
    let name = |(index, branch): (usize, &Value)| match field_names(branch).as_slice() {
        [only] => (*only).to_owned(),
        _ => format!("Variant{}", index + 1),
    };
    branches.iter().enumerate().map(name).collect()
}

fn field_names(schema: &Value) -> Vec<&str> {
    let Some(Value::Object(fields)) = schema.get("properties") else { return Vec::new() };
    fields.keys().map(String::as_str).collect()
}

/// Returns the values of the field `key` if it is a different constant in every branch.
fn tags(branches: &[Value], key: &str) -> Option<Vec<String>> {
    let mut found: Vec<String> = Vec::new();
    for branch in branches {
        match list(branch.get("properties")?.get(key)?, "enum") {
            [Value::String(tag)] if !found.contains(tag) => found.push(tag.clone()),
            _ => return None,
        }
    }
    Some(found)
}
