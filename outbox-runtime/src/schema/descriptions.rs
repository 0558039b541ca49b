//! Extraction of the descriptions that normalization removes.

use std::{collections::BTreeMap, fmt::Write as _};

use serde_json::Value;

use super::{
    normalize::{fingerprint, normalize},
    pairing::{child_pointer, find_variant},
};

/// Descriptions by the JSON Pointer of their subschema. The root has the empty pointer.
type Descriptions = BTreeMap<String, String>;

/// Returns the descriptions in `declared`, with their locations in its normalized form `locked`.
///
/// Ignores `$defs`, because a recursive type is also inlined where it is first used.
pub(super) fn extract_descriptions(declared: &Value, locked: &Value) -> Descriptions {
    let mut found = Descriptions::new();
    collect(declared, locked, "", &mut found);
    found
}

fn collect(declared: &Value, root: &Value, pointer: &str, found: &mut Descriptions) {
    let (Some(keywords), Some(locked)) = (declared.as_object(), root.pointer(pointer)) else { return };
    if let Some(Value::String(text)) = keywords.get("description") {
        found.entry(pointer.to_owned()).or_insert_with(|| text.clone());
    }
    for (keyword, value) in keywords {
        match (keyword.as_str(), value) {
            ("items" | "additionalProperties" | "unevaluatedProperties", _) => {
                collect(value, root, &format!("{pointer}/{keyword}"), found);
            }
            ("properties" | "patternProperties", Value::Object(fields)) => {
                for (name, field) in fields {
                    collect(field, root, &child_pointer(&format!("{pointer}/{keyword}"), name), found);
                }
            }
            ("prefixItems" | "allOf", Value::Array(items)) => {
                for (index, item) in items.iter().enumerate() {
                    collect(item, root, &format!("{pointer}/{keyword}/{index}"), found);
                }
            }
            ("oneOf" | "anyOf", Value::Array(branches)) => {
                for branch in branches {
                    if let Some(Value::String(name)) = branch.get("const") {
                        // Unit variants are merged into one `enum`, so list them in its description.
                        let Some(Value::String(text)) = branch.get("description") else { continue };
                        let list = found.entry(pointer.to_owned()).or_default();
                        let separator = if list.is_empty() { "" } else { "\n\n" };
                        let _ = write!(list, "{separator}- `{name}`: {text}");
                    } else if let Some(Value::Array(sorted)) = locked.get(keyword) {
                        let expected = fingerprint(branch);
                        let identical = sorted.iter().position(|other| fingerprint(other) == expected);
                        // A locked variant differs if it has a field in `x-added`.
                        let by_name = || Some(find_variant(locked, &normalize(branch.clone().try_into().ok()?))?.0);
                        if let Some(index) = identical.or_else(by_name) {
                            collect(branch, root, &format!("{pointer}/{keyword}/{index}"), found);
                        }
                    } else {
                        // The branches of an `Option` were merged into their parent.
                        collect(branch, root, pointer, found);
                    }
                }
            }
            _ => {}
        }
    }
}
