//! Finds the optional fields of a consumer's struct that no sample of the producer contains.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::schema::{
    compatibility::resolve_ref,
    lock::{declared::DeclaredVersion, decode::read},
    pairing::{child_pointer, is_required, list, properties, property},
    samples,
};

/// Paths such as `lines[].note` or `payment[type = Card].holder`. The fields of a variant that is never sent are in
/// neither set.
#[derive(Default)]
pub(super) struct Fields {
    pub(super) sent: BTreeSet<String>,
    pub(super) missing: BTreeSet<String>,
}

/// Compares the fields of `reader`, which has `version`, with the samples of the schema `writer`.
pub(super) fn compare_fields(reader: &DeclaredVersion, version: u16, writer: &Value, samples: &[&Value]) -> Fields {
    let mut fields = Fields::default();
    for &payload in samples {
        let mut walk = Walk { reader, version, writer, payload, parents: Vec::new(), fields: &mut fields };
        walk.visit(&reader.reader_schema, "", "");
    }
    fields.missing.retain(|path| !fields.sent.contains(path));
    fields
}

/// Follows the reader's schema through one payload.
struct Walk<'a> {
    reader: &'a DeclaredVersion,
    version: u16,
    writer: &'a Value,
    payload: &'a Value,
    parents: Vec<&'a Value>,
    fields: &'a mut Fields,
}

impl<'a> Walk<'a> {
    fn visit(&mut self, schema: &'a Value, pointer: &str, path: &str) {
        let root = &self.reader.reader_schema;
        let schema = resolve_ref(root, schema);
        // Samples cover only the first level of a recursive type.
        let is_recursive = self.parents.contains(&schema);
        let Some(value) = self.payload.pointer(pointer).filter(|_| !is_recursive) else { return };
        self.parents.push(schema);
        for part in list(schema, "allOf") {
            self.visit(part, pointer, path);
        }
        for keyword in ["oneOf", "anyOf"] {
            if let Some(branch) = list(schema, keyword).iter().find(|branch| selects(resolve_ref(root, branch), value))
            {
                let variant = tag(branch).map(|(key, name)| format!("[{key} = {name}]")).unwrap_or_default();
                self.visit(branch, pointer, &format!("{path}{variant}"));
            }
        }
        for index in 0..value.as_array().map_or(0, Vec::len) {
            let key = index.to_string();
            if let Some(element) = list(schema, "prefixItems").get(index) {
                self.visit(element, &child_pointer(pointer, &key), &join(path, &key));
            } else if let Some(item) = schema.get("items") {
                self.visit(item, &child_pointer(pointer, &key), &format!("{path}[]"));
            }
        }
        if value.is_object() {
            self.visit_object(schema, value, pointer, path);
        }
        self.parents.pop();
    }

    fn visit_object(&mut self, schema: &'a Value, object: &Value, pointer: &str, path: &str) {
        let keys = object.as_object().into_iter().flat_map(serde_json::Map::keys);
        let unknown: Vec<_> = keys.filter(|key| property(schema, key).is_none()).collect();
        for (name, field) in properties(schema) {
            let path = join(path, name);
            let alias = || unknown.iter().copied().find(|key| self.is_alias(pointer, key, name) == Some(true));
            let key = object.get(name).map(|_| name).or_else(alias);
            if let Some(key) = key {
                self.visit(field, &child_pointer(pointer, key), &path);
                self.fields.sent.insert(path);
            } else if !is_required(schema, name) && !self.has_arbitrary_keys(pointer) {
                self.fields.missing.insert(path);
            }
        }
        if let Some(entry) = map_values(schema) {
            for key in unknown {
                self.visit(entry, &child_pointer(pointer, key), &join(path, "*"));
            }
        }
    }

    /// Returns whether `key` is an alias of the field `name`. Serde then accepts either, but not both.
    fn is_alias(&self, pointer: &str, key: &str, name: &str) -> Option<bool> {
        let decode = |payload: &Value| read(self.reader, self.version, payload).ok();
        let value = self.payload.pointer(pointer)?.get(key)?.clone();
        let mut changed = self.payload.clone();
        changed.pointer_mut(pointer)?.as_object_mut()?.insert(name.to_owned(), value);
        let both = decode(&changed);
        changed.pointer_mut(pointer)?.as_object_mut()?.remove(key);
        let renamed = decode(&changed)?;
        // A flattened `Option` and an untagged enum hide the error, and decode another value.
        Some(both.is_none_or(|both| both != renamed && decode(self.payload) == Some(renamed)))
    }

    /// Returns whether the producer writes a map at `pointer`, which can contain any field.
    fn has_arbitrary_keys(&self, pointer: &str) -> bool {
        let mut schemas = branches(self.writer, vec![self.writer]);
        for segment in pointer.split('/').skip(1) {
            let children = schemas.into_iter().filter_map(|schema| {
                let named = |keyword: &str| schema.pointer(&format!("/{keyword}/{segment}"));
                named("properties").or(named("prefixItems")).or(schema.get("items")).or(map_values(schema))
            });
            schemas = branches(self.writer, children.collect());
        }
        schemas.into_iter().any(|schema| map_values(schema).is_some())
    }
}

/// Returns the schemas with all their alternatives.
fn branches<'a>(root: &'a Value, mut pending: Vec<&'a Value>) -> Vec<&'a Value> {
    let mut found = Vec::new();
    while let Some(next) = pending.pop() {
        let schema = resolve_ref(root, next);
        if !found.contains(&schema) {
            found.push(schema);
            pending.extend(["allOf", "oneOf", "anyOf"].into_iter().flat_map(|keyword| list(schema, keyword)));
        }
    }
    found
}

/// Returns whether `value` has the variant that `branch` describes.
fn selects(branch: &Value, value: &Value) -> bool {
    if tag(branch).is_some() {
        return tags(branch).all(|(key, name)| value.get(key).and_then(Value::as_str) == Some(name));
    }
    let is_valid = |(name, field): (&String, &Value)| {
        value.get(name).map_or_else(|| !is_required(branch, name), |found| has_type(field, found))
    };
    has_type(branch, value) && properties(branch).all(is_valid)
}

fn has_type(schema: &Value, value: &Value) -> bool {
    let is_match = |name: &Value| match value {
        Value::Null => name == "null",
        Value::Bool(_) => name == "boolean",
        Value::Number(number) => name == "number" || (name == "integer" && !number.is_f64()),
        Value::String(_) => name == "string",
        Value::Array(_) => name == "array",
        Value::Object(_) => name == "object",
    };
    schema.get("type").is_none_or(is_match) || list(schema, "type").iter().any(is_match)
}

fn tag(branch: &Value) -> Option<(&str, &str)> {
    tags(branch).next()
}

/// Returns the required fields that have only one value, with that value.
fn tags(branch: &Value) -> impl Iterator<Item = (&str, &str)> {
    properties(branch).filter_map(move |(key, field)| match list(field, "enum") {
        [Value::String(name)] if is_required(branch, key) => Some((key.as_str(), name.as_str())),
        _ => None,
    })
}

fn map_values(schema: &Value) -> Option<&Value> {
    schema.as_object().and_then(samples::map_values)
}

fn join(path: &str, name: &str) -> String {
    if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") }
}
