//! Schema normalization, which removes differences that do not affect the wire format.

use percent_encoding::percent_decode_str;
use schemars::{Schema, transform::transform_subschemas};
use serde_json::{Map, Value};

use crate::event::diff::ADDED_FIELDS;

/// Keywords that do not affect serialized payloads.
const ANNOTATIONS: [&str; 9] =
    ["$schema", "$comment", "title", "description", "default", "examples", "deprecated", "readOnly", "writeOnly"];

/// Removes annotations and Rust type names, and sorts keys and unordered lists.
pub(super) fn normalize(mut schema: Schema) -> Value {
    normalize_keywords(&mut schema);
    schema.ensure_object();
    let mut value = schema.to_value();
    number_definitions(&mut value);
    sort_keys(value)
}

fn normalize_keywords(schema: &mut Schema) {
    transform_subschemas(&mut normalize_keywords, schema);
    let Some(keywords) = schema.as_object_mut() else { return };
    for annotation in ANNOTATIONS {
        keywords.remove(annotation);
    }
    // schemars turns `true` into an object to add a description.
    if keywords.is_empty() {
        *schema = true.into();
        return;
    }
    // `transform_subschemas` skips this keyword.
    if let Some(Ok(unevaluated)) = keywords.get_mut("unevaluatedProperties").map(<&mut Schema>::try_from) {
        normalize_keywords(unevaluated);
    }
    if let Some(only) = keywords.remove("const") {
        keywords.insert("enum".into(), Value::Array(vec![only]));
    }
    for combinator in ["oneOf", "anyOf"] {
        merge_string_variants(combinator, keywords);
    }
    merge_null_branch(keywords);
    for list in ["enum", "required", "type", ADDED_FIELDS] {
        if let Some(Value::Array(items)) = keywords.get_mut(list) {
            items.sort_by_cached_key(ToString::to_string);
            items.dedup();
        }
    }
    if let Some(Value::Array(branches)) = keywords.get_mut("oneOf") {
        branches.sort_by_cached_key(|branch| without_ref_targets(branch.clone()));
    }
}

/// Returns a text that is equal for a subschema and its normalized form.
pub(super) fn fingerprint(subschema: &Value) -> String {
    let mut schema = Schema::try_from(subschema.clone()).unwrap_or_default();
    normalize_keywords(&mut schema);
    without_ref_targets(schema.to_value())
}

/// Formats a schema without the targets of its references, which may still contain Rust type names.
fn without_ref_targets(mut schema: Value) -> String {
    visit_refs(&mut schema, &mut |target| target.clear());
    sort_keys(schema).to_string()
}

/// Merges unit variants into one `enum`. schemars emits a separate branch for each documented variant.
fn merge_string_variants(combinator: &str, keywords: &mut Map<String, Value>) {
    let Some(Value::Array(branches)) = keywords.get_mut(combinator) else { return };
    let is_string_enum = |branch: &Value| {
        branch.as_object().is_some_and(|object| object.len() == 2 && object.contains_key("enum"))
            && branch.get("type").is_some_and(|ty| ty == "string")
    };
    let (string_enums, mut others): (Vec<Value>, Vec<Value>) =
        std::mem::take(branches).into_iter().partition(is_string_enum);
    let mut names: Vec<Value> =
        string_enums.iter().filter_map(|branch| branch.get("enum")?.as_array()).flatten().cloned().collect();
    names.sort_by_cached_key(ToString::to_string);
    if others.is_empty() && keywords.len() == 1 {
        keywords.clear();
        keywords.insert("type".into(), "string".into());
        keywords.insert("enum".into(), Value::Array(names));
        return;
    }
    if !names.is_empty() {
        others.insert(0, serde_json::json!({ "type": "string", "enum": names }));
    }
    keywords.insert(combinator.into(), Value::Array(others));
}

/// Rewrites `anyOf: [T, null]` as `type: [T, "null"]`. schemars uses either form for `Option<T>`, depending on `T`.
fn merge_null_branch(keywords: &mut Map<String, Value>) {
    let Some(Value::Array(branches)) = keywords.get("anyOf") else { return };
    let [Value::Object(inner), null] = &branches[..] else { return };
    let is_plain = matches!(inner.get("type"), Some(Value::String(ty)) if ty != "null")
        && !["anyOf", "oneOf", "allOf"].iter().any(|combinator| inner.contains_key(*combinator));
    if keywords.len() != 1 || !is_plain || *null != serde_json::json!({ "type": "null" }) {
        return;
    }
    let mut inner = inner.clone();
    if let Some(ty) = inner.get_mut("type") {
        *ty = Value::Array(vec![ty.take(), "null".into()]);
    }
    if let Some(Value::Array(allowed)) = inner.get_mut("enum") {
        allowed.push(Value::Null);
    }
    *keywords = inner;
}

/// Renames `$defs` entries to numbers, in order of first reference. Recursive types cannot be inlined, and schemars
/// names their definitions after the Rust type.
fn number_definitions(root: &mut Value) {
    let Some(Value::Object(mut definitions)) = root.as_object_mut().and_then(|keywords| keywords.remove("$defs"))
    else {
        return;
    };
    let mut seen: Vec<String> = Vec::new();
    let mut number_refs = |schema: &mut Value| {
        visit_refs(schema, &mut |target| {
            let Some(name) = target.strip_prefix("#/$defs/") else { return };
            let index = seen.iter().position(|known| known == name).unwrap_or_else(|| {
                seen.push(name.to_owned());
                seen.len() - 1
            });
            *target = format!("#/$defs/{}", index + 1);
        });
        seen.clone()
    };
    let mut order = number_refs(root);
    let mut numbered = Map::new();
    let mut next = 0;
    while let Some(name) = order.get(next) {
        next += 1;
        let key = percent_decode_str(name).decode_utf8_lossy().replace("~1", "/").replace("~0", "~");
        if let Some(mut definition) = definitions.remove(&key) {
            order = number_refs(&mut definition);
            numbered.insert(next.to_string(), definition);
        }
    }
    if let (Value::Object(keywords), false) = (root, numbered.is_empty()) {
        keywords.insert("$defs".into(), Value::Object(numbered));
    }
}

/// Visits every `$ref` in sorted key order, regardless of the map's iteration order.
fn visit_refs(value: &mut Value, visit: &mut impl FnMut(&mut String)) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| visit_refs(item, visit)),
        Value::Object(keywords) => {
            let mut entries: Vec<(&String, &mut Value)> = keywords.iter_mut().collect();
            entries.sort_by_key(|(key, _)| *key);
            for (key, value) in entries {
                match value {
                    Value::String(target) if key == "$ref" => visit(target),
                    value => visit_refs(value, visit),
                }
            }
        }
        _ => {}
    }
}

/// Sorts object keys recursively. Any crate in the build may enable the `preserve_order` feature of `serde_json`.
pub(super) fn sort_keys(mut value: Value) -> Value {
    value.sort_all_objects();
    value
}

#[cfg(test)]
mod tests {
    #![allow(dead_code, reason = "the types are only used to generate schemas")]

    use schemars::{JsonSchema, generate::Contract};
    use serde_json::json;

    use super::*;
    use crate::event::generated::schema_of;

    fn normalized<T: JsonSchema>() -> Value {
        normalize(schema_of::<T>(Contract::Serialize))
    }

    mod plain {
        use super::*;
        #[derive(JsonSchema)]
        pub(super) enum Colour {
            Red,
            Green,
            Mixed { of: Vec<Colour> },
        }
        #[derive(JsonSchema)]
        pub(super) enum Side {
            Left,
            Right,
        }
        #[derive(JsonSchema)]
        pub(super) struct Shape {
            pub(super) title: String,
            pub(super) colour: Colour,
            pub(super) side: Option<Side>,
        }
    }

    mod commented {
        use super::*;
        /// A documented type.
        #[derive(JsonSchema)]
        pub(super) enum Color {
            /// A documented variant.
            Red,
            /// A documented variant.
            Mixed {
                /// A documented field.
                of: Vec<Color>,
            },
            Green,
        }
        #[derive(JsonSchema)]
        pub(super) enum Hand {
            /// A documented variant.
            Right,
            Left,
        }
        /// A documented type.
        #[derive(JsonSchema)]
        #[schemars(title = "Form", example = 7)]
        pub(super) struct Form {
            pub(super) side: Option<Hand>,
            #[serde(default)]
            pub(super) title: String,
            pub(super) colour: Color,
        }
    }

    #[test]
    fn ignores_docs_defaults_type_names_and_declaration_order() {
        assert_eq!(normalized::<plain::Shape>(), normalized::<commented::Form>());
        assert_eq!(normalized::<plain::Side>(), json!({ "type": "string", "enum": ["Left", "Right"] }));
        assert!(
            normalized::<plain::Shape>().pointer("/properties/title").is_some(),
            "a field named like an annotation must be kept"
        );
    }

    #[test]
    fn ignores_variant_docs_in_enum_with_untagged_variant() {
        #[derive(JsonSchema)]
        enum Plain {
            Inr,
            Eur,
            #[serde(untagged)]
            Other(String),
        }
        #[derive(JsonSchema)]
        enum Commented {
            /// A documented variant.
            Inr,
            Eur,
            #[serde(untagged)]
            Other(String),
        }
        assert_eq!(normalized::<Plain>(), normalized::<Commented>());
    }

    #[test]
    fn ignores_names_of_mutually_recursive_types() {
        mod one {
            use super::*;
            #[derive(JsonSchema)]
            pub(super) struct Node {
                next: Option<Box<Node>>,
                link: Link,
            }
            #[derive(JsonSchema)]
            struct Link {
                back: Option<Box<Node>>,
            }
        }
        mod other {
            use super::*;
            #[derive(JsonSchema)]
            pub(super) struct Ströme {
                next: Option<Box<Ströme>>,
                link: Zurück,
            }
            #[derive(JsonSchema)]
            struct Zurück {
                back: Option<Box<Ströme>>,
            }
        }
        let one = normalized::<one::Node>();
        let other = normalized::<other::Ströme>();
        assert_eq!(one, other);
        assert!(!other.to_string().contains("Str"), "percent-encoded type names must be removed: {other}");
    }

    #[test]
    fn preserves_wire_format_differences() {
        #[derive(JsonSchema)]
        struct Narrow {
            pieces: u8,
        }
        #[derive(JsonSchema)]
        struct Wide {
            pieces: u16,
        }
        #[derive(JsonSchema)]
        struct Omitted {
            #[serde(skip_serializing_if = "Option::is_none")]
            pieces: Option<u8>,
        }
        #[derive(JsonSchema)]
        struct Always {
            pieces: Option<u8>,
        }
        #[derive(JsonSchema)]
        #[serde(deny_unknown_fields)]
        struct Strict {
            pieces: u8,
        }
        assert_ne!(normalized::<Narrow>(), normalized::<Wide>());
        assert_ne!(normalized::<Omitted>(), normalized::<Always>());
        assert_ne!(normalized::<Narrow>(), normalized::<Strict>());
    }
}
