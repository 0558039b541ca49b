//! Deserialization of stored events into payload structs.
//!
//! A consumer often has its own struct for another service's event. If it also numbered that struct's versions, one
//! number could mean two schemas. Only producers therefore assign versions, and a consumer maps an event to its own
//! type after upcasting.
//!
//! A producer may be deployed before its consumers, and can declare that older readers understand its new version. The
//! oldest such version travels in a reserved header, which tables and brokers pass on unchanged. If a reader cannot
//! decode the event after all, it parks the event like any other version that is too new.

use std::borrow::Cow;

use serde::de::{DeserializeOwned, Error as _};
use serde_json::Value;
use serde_path_to_error::Track;

use super::{
    changes::CHANGED_EVENT,
    edit::edit_payload,
    envelope::{Envelope, LOCAL_EVENT, SKIPPED_EVENT},
    error::{DecodeError, excerpt},
    job::is_job,
    payload::{EventSet, Payload, PayloadInfo},
    redact::{DETAILS_OMITTED, Redactor, is_sensitive, strip_value},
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

/// The set of all event types and versions, without upcasting. Excludes the [`SKIPPED_EVENT`] and [`LOCAL_EVENT`]
/// markers, the occurrences of jobs, and the change event `Changed`, which only a set that names it receives.
#[diagnostic::do_not_recommend]
impl EventSet for Envelope {
    fn decode(raw: &Envelope) -> Result<Vec<Self>, DecodeError> {
        if matches!(raw.event_type.as_str(), SKIPPED_EVENT | LOCAL_EVENT | CHANGED_EVENT) || is_job(&raw.event_type) {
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

/// Checks that `raw` has the expected type, and a version that can be read without upcasting.
pub(crate) fn check_type_and_version(raw: &Envelope, expected: PayloadInfo) -> Result<(), DecodeError> {
    let PayloadInfo { event_type, formerly, version, .. } = expected;
    let found = raw.schema_version;
    if !has_type(raw, event_type, formerly) {
        return Err(DecodeError::UnknownType { event_type: raw.event_type.clone() });
    }
    if found == 0 {
        return Err(DecodeError::BadVersion { event_type, found });
    }
    if found < version {
        return Err(DecodeError::OlderVersion { event_type, found, oldest: version });
    }
    if found > version && raw.compatible_version() > version {
        return Err(DecodeError::NewerVersion { event_type, found, known: version });
    }
    Ok(())
}

/// Deserializes `raw` as version `P::VERSION`, without upcasting.
///
/// # Errors
/// Fails if the type, the version or the payload does not match `P`.
pub fn parse<P: Payload + DeserializeOwned>(raw: &Envelope) -> Result<P, DecodeError> {
    let info = const { PayloadInfo::of::<P>() };
    check_type_and_version(raw, info)?;
    deserialize_version(&raw.payload, raw.schema_version, info)
}

/// Deserializes a payload of version `P::VERSION`, keeping the contents of redacted fields out of errors.
pub(crate) fn deserialize_payload<P: Payload + DeserializeOwned>(payload: &Value) -> Result<P, DecodeError> {
    deserialize_version(payload, P::VERSION, const { PayloadInfo::of::<P>() })
}

/// Deserializes a payload of the version `found`, which is the `expected` one or claims to be compatible with it.
fn deserialize_version<P: DeserializeOwned>(
    payload: &Value,
    found: u16,
    expected: PayloadInfo,
) -> Result<P, DecodeError> {
    let payload = with_current_layout(payload, found, expected)?;
    // Tracking the path roughly doubles the cost, so do it only after a failure.
    if let Ok(decoded) = P::deserialize(&*payload) {
        return Ok(decoded);
    }
    let mut track = Track::new();
    match P::deserialize(serde_path_to_error::Deserializer::new(&*payload, &mut track)) {
        Ok(decoded) => Ok(decoded),
        Err(source) => Err(explain(source, track, found, expected)),
    }
}

fn with_current_layout(payload: &Value, found: u16, expected: PayloadInfo) -> Result<Cow<'_, Value>, DecodeError> {
    match expected.edit {
        Some(edit) if found == expected.version => edit_payload(payload.clone(), expected, edit).map(Cow::Owned),
        _ => Ok(Cow::Borrowed(payload)),
    }
}

fn explain(mut source: serde_json::Error, track: Track, found: u16, expected: PayloadInfo) -> DecodeError {
    let PayloadInfo { event_type, version, .. } = expected;
    if found > version {
        // If the claim of compatibility does not hold for this struct, an upgrade resolves it. Serde's error is
        // dropped, because it may quote a field that the newer version redacts.
        return DecodeError::NewerVersion { event_type, found, known: version };
    }
    let path = track.path().to_string();
    let redacted_path = Redactor::new(event_type, version).redact_path(&path);
    // A sensitive value may be in any field of a payload that does not decode.
    if redacted_path.is_some() || is_sensitive(event_type) {
        source = serde_json::Error::custom(strip_value(&source.to_string()).as_deref().unwrap_or(DETAILS_OMITTED));
    }
    if let Cow::Owned(shortened) = excerpt(&source.to_string()) {
        source = serde_json::Error::custom(shortened);
    }
    DecodeError::Payload { event_type, version, path: redacted_path.unwrap_or(path), source }
}
