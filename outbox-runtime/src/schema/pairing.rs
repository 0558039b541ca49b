//! Walks through the corresponding parts of two normalized schemas.

use serde_json::Value;

use super::normalize::normalize;
use crate::event::diff::ADDED_FIELDS;

/// One step of a path into a payload.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum PathStep {
    /// A field, or an element of a tuple.
    Key(String),
    /// All items of a list, or all values of a map.
    Each,
    /// The same object, if the given tag has one of the given values.
    Tagged(String, Vec<Value>),
}

/// The part of a payload that a subschema describes.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Place {
    pub(super) steps: Vec<PathStep>,
    /// Whether it is inside an untagged enum, or inside an optional enum that is flattened.
    pub(super) is_untagged: bool,
    /// Whether it is an inner level of a recursive type, which `steps` cannot reach. The first level has its own place.
    pub(super) is_recursive: bool,
}

impl Place {
    pub(super) fn field(&self, name: &str) -> Self {
        self.join(PathStep::Key(name.to_owned()))
    }

    fn join(&self, step: PathStep) -> Self {
        let mut inner = self.clone();
        inner.steps.push(step);
        inner
    }

    /// Returns the JSON Pointers of the values that `payload` has at this place.
    pub(super) fn pointers(&self, payload: &Value) -> Vec<String> {
        let follow = |pointer: String, step: &PathStep| {
            let child = |key: &str| child_pointer(&pointer, key);
            match (step, payload.pointer(&pointer)) {
                (PathStep::Key(key), _) => vec![child(key)],
                (PathStep::Each, Some(Value::Array(items))) => {
                    (0..items.len()).map(|at| child(&at.to_string())).collect()
                }
                (PathStep::Each, Some(Value::Object(entries))) => entries.keys().map(|key| child(key)).collect(),
                (PathStep::Tagged(tag, names), Some(object))
                    if object.get(tag).is_some_and(|one| names.contains(one)) =>
                {
                    vec![pointer]
                }
                _ => Vec::new(),
            }
        };
        let mut pointers = vec![String::new()];
        for step in &self.steps {
            pointers = pointers.into_iter().flat_map(|pointer| follow(pointer, step)).collect();
        }
        pointers.retain(|pointer| !self.is_recursive && payload.pointer(pointer).is_some());
        pointers
    }
}

/// Receives an old subschema, and may change the new one.
type Edit<'a> = &'a mut dyn FnMut(&Value, &mut Value, &Place);

/// Returns `new` after calling `edit` for each subschema that `old` also has, outermost first.
pub(super) fn edit_pairs(old: &Value, new: &Value, edit: Edit<'_>) -> Value {
    let mut edited = new.clone();
    walk(old, &mut edited, Place::default(), edit);
    normalize(edited.try_into().unwrap_or_default())
}

/// Returns the fields that a locked schema has gained without a version, each with the place of its object.
pub(super) fn recorded_additions(schema: &Value) -> Vec<(Place, String)> {
    let mut found = Vec::new();
    edit_pairs(schema, schema, &mut |object, _, place| {
        let names = list(object, ADDED_FIELDS).iter().filter_map(Value::as_str);
        found.extend(names.map(|name| (place.clone(), name.to_owned())));
    });
    found
}

/// Returns `new` without the fields that `old` lacks, at any depth, or `None` if it has no such field.
pub(super) fn without_new_fields(old: &Value, new: &Value) -> Option<Value> {
    let mut is_found = false;
    let rest = edit_pairs(old, new, &mut |old, new, _| {
        for name in new_fields(old, new) {
            is_found = true;
            remove_name(new, "properties", &name);
            remove_name(new, "required", &name);
        }
    });
    is_found.then_some(rest)
}

/// Returns the fields of the object `new` that the object `old` lacks.
pub(super) fn new_fields(old: &Value, new: &Value) -> Vec<String> {
    properties(new).map(|(name, _)| name).filter(|name| property(old, name).is_none()).cloned().collect()
}

pub(super) fn remove_name(object: &mut Value, keyword: &str, name: &str) {
    if let Value::Object(keywords) = object {
        crate::event::remove_name(keywords, keyword, name);
    }
}

fn walk(old: &Value, new: &mut Value, place: Place, edit: Edit<'_>) {
    if is_option(old)
        && let Some(content) = old.pointer("/anyOf/0")
    {
        return walk(content, new, place, edit);
    }
    if is_option(new)
        && let Some(content) = new.pointer_mut("/anyOf/0")
    {
        return walk(old, content, place, edit);
    }
    edit(old, new, &place);
    let tag = tag_of(old);
    for (keyword, value) in new.as_object_mut().into_iter().flatten() {
        let Some(before) = old.get(keyword) else { continue };
        match (keyword.as_str(), value) {
            ("items" | "additionalProperties" | "unevaluatedProperties", value) => {
                walk(before, value, place.join(PathStep::Each), edit);
            }
            ("properties" | "patternProperties" | "$defs", Value::Object(parts)) => {
                for (name, part) in parts {
                    let Some(before) = before.get(name) else { continue };
                    let inner = match keyword.as_str() {
                        "properties" => place.field(name),
                        "$defs" => Place { is_recursive: true, ..Place::default() },
                        _ => place.join(PathStep::Each),
                    };
                    walk(before, part, inner, edit);
                }
            }
            ("prefixItems" | "allOf" | "anyOf", Value::Array(parts)) => {
                for (index, (before, part)) in list(old, keyword).iter().zip(parts).enumerate() {
                    let mut inner =
                        if keyword == "prefixItems" { place.field(&index.to_string()) } else { place.clone() };
                    inner.is_untagged |= keyword == "anyOf";
                    walk(before, part, inner, edit);
                }
            }
            ("oneOf", Value::Array(branches)) => {
                for branch in branches {
                    let Some((_, before)) = find_variant(old, branch) else { continue };
                    let step = tag.map(|tag| PathStep::Tagged(tag.to_owned(), variant_names(before, Some(tag))));
                    walk(before, branch, step.map_or_else(|| place.clone(), |step| place.join(step)), edit);
                }
            }
            _ => {}
        }
    }
}

fn is_option(schema: &Value) -> bool {
    matches!(list(schema, "anyOf"), [_, null] if null.get("type").is_some_and(|ty| ty == "null"))
}

/// Returns the key of an enum's tag, unless it is externally tagged.
pub(super) fn tag_of(schema: &Value) -> Option<&str> {
    let branches = list(schema, "oneOf");
    list(branches.first()?, "required").iter().filter_map(Value::as_str).find(|key| {
        let names: Vec<_> = branches.iter().map(|branch| variant_names(branch, Some(key))).collect();
        names.iter().all(|name| name.len() == 1) && names.first() != names.get(1)
    })
}

/// Returns the variants that an enum or one of its branches describes.
pub(super) fn variant_names(schema: &Value, tag: Option<&str>) -> Vec<Value> {
    if let branches @ [_, ..] = list(schema, "oneOf")
        && tag.is_none_or(|tag| property(schema, tag).is_none())
    {
        return branches.iter().flat_map(|branch| variant_names(branch, tag)).collect();
    }
    let names = match tag {
        Some(tag) => property(schema, tag).map(|tag| list(tag, "enum")).unwrap_or_default(),
        None if schema.get("enum").is_some() => list(schema, "enum"),
        None => list(schema, "required"),
    };
    names.iter().filter(|name| !name.is_null()).cloned().collect()
}

/// Returns the branch of the enum `schema` that has the same name as `branch`, and its index.
pub(super) fn find_variant<'a>(schema: &'a Value, branch: &Value) -> Option<(usize, &'a Value)> {
    let tag = tag_of(schema);
    let names = variant_names(branch, tag);
    let branches = || list(schema, "oneOf").iter().enumerate();
    let identical = branches().find(|(_, other)| *other == branch);
    identical.or_else(|| branches().find(|(_, other)| variant_names(other, tag) == names))
}

pub(super) fn property<'a>(schema: &'a Value, name: &str) -> Option<&'a Value> {
    schema.get("properties")?.get(name)
}

pub(super) fn list<'a>(schema: &'a Value, keyword: &str) -> &'a [Value] {
    schema.get(keyword).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

pub(super) fn properties(schema: &Value) -> impl Iterator<Item = (&String, &Value)> {
    schema.get("properties").and_then(Value::as_object).into_iter().flatten()
}

pub(super) fn is_required(schema: &Value, name: &str) -> bool {
    list(schema, "required").iter().any(|required| required == name)
}

/// Appends a key to a JSON pointer.
pub(super) fn child_pointer(pointer: &str, key: &str) -> String {
    format!("{pointer}/{}", key.replace('~', "~0").replace('/', "~1"))
}
