//! Finds the fields of a replacement that its schema does not declare.
//!
//! Decoding ignores such a field, so a misspelt name would silently leave the intended field unchanged.

use serde_json::Value;

use crate::event::redacted_by_schema;

/// Returns the JSON Pointers of the fields of `payload` that none of `schemas` declares. Empty without a schema.
pub(super) fn undeclared(schemas: &[Value], payload: &Value) -> Vec<String> {
    let by_schema = schemas.iter().map(|schema| {
        let mut schema = schema.clone();
        declare_flattened_maps(&mut schema);
        let mut pointers = Vec::new();
        collect_masked(payload, &redacted_by_schema(&schema, payload), "", &mut pointers);
        pointers
    });
    by_schema
        .reduce(|common, other| common.into_iter().filter(|field| other.contains(field)).collect())
        .unwrap_or_default()
}

/// Declares the entries of a map that is flattened beside an enum. Redaction hides them, but they are valid.
fn declare_flattened_maps(schema: &mut Value) {
    match schema {
        Value::Object(keywords) => {
            keywords.values_mut().for_each(declare_flattened_maps);
            if let Some(entries) = keywords.get("unevaluatedProperties").cloned() {
                keywords.entry("additionalProperties").or_insert(entries);
            }
        }
        Value::Array(schemas) => schemas.iter_mut().for_each(declare_flattened_maps),
        _ => {}
    }
}

/// Adds the pointer of each field whose value `masked` has replaced by a placeholder.
fn collect_masked(value: &Value, masked: &Value, pointer: &str, pointers: &mut Vec<String>) {
    match (value, masked) {
        (Value::Object(fields), Value::Object(masked_fields)) => {
            for (name, field) in fields {
                let Some(masked_field) = masked_fields.get(name).filter(|other| *other != field) else { continue };
                let pointer = format!("{pointer}/{}", name.replace('~', "~0").replace('/', "~1"));
                if masked_field.is_string() {
                    pointers.push(pointer);
                } else {
                    collect_masked(field, masked_field, &pointer, pointers);
                }
            }
        }
        (Value::Array(items), Value::Array(masked_items)) => {
            for (index, (item, masked_item)) in items.iter().zip(masked_items).enumerate() {
                collect_masked(item, masked_item, &format!("{pointer}/{index}"), pointers);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use schemars::{JsonSchema, schema_for};
    use serde::Serialize;
    use serde_json::json;

    use super::{redacted_by_schema, undeclared};

    #[derive(Serialize, JsonSchema)]
    enum Tender {
        Cash { cents: i64 },
        Voucher { cents: i64 },
    }

    #[derive(Serialize, JsonSchema)]
    struct Payment {
        #[serde(flatten)]
        tender: Tender,
        #[serde(flatten)]
        tags: BTreeMap<String, String>,
    }

    #[test]
    fn map_flattened_beside_an_enum_is_accepted_but_stays_redacted() {
        let schemas = [schema_for!(Payment).to_value()];
        for tender in [Tender::Cash { cents: 1 }, Tender::Voucher { cents: 1 }] {
            let payload = json!(Payment { tender, tags: BTreeMap::from([("till".to_owned(), "north".to_owned())]) });
            assert_eq!(undeclared(&schemas, &payload).len(), 0);
            assert_eq!(redacted_by_schema(&schemas[0], &payload).get("till"), Some(&json!("[redacted]")));
        }
        assert_eq!(undeclared(&schemas, &json!({ "Cash": { "cent": 1 } })), ["/Cash/cent"]);
    }

    #[test]
    fn nested_fields_are_found_unless_a_schema_allows_them() {
        let line = json!({ "type": "object", "properties": { "cents": { "type": "integer" } } });
        let lines = json!({ "type": "array", "items": line });
        let tags = json!({ "type": "object", "additionalProperties": { "type": "string" } });
        let schema = json!({ "type": "object", "properties": { "lines": lines, "tags": tags, "any": true } });
        let payload = json!({ "lines": [{ "cents": 1 }, { "cent": 2 }], "tags": { "a": "b" }, "any": { "c": 3 } });
        assert_eq!(undeclared(std::slice::from_ref(&schema), &payload), ["/lines/1/cent"]);
        assert_eq!(undeclared(&[schema, json!(true)], &payload).len(), 0);
        assert_eq!(undeclared(&[], &payload).len(), 0);
    }
}
