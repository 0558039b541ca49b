//! Deserialization of stored events into payload structs.

use serde::de::{DeserializeOwned, Error as _};
use serde_json::Value;

use super::{
    edit::edit_payload,
    envelope::{Envelope, SKIPPED_EVENT},
    error::DecodeError,
    payload::{EventSet, Payload},
    redact::{Redactor, is_sensitive, without_value},
    upcaster::ExternalStep,
};

/// The set that contains only this event.
#[diagnostic::do_not_recommend]
impl<P: Payload> EventSet for P {
    fn decode(raw: &Envelope) -> Result<Vec<Self>, DecodeError> {
        if !has_type_of::<P>(raw) {
            return Err(DecodeError::UnknownType { event_type: raw.event_type.clone() });
        }
        P::load(raw).map(|event| vec![event])
    }

    fn required_upcasters(steps: &mut Vec<ExternalStep>) {
        P::external_steps(steps);
    }

    fn event_types(types: &mut Vec<&'static str>) {
        types.push(P::TYPE);
        types.extend_from_slice(P::FORMERLY);
    }
}

/// Stands for all types in [`EventSet::event_types`].
pub(crate) const ANY_EVENT_TYPE: &str = "*";

/// The set of all event types and versions, without upcasting. Excludes the [`SKIPPED_EVENT`] marker.
#[diagnostic::do_not_recommend]
impl EventSet for Envelope {
    fn decode(raw: &Envelope) -> Result<Vec<Self>, DecodeError> {
        if raw.event_type == SKIPPED_EVENT {
            return Err(DecodeError::UnknownType { event_type: raw.event_type.clone() });
        }
        Ok(vec![raw.clone()])
    }

    fn event_types(types: &mut Vec<&'static str>) {
        types.push(ANY_EVENT_TYPE);
    }
}

/// Returns whether the type of `raw` is `event_type` or one of its former names.
pub fn has_type(raw: &Envelope, event_type: &str, formerly: &[&str]) -> bool {
    raw.event_type == event_type || formerly.contains(&&*raw.event_type)
}

/// Returns whether the type of `raw` is the current or a former type of `P`.
pub(crate) fn has_type_of<P: Payload>(raw: &Envelope) -> bool {
    has_type(raw, P::TYPE, P::FORMERLY)
}

/// Checks that `raw` has the type of `P` and a version that `P` can read without upcasting.
pub(crate) fn check_type_and_version<P: Payload>(raw: &Envelope) -> Result<(), DecodeError> {
    if !has_type_of::<P>(raw) {
        return Err(DecodeError::UnknownType { event_type: raw.event_type.clone() });
    }
    if raw.schema_version == 0 {
        return Err(DecodeError::BadVersion { event_type: P::TYPE, found: raw.schema_version });
    }
    if raw.schema_version < P::VERSION {
        return Err(DecodeError::OlderVersion { event_type: P::TYPE, found: raw.schema_version, oldest: P::VERSION });
    }
    if raw.schema_version > P::VERSION && raw.compatible_version() > P::VERSION {
        return Err(newer_version::<P>(raw));
    }
    Ok(())
}

fn newer_version<P: Payload>(raw: &Envelope) -> DecodeError {
    DecodeError::NewerVersion { event_type: P::TYPE, found: raw.schema_version, known: P::VERSION }
}

/// Deserializes `raw` as version `P::VERSION`, without upcasting.
///
/// # Errors
/// Fails if the type, the version or the payload does not match `P`.
pub fn parse<P: Payload + DeserializeOwned>(raw: &Envelope) -> Result<P, DecodeError> {
    check_type_and_version::<P>(raw)?;
    if raw.schema_version > P::VERSION {
        // If the claim of compatibility does not hold for this struct, an upgrade resolves it. Serde's error is
        // dropped, because it may quote a field that the newer version redacts.
        return P::deserialize(&raw.payload).map_err(|_| newer_version::<P>(raw));
    }
    deserialize_payload(&raw.payload)
}

/// Deserializes a payload of version `P::VERSION`, keeping the contents of redacted fields out of errors.
pub(crate) fn deserialize_payload<P: Payload + DeserializeOwned>(payload: &Value) -> Result<P, DecodeError> {
    let edited = P::__EDIT.map(|edit| edit_payload::<P>(payload.clone(), edit)).transpose()?;
    let payload = edited.as_ref().unwrap_or(payload);
    // Tracking the path roughly doubles the cost, so do it only after a failure.
    if let Ok(decoded) = P::deserialize(payload) {
        return Ok(decoded);
    }
    serde_path_to_error::deserialize(payload).map_err(|error| {
        let path = error.path().to_string();
        let mut source = error.into_inner();
        let redacted_path = Redactor::new(P::TYPE, P::VERSION).redact_path(&path);
        // A sensitive value may be in any field of a payload that does not decode.
        if redacted_path.is_some() || is_sensitive(P::TYPE) {
            source = serde_json::Error::custom(without_value(&source.to_string()));
        }
        let path = redacted_path.unwrap_or(path);
        DecodeError::Payload { event_type: P::TYPE, version: P::VERSION, path, source }
    })
}
