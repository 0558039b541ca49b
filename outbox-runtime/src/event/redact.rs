//! Masking of sensitive payload fields in `Debug` output, errors, logs and the CLI.
//!
//! Redaction never searches for values. An event with redacted fields shows only what its JSON Schema declares, and
//! only if it decodes, so linked types and lock files share one rule. Its errors are stored in full and replaced by
//! their group when they are shown or logged.

use std::{fmt, ptr};

use serde_json::{Map, Value};

use super::{
    changes::{CHANGED_EVENT, CHANGED_VERSION, VALUE_FIELDS},
    descriptor::{EventDescriptor, Redaction, Shape},
    envelope::{Envelope, SKIPPED_EVENT, UNREADABLE_EVENT},
    job::is_job,
};

/// The placeholder that replaces a redacted value.
pub(crate) const REDACTED: &str = "[redacted]";

/// Replaces an error message that may quote a redacted value.
pub(super) const DETAILS_OMITTED: &str = "details omitted because the event has redacted fields";

/// Returns a copy of `payload` in which each field listed in `#[event(redact(…))]` is replaced by `"[redacted]"`.
///
/// Fields redacted in the latest version are also redacted in older versions that use the same name. If the event type
/// or version is not linked into this program, all values are redacted and only the field names remain.
///
/// A sensitive value may be in the wrong place. If the event type has redacted fields, the values of undeclared keys
/// are therefore redacted too, and so are all values of a payload that does not decode.
///
/// ```
/// use outbox_runtime::{event::redacted, prelude::*};
/// use serde_json::json;
///
/// #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// #[event(type = "card.charged", version = 1, redact(card))]
/// struct CardCharged {
///     card: String,
///     cents: i64,
/// }
/// let payload = json!({ "card": "4111 1111 1111 1111", "cents": 4_200 });
/// assert_eq!(redacted("card.charged", 1, &payload), json!({ "card": "[redacted]", "cents": 4_200 }));
/// assert_eq!(redacted("card.charged", 2, &payload), json!({ "card": "[redacted]", "cents": "[redacted]" }));
/// ```
#[doc(alias("PII", "mask"))]
pub fn redacted(event_type: &str, version: u16, payload: &Value) -> Value {
    let redactor = Redactor::new(event_type, version);
    let (Redactor::Known(rules), Some(latest)) = (&redactor, EventDescriptor::find(event_type)) else {
        return redactor.redact(payload);
    };
    let shapes = shapes_of(&Envelope::new(latest.event_type, version, payload.clone()));
    if rules.is_empty() && shapes.is_empty() {
        return payload.clone();
    }
    redactor.redact(&match shapes.iter().find(|(_, decodes)| *decodes) {
        Some((schema, _)) => redacted_by_schema(schema.as_value(), payload),
        None => Redactor::Unknown.redact(payload),
    })
}

/// Returns the schema of each struct for the version of `raw`, and whether `raw` decodes as that struct. Omits the
/// events without redacted fields.
pub(super) fn shapes_of(raw: &Envelope) -> Vec<Shape> {
    EventDescriptor::all_of(&raw.event_type)
        .filter_map(|event| event.shapes.get(usize::from(raw.schema_version.checked_sub(event.oldest_version)?)))
        .map(|shape| shape(raw))
        .collect()
}

/// Returns a copy of `payload` in which the value of each key that a JSON Schema does not declare is `"[redacted]"`.
///
/// This is the part of [`redacted`] that a tool needs if it reads lock files instead of linking the event types.
pub fn redacted_by_schema(schema: &Value, payload: &Value) -> Value {
    keep_declared(schema, vec![schema], payload)
}

/// Masks the parts of `value` that none of `schemas` declares. References are resolved in `root`.
fn keep_declared<'a>(root: &'a Value, mut schemas: Vec<&'a Value>, value: &Value) -> Value {
    const CONSTRAINTS: [&str; 8] = ["type", "properties", "enum", "const", "$ref", "allOf", "anyOf", "oneOf"];
    let mut alternatives: Vec<&Value> = Vec::new();
    while let Some(schema) = schemas.pop() {
        if *schema == false || alternatives.iter().any(|seen| ptr::eq(*seen, schema)) {
            continue;
        }
        if CONSTRAINTS.iter().all(|keyword| schema.get(*keyword).is_none()) {
            return value.clone();
        }
        alternatives.push(schema);
        let reference = schema.get("$ref").and_then(Value::as_str).and_then(|target| target.strip_prefix('#'));
        schemas.extend(reference.and_then(|pointer| root.pointer(pointer)));
        for keyword in ["allOf", "anyOf", "oneOf"] {
            schemas.extend(schema.get(keyword).and_then(Value::as_array).into_iter().flatten());
        }
    }
    match value {
        _ if alternatives.is_empty() => REDACTED.into(),
        Value::Object(fields) => {
            let mask = |(name, value): (&String, &Value)| {
                let declared = alternatives.iter().filter_map(|&schema| property_schema(schema, name));
                (name.clone(), keep_declared(root, declared.collect(), value))
            };
            Value::Object(fields.iter().map(mask).collect())
        }
        Value::Array(items) => {
            let mask = |(index, value): (usize, &Value)| {
                let declared = alternatives.iter().filter_map(|&schema| item_schema(schema, index));
                keep_declared(root, declared.collect(), value)
            };
            Value::Array(items.iter().enumerate().map(mask).collect())
        }
        _ => value.clone(),
    }
}

fn property_schema<'a>(schema: &'a Value, name: &str) -> Option<&'a Value> {
    let named = schema.get("properties").and_then(|properties| properties.get(name));
    // A map with integer keys has one pattern.
    let patterned = || schema.get("patternProperties")?.as_object()?.values().next();
    named.or_else(patterned).or_else(|| schema.get("additionalProperties"))
}

fn item_schema(schema: &Value, index: usize) -> Option<&Value> {
    schema.get("prefixItems").and_then(|items| items.get(index)).or_else(|| schema.get("items"))
}

/// Returns whether any version of an event type has redacted fields, or the type is not linked into this program.
pub(crate) fn is_sensitive(event_type: &str) -> bool {
    !is_job(event_type) && (EventDescriptor::find(event_type).is_none() || has_redacted_fields(event_type))
}

pub(crate) fn has_redacted_fields(event_type: &str) -> bool {
    event_type == CHANGED_EVENT || EventDescriptor::all_of(event_type).any(|event| !event.redactions.is_empty())
}

/// Reduces a message of serde to the types that it names, because it may quote the offending value. Returns `None` if
/// the message has none of serde's standard forms.
pub(crate) fn strip_value(message: &str) -> Option<String> {
    const PROBLEMS: [&str; 5] = ["invalid type", "invalid value", "invalid length", "unknown variant", "unknown field"];
    const TYPES: [&str; 7] = ["boolean", "integer", "floating point", "string", "null", "sequence", "map"];
    // The name of a missing field is from the source code.
    if message.starts_with("missing field `") {
        return Some(message.to_owned());
    }
    let (problem, rest) = PROBLEMS.into_iter().find_map(|problem| Some((problem, message.strip_prefix(problem)?)))?;
    let (_, expected) = message.rsplit_once(", expected ")?;
    let rest = rest.strip_prefix(": ").unwrap_or_default();
    Some(match TYPES.into_iter().find(|found| rest.starts_with(*found)) {
        Some(found) => format!("{problem}: {found}, expected {expected}"),
        None => format!("{problem}, expected {expected}"),
    })
}

// This impl is here because redaction depends on the event registry, which depends on `Envelope`.
impl fmt::Debug for Envelope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { context, event_type, schema_version, payload } = self;
        f.debug_struct("Envelope")
            .field("context", context)
            .field("event_type", event_type)
            .field("schema_version", schema_version)
            .field("payload", &format_args!("{}", redacted(event_type, *schema_version, payload)))
            .finish()
    }
}

/// Returns the name of a field whose value is the placeholder, which indicates that the payload was copied from
/// redacted output. An event without redacted fields may legitimately contain the same text.
pub(crate) fn find_redaction_placeholder(event_type: &str, version: u16, payload: &Value) -> Option<String> {
    let redactor = Redactor::new(event_type, version);
    if payload == REDACTED {
        return redactor.redact_path(".").map(|_| REDACTED.to_owned());
    }
    let masked = || payload.as_object().into_iter().flatten().filter(|(_, value)| **value == REDACTED);
    let found = masked().find(|(name, _)| *name == REDACTED || redactor.redact_path(name).is_some());
    found.or_else(|| masked().next().filter(|_| has_redacted_fields(event_type))).map(|(name, _)| name.clone())
}

/// Redacts the payloads and error paths of one event type and version.
pub(super) enum Redactor {
    /// The rules of the requested version and of the latest version.
    Known(Vec<Redaction>),
    /// The type or version is not registered, so every value is treated as sensitive.
    Unknown,
}

impl Redactor {
    pub(super) fn new(event_type: &str, version: u16) -> Self {
        match event_type {
            SKIPPED_EVENT => return Self::Known(Vec::new()),
            CHANGED_EVENT if version == CHANGED_VERSION => return Self::Known(vec![Redaction::Fields(VALUE_FIELDS)]),
            // The body comes from an unknown producer and may contain anything.
            UNREADABLE_EVENT => return Self::Known(vec![Redaction::Fields(&["body"])]),
            _ => {}
        }
        let Some(latest) = EventDescriptor::find(event_type) else { return Self::Unknown };
        let mut rules: Vec<Redaction> =
            EventDescriptor::all_of(event_type).filter_map(|event| event.redaction(version)).collect();
        if rules.is_empty() {
            return Self::Unknown;
        }
        rules.extend(EventDescriptor::all_of(event_type).filter_map(|event| event.redaction(latest.latest_version)));
        rules.retain(|redaction| *redaction != Redaction::NONE);
        Self::Known(rules)
    }

    pub(super) fn redact(&self, payload: &Value) -> Value {
        match (self, payload) {
            (Self::Known(rules), _) if rules.is_empty() => payload.clone(),
            (Self::Unknown, Value::Object(fields)) => {
                fields.keys().map(|name| (name.clone(), REDACTED.into())).collect::<Map<_, _>>().into()
            }
            (Self::Known(rules), Value::Object(fields)) => {
                let mut output = Map::new();
                for (name, value) in fields {
                    let masks_value =
                        |rule: &Redaction| matches!(rule, Redaction::Fields(names) if names.contains(&&**name));
                    let masks_key =
                        |rule: &Redaction| matches!(rule, Redaction::AllExcept(names) if !names.contains(&&**name));
                    if rules.iter().any(masks_value) {
                        output.insert(name.clone(), REDACTED.into());
                    } else if rules.iter().any(masks_key) {
                        // The keys of a flattened map are data too.
                        output.insert(REDACTED.into(), REDACTED.into());
                    } else {
                        output.insert(name.clone(), value.clone());
                    }
                }
                output.into()
            }
            _ => REDACTED.into(),
        }
    }

    /// Returns the part of `path` that is safe to show, or `None` if no redaction applies to it.
    ///
    /// The rest of the path may contain map keys. On `Some`, callers must also drop messages that may quote the value.
    pub(super) fn redact_path(&self, path: &str) -> Option<String> {
        let contains_path = |name: &&str| {
            let rest = path.strip_prefix(*name);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
        };
        match self {
            Self::Known(rules) if rules.is_empty() => None,
            // The path names no field: it is the root, or serde is deserializing the struct from an array.
            _ if path.starts_with(['.', '[']) => Some(".".to_owned()),
            Self::Unknown => path.split(['.', '[']).next().map(str::to_owned),
            Self::Known(rules) => rules.iter().find_map(|redaction| match redaction {
                Redaction::Fields(names) => names.iter().copied().find(contains_path).map(str::to_owned),
                Redaction::AllExcept(names) => (!names.iter().any(contains_path)).then(|| ".".to_owned()),
            }),
        }
    }
}
