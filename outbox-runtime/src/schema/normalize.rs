//! The normal form of a payload's schema: what is on the wire, and nothing else.

use percent_encoding::percent_decode_str;
use schemars::{Schema, transform::transform_subschemas};
use serde_json::{Map, Value};

/// Words for people, and what a reader may take for a missing field: none of it is written.
const REMARKS: [&str; 9] =
    ["$schema", "$comment", "title", "description", "default", "examples", "deprecated", "readOnly", "writeOnly"];

/// The schema without remarks and names of Rust types, its lists in one order. Equal ones describe the same payloads.
pub(super) fn normal(mut schema: Schema) -> Value {
    tidy(&mut schema);
    let mut value = schema.to_value();
    rename(&mut value);
    sorted(value)
}

fn tidy(schema: &mut Schema) {
    transform_subschemas(&mut tidy, schema);
    let Some(keywords) = schema.as_object_mut() else { return };
    for remark in REMARKS {
        keywords.remove(remark);
    }
    if let Some(only) = keywords.remove("const") {
        keywords.insert("enum".into(), Value::Array(vec![only]));
    }
    for branching in ["oneOf", "anyOf"] {
        join_texts(branching, keywords);
    }
    join_null(keywords);
    for list in ["enum", "required", "type"] {
        if let Some(Value::Array(items)) = keywords.get_mut(list) {
            items.sort_by_cached_key(ToString::to_string);
            items.dedup();
        }
    }
    if let Some(Value::Array(branches)) = keywords.get_mut("oneOf") {
        // Names are still those of Rust types here.
        branches.sort_by_cached_key(|branch| {
            let mut branch = sorted(branch.clone());
            each_reference(&mut branch, &mut |to| to.clear());
            branch.to_string()
        });
    }
}

/// A comment on a variant without fields makes it a branch of its own.
fn join_texts(branching: &str, keywords: &mut Map<String, Value>) {
    let Some(Value::Array(branches)) = keywords.get_mut(branching) else { return };
    let is_text = |branch: &Value| {
        branch.as_object().is_some_and(|of| of.len() == 2 && of.contains_key("enum"))
            && branch.get("type").is_some_and(|ty| ty == "string")
    };
    let (texts, mut others): (Vec<Value>, Vec<Value>) = std::mem::take(branches).into_iter().partition(is_text);
    let mut names: Vec<Value> = texts.into_iter().filter_map(|mut of| of.get_mut("enum").map(Value::take)).collect();
    names = names
        .into_iter()
        .filter_map(|names| if let Value::Array(names) = names { Some(names) } else { None })
        .flatten()
        .collect();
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
    keywords.insert(branching.into(), Value::Array(others));
}

/// An `Option` is written as a second branch or as a second type, as the schema within happens to look.
fn join_null(keywords: &mut Map<String, Value>) {
    let Some(Value::Array(branches)) = keywords.get("anyOf") else { return };
    let [Value::Object(inner), null] = &branches[..] else { return };
    let is_plain = matches!(inner.get("type"), Some(Value::String(ty)) if ty != "null")
        && !["anyOf", "oneOf", "allOf"].iter().any(|branching| inner.contains_key(*branching));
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

/// What refers to itself stays a definition, named after the Rust type. It is numbered instead, in the order in which
/// the definitions are met.
fn rename(root: &mut Value) {
    let Some(Value::Object(mut named)) = root.as_object_mut().and_then(|keywords| keywords.remove("$defs")) else {
        return;
    };
    let mut met: Vec<String> = Vec::new();
    let mut renamed = |within: &mut Value| {
        each_reference(within, &mut |to| {
            let Some(name) = to.strip_prefix("#/$defs/") else { return };
            let at = met.iter().position(|known| known == name).unwrap_or_else(|| {
                met.push(name.to_owned());
                met.len() - 1
            });
            *to = format!("#/$defs/{}", at + 1);
        });
        met.clone()
    };
    let mut order = renamed(root);
    let mut numbered = Map::new();
    let mut next = 0;
    while let Some(name) = order.get(next) {
        next += 1;
        let key = percent_decode_str(name).decode_utf8_lossy().replace("~1", "/").replace("~0", "~");
        if let Some(mut definition) = named.remove(&key) {
            order = renamed(&mut definition);
            numbered.insert(next.to_string(), definition);
        }
    }
    if let (Value::Object(keywords), false) = (root, numbered.is_empty()) {
        keywords.insert("$defs".into(), Value::Object(numbered));
    }
}

/// In the order of keys, whatever the map's own order is.
fn each_reference(value: &mut Value, change: &mut impl FnMut(&mut String)) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| each_reference(item, change)),
        Value::Object(keywords) => {
            let mut entries: Vec<(&String, &mut Value)> = keywords.iter_mut().collect();
            entries.sort_by_key(|(key, _)| *key);
            for (key, value) in entries {
                match value {
                    Value::String(to) if key == "$ref" => change(to),
                    value => each_reference(value, change),
                }
            }
        }
        _ => {}
    }
}

/// With the feature `preserve_order`, which any crate of a program may switch on, maps keep the order of insertion.
pub(super) fn sorted(value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(sorted).collect(),
        Value::Object(entries) => {
            let mut entries: Vec<(String, Value)> = entries.into_iter().collect();
            entries.sort_by(|(one, _), (other, _)| one.cmp(other));
            entries.into_iter().map(|(key, value)| (key, sorted(value))).collect()
        }
        plain => plain,
    }
}

#[cfg(test)]
mod tests {
    #![allow(dead_code, reason = "only their schemas are looked at")]

    use schemars::{JsonSchema, generate::Contract};
    use serde_json::json;

    use super::*;
    use crate::event::schema_of;

    fn written<T: JsonSchema>() -> Value {
        normal(schema_of::<T>(Contract::Serialize))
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
        /// What one sees.
        #[derive(JsonSchema)]
        pub(super) enum Color {
            /// Like a rose.
            Red,
            /// Several.
            Mixed {
                /// These.
                of: Vec<Color>,
            },
            Green,
        }
        #[derive(JsonSchema)]
        pub(super) enum Hand {
            /// The other one.
            Right,
            Left,
        }
        /// A shape.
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
    fn comments_defaults_names_of_types_and_the_order_of_things_are_not_on_the_wire() {
        assert_eq!(written::<plain::Shape>(), written::<commented::Form>());
        assert_eq!(written::<plain::Side>(), json!({ "type": "string", "enum": ["Left", "Right"] }));
        assert!(
            written::<plain::Shape>().pointer("/properties/title").is_some(),
            "a field may be called like a remark"
        );
    }

    #[test]
    fn a_comment_beside_a_variant_for_all_others_changes_nothing() {
        #[derive(JsonSchema)]
        enum Plain {
            Inr,
            Eur,
            #[serde(untagged)]
            Other(String),
        }
        #[derive(JsonSchema)]
        enum Commented {
            /// Rupee.
            Inr,
            Eur,
            #[serde(untagged)]
            Other(String),
        }
        assert_eq!(written::<Plain>(), written::<Commented>());
    }

    #[test]
    fn types_that_contain_each_other_may_stand_in_any_order() {
        mod one {
            use super::*;
            #[derive(JsonSchema)]
            pub(super) struct Knoten {
                next: Option<Box<Knoten>>,
                link: Verweis,
            }
            #[derive(JsonSchema)]
            struct Verweis {
                back: Option<Box<Knoten>>,
            }
        }
        mod other {
            use super::*;
            #[derive(JsonSchema)]
            pub(super) struct Ströme {
                link: Zurück,
                next: Option<Box<Ströme>>,
            }
            #[derive(JsonSchema)]
            struct Zurück {
                back: Option<Box<Ströme>>,
            }
        }
        let (one, other) = (written::<one::Knoten>(), written::<other::Ströme>());
        assert!(crate::schema::reads::is_same(&one, &other), "{one}\n{other}");
        assert!(!other.to_string().contains("Str"), "names of types are left out, also such as are encoded: {other}");
    }

    #[test]
    fn what_a_reader_would_notice_is_kept() {
        #[derive(JsonSchema)]
        struct Narrow {
            pieces: u8,
        }
        #[derive(JsonSchema)]
        struct Wide {
            pieces: u16,
        }
        #[derive(JsonSchema)]
        struct Left {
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
        assert_ne!(written::<Narrow>(), written::<Wide>());
        assert_ne!(written::<Left>(), written::<Always>());
        assert_ne!(written::<Narrow>(), written::<Strict>());
    }
}
