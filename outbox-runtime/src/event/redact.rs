//! Masking of sensitive payload fields in `Debug` output, errors, logs and the CLI.

use std::fmt;

use serde_json::{Map, Value};

use super::{
    descriptor::{EventDescriptor, Redaction},
    envelope::{Envelope, SKIPPED_EVENT, UNREADABLE_EVENT},
};

/// The placeholder that replaces a redacted value.
pub(crate) const REDACTED: &str = "[redacted]";

/// Returns a copy of `payload` in which each field listed in `#[event(redact(…))]` is replaced by `"[redacted]"`.
///
/// Fields redacted in the latest version are also redacted in older versions that use the same name. If the event type
/// or version is not linked into this program, all values are redacted and only the field names remain.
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
    Redactor::new(event_type, version).redact(payload)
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

/// Returns the name of a redacted field whose value is the placeholder, which indicates that the payload was copied
/// from redacted output. Other fields may legitimately contain the same text.
pub(crate) fn find_redaction_placeholder(event_type: &str, version: u16, payload: &Value) -> Option<String> {
    let redactor = Redactor::new(event_type, version);
    if payload == REDACTED {
        return redactor.redact_path(".").map(|_| REDACTED.to_owned());
    }
    let mut fields = payload.as_object().into_iter().flatten();
    let found =
        fields.find(|(name, value)| **value == REDACTED && (*name == REDACTED || redactor.redact_path(name).is_some()));
    found.map(|(name, _)| name.clone())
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
            // The body comes from an unknown producer and may contain anything.
            UNREADABLE_EVENT => return Self::Known(vec![Redaction::Fields(&["body"])]),
            _ => {}
        }
        let Some(latest) = EventDescriptor::find(event_type) else { return Self::Unknown };
        // Match on the current name, because a handwritten older struct may not list the former names.
        let descriptors = || EventDescriptor::all().filter(|event| event.event_type == latest.event_type);
        let mut rules: Vec<Redaction> = descriptors().filter_map(|event| event.redaction(version)).collect();
        if rules.is_empty() {
            return Self::Unknown;
        }
        rules.extend(descriptors().filter_map(|event| event.redaction(latest.latest_version)));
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
                    match field_action(rules, name) {
                        FieldAction::Keep => output.insert(name.clone(), value.clone()),
                        FieldAction::MaskValue => output.insert(name.clone(), REDACTED.into()),
                        // The keys of a flattened map are data too.
                        FieldAction::MaskKeyAndValue => output.insert(REDACTED.into(), REDACTED.into()),
                    };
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

enum FieldAction {
    Keep,
    MaskValue,
    /// The entry may belong to a redacted flattened field.
    MaskKeyAndValue,
}

fn field_action(rules: &[Redaction], name: &str) -> FieldAction {
    let masks_value = |redaction: &Redaction| matches!(redaction, Redaction::Fields(names) if names.contains(&name));
    let masks_key = |redaction: &Redaction| matches!(redaction, Redaction::AllExcept(names) if !names.contains(&name));
    if rules.iter().any(masks_value) {
        FieldAction::MaskValue
    } else if rules.iter().any(masks_key) {
        FieldAction::MaskKeyAndValue
    } else {
        FieldAction::Keep
    }
}
