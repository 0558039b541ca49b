//! Derives the schema of an older version by reverting the changes to its nested types.

use std::collections::BTreeSet;

use schemars::{Schema, generate::Contract};
use serde_json::{Map, Value};

use super::edit::{Segment, rename_key};

/// The root keyword that describes the first change that does not match the schema. The schema lock reports it.
pub(crate) const INVALID_CHANGE: &str = "x-invalid-change";

/// A change to revert. Its path leads to the containing object or, for a variant, to the enum or its tag.
#[derive(Clone, Copy, Debug)]
pub enum Undo {
    /// An added key.
    Add(&'static str),
    /// The old and the new name of a key.
    Rename(&'static str, &'static str),
    /// The old and the new name of a variant. If the old one is gone, this may be a merge, so the schema keeps both.
    Variant(&'static str, &'static str),
    /// A removed key and its schema.
    Remove(&'static str, fn(Contract) -> Schema),
    /// A retyped key and its old schema.
    Retype(&'static str, fn(Contract) -> Schema),
}

/// Reverts a change in a schema that is not normalized. Records `label` in the schema if the change does not match.
pub fn revert(schema: &mut Schema, contract: Contract, label: &str, path: &[Segment], undo: Undo) {
    let mut reverter = Reverter { contract, undo, may_merge: false, names: BTreeSet::new() };
    let root = schema.ensure_object();
    // A source that still exists is not an error in itself, because a later version may have reused its name.
    if let Undo::Variant(old, _) = undo {
        let is_valid = reverter.walk(&mut root.clone(), path).is_ok();
        reverter.may_merge = is_valid && !reverter.names.contains(&(0, old.to_owned()));
    }
    let reason = match reverter.walk(root, path) {
        Ok(true) => return,
        Ok(false) if reverter.names.is_empty() => "the path leads to no field or variant".to_owned(),
        Ok(false) => {
            let deepest = reverter.names.first().map(|(remaining, _)| *remaining);
            let names = reverter.names.iter().filter(|(remaining, _)| Some(*remaining) == deepest);
            format!("found only {}", list(names.map(|(_, name)| name)))
        }
        Err(reason) => reason,
    };
    root.entry(INVALID_CHANGE).or_insert_with(|| format!("{label} does not match the types: {reason}").into());
}

type Keywords = Map<String, Value>;

struct Reverter {
    contract: Contract,
    undo: Undo,
    /// Whether the target of a renamed variant may have existed before the change.
    may_merge: bool,
    /// The keys and variants on the way, each with the length of the remaining path.
    names: BTreeSet<(usize, String)>,
}

impl Reverter {
    /// Reverts the change wherever decoding applies it, and returns whether there is such a place.
    fn walk(&mut self, node: &mut Keywords, path: &[Segment]) -> Result<bool, String> {
        if node.contains_key("$ref") {
            return Err("the path leads into a recursive type".to_owned());
        }
        // These values have the current layout.
        node.remove("examples");
        node.remove("default");
        let keys: Vec<String> = properties(node).into_iter().flat_map(Map::keys).cloned().collect();
        let names = constants(node).map(str::to_owned).chain(keys.iter().cloned());
        self.names.extend(names.map(|name| (path.len(), name)));
        if let [Segment::Tagged(tag, name), rest @ ..] = path
            && let Some(tag) = properties(node).and_then(|fields| fields.get(*tag)?.as_object())
        {
            self.names.extend(constants(tag).map(|found| (path.len(), found.to_owned())));
            let is_selected = constants(tag).eq([*name]);
            return if is_selected { self.walk(node, rest) } else { Ok(false) };
        }
        if path.is_empty() && self.apply(node, &keys)? {
            return Ok(true);
        }
        let mut is_found = false;
        let targets = ["oneOf", "anyOf"].map(|keyword| (keyword, self.find_target(node.get(keyword), path)));
        for (keyword, value) in &mut *node {
            let (children, rest): (Vec<&mut Value>, _) = match (keyword.as_str(), path) {
                ("items", _) => (vec![value], path),
                ("oneOf" | "anyOf" | "allOf", _) => (value.as_array_mut().into_iter().flatten().collect(), path),
                ("properties", [Segment::Key(key), rest @ ..]) => (value.get_mut(*key).into_iter().collect(), rest),
                // A map has `properties` if its keys are variants.
                ("properties" | "patternProperties", [Segment::Values, rest @ ..]) => {
                    (value.as_object_mut().into_iter().flat_map(Map::values_mut).collect(), rest)
                }
                ("additionalProperties" | "unevaluatedProperties", [Segment::Values, rest @ ..]) => (vec![value], rest),
                _ => continue,
            };
            for child in children.into_iter().filter_map(Value::as_object_mut) {
                is_found |= self.walk(child, rest)?;
            }
        }
        for (keyword, target) in targets {
            if let Some(Value::Array(branches)) = node.get_mut(keyword) {
                branches.extend(target);
            }
        }
        // Decoding edits every object at the path, so each of them must have the field.
        if !is_found && path.is_empty() && has_type(node, "object") && !matches!(self.undo, Undo::Variant(..)) {
            return Err(format!("an object at the path lacks the field, and has {}", list(keys.iter())));
        }
        Ok(is_found)
    }

    /// Returns the branch of the variant that another one is renamed to.
    fn find_target(&self, branches: Option<&Value>, path: &[Segment]) -> Option<Value> {
        let Undo::Variant(_, new) = self.undo else { return None };
        let is_named = |schema: &Value| schema.get("const").is_some_and(|name| name == new);
        let is_target = |branch: &&Value| match (path, branch.as_object().and_then(properties)) {
            ([], None) => is_named(branch),
            ([], Some(fields)) => fields.keys().eq([new]),
            ([Segment::Key(tag)], Some(fields)) => fields.get(*tag).is_some_and(is_named),
            _ => false,
        };
        branches?.as_array()?.iter().find(is_target).filter(|_| self.may_merge).cloned()
    }

    /// Reverts the change in `node`, whose properties are `keys`. Returns whether the change concerns this node.
    fn apply(&self, node: &mut Keywords, keys: &[String]) -> Result<bool, String> {
        let has = |name: &str| keys.iter().any(|key| key == name);
        match self.undo {
            Undo::Rename(key, _) | Undo::Remove(key, _) if has(key) => return Err(format!("`{key}` still exists")),
            Undo::Add(key) if has(key) => {
                remove_name(node, "properties", key);
                remove_name(node, "required", key);
            }
            Undo::Rename(old, new) if has(new) => rename(node, new, old),
            Undo::Variant(old, new) if (has(new) && keys.len() == 1) || constants(node).any(|name| name == new) => {
                rename(node, new, old);
                if self.may_merge
                    && let Some(Value::Array(names)) = node.get_mut("enum")
                {
                    names.push(new.into());
                }
            }
            Undo::Remove(key, old) if has_type(node, "object") => {
                insert_property(node, key, old(self.contract.clone()))?;
                if self.contract == Contract::Serialize
                    && let Value::Array(required) = node.entry("required").or_insert(Value::Array(Vec::new()))
                {
                    required.push(key.into());
                }
            }
            Undo::Retype(key, old) if has(key) => {
                let old = old(self.contract.clone());
                if self.contract == Contract::Deserialize && allows_null(old.as_value()) {
                    remove_name(node, "required", key);
                }
                insert_property(node, key, old)?;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }
}

fn list<'a>(names: impl Iterator<Item = &'a String>) -> String {
    let names: Vec<_> = names.map(|name| format!("`{name}`")).collect();
    if names.is_empty() { "no named fields".to_owned() } else { names.join(", ") }
}

fn properties(node: &Keywords) -> Option<&Keywords> {
    node.get("properties")?.as_object()
}

/// Returns the value of a keyword that is a string or a list of strings.
fn strings(value: Option<&Value>) -> impl Iterator<Item = &str> {
    value.and_then(Value::as_array).into_iter().flatten().chain(value).filter_map(Value::as_str)
}

fn constants(node: &Keywords) -> impl Iterator<Item = &str> {
    strings(node.get("enum").or_else(|| node.get("const")))
}

fn has_type(node: &Keywords, name: &str) -> bool {
    strings(node.get("type")).any(|found| found == name)
}

fn allows_null(schema: &Value) -> bool {
    let mut branches = schema.get("anyOf").and_then(Value::as_array).into_iter().flatten();
    schema.as_object().is_some_and(|node| has_type(node, "null")) || branches.any(allows_null)
}

/// Renames a property or a constant.
fn rename(node: &mut Keywords, from: &str, to: &str) {
    for (keyword, value) in node {
        match keyword.as_str() {
            "properties" => rename_key(value, from, to),
            "const" => *value = to.into(),
            "required" | "enum" => {
                for name in value.as_array_mut().into_iter().flatten().filter(|name| name.as_str() == Some(from)) {
                    *name = to.into();
                }
            }
            _ => {}
        }
    }
}

/// Removes `name` from a keyword. Removes the keyword if it becomes empty, because schemars would omit it.
pub(crate) fn remove_name(node: &mut Keywords, keyword: &str, name: &str) {
    let is_empty = match node.get_mut(keyword) {
        Some(Value::Object(fields)) => fields.remove(name).is_some() && fields.is_empty(),
        Some(Value::Array(names)) => {
            names.retain(|other| other.as_str() != Some(name));
            names.is_empty()
        }
        _ => false,
    };
    if is_empty {
        node.remove(keyword);
    }
}

fn has_reference(value: &Value) -> bool {
    match value {
        Value::Object(node) => node.get("$ref").is_some_and(Value::is_string) || node.values().any(has_reference),
        Value::Array(items) => items.iter().any(has_reference),
        _ => false,
    }
}

fn insert_property(node: &mut Keywords, key: &str, mut schema: Schema) -> Result<(), String> {
    // The references would be resolved in another root.
    if has_reference(schema.as_value()) {
        return Err("the old type is recursive".to_owned());
    }
    // schemars adds the name of the Rust type only to a root schema.
    schema.remove("title");
    if let Value::Object(fields) = node.entry("properties").or_insert_with(|| Value::Object(Map::new())) {
        fields.insert(key.to_owned(), schema.to_value());
    }
    Ok(())
}
