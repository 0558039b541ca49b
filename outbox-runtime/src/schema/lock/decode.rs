//! Decodes sample payloads with the application's types and upcasters.

use std::panic::{AssertUnwindSafe, catch_unwind};

use serde_json::Value;

use super::declared::DeclaredVersion;
use crate::{
    event::{DecodeError, Envelope, UpcasterError, chain},
    schema::{
        samples::{Gap, Rejection, generate},
        value::{Node, find_difference},
    },
};

/// How often a payload is decoded to find the parts that are not deterministic, such as the order of a `HashSet`.
pub(super) const REPETITIONS: usize = 12;

/// Why a payload has no value.
pub(super) enum Failure {
    /// The program lacks an `#[upcaster]` function. Another check reports this unless it is allowed.
    NoUpcaster,
    Error(String),
}

impl Failure {
    pub(super) fn into_text(self) -> String {
        if let Self::Error(text) = self { text } else { String::new() }
    }
}

fn raw(reader: &DeclaredVersion, version: u16, payload: &Value) -> Envelope {
    Envelope::new(reader.event.event_type, version, payload.clone())
}

/// Decodes a payload of `version` as `reader`.
pub(super) fn read(reader: &DeclaredVersion, version: u16, payload: &Value) -> Result<Node, Failure> {
    attempt(|| (reader.show)(&raw(reader, version, payload))).map(|fields| Node::from_fields(&fields))
}

/// Generates payloads that the struct of `version` decodes, and lists the parts of its schema that none covers.
pub(super) fn generate_samples(declared: &DeclaredVersion, version: u16, examples: &[Value]) -> (Vec<Value>, Vec<Gap>) {
    let decode = |payload: &Value| {
        let result = read(declared, version, payload).map(drop);
        result.map_err(|failure| Rejection { payload: payload.clone(), reason: failure.into_text() })
    };
    generate(&declared.source_schema, examples, &decode)
}

/// Masks the parts of `value` that differ when its payload is decoded again.
pub(super) fn masked(mut value: Node, reader: &DeclaredVersion, version: u16, payload: &Value) -> Node {
    for again in (0..REPETITIONS).filter_map(|_| read(reader, version, payload).ok()) {
        value.mask_differences(&again);
    }
    value
}

/// Decodes a payload of `version` and serializes the latest version. Returns `None` if that is retired or fails.
pub(super) fn upcast(latest: &DeclaredVersion, version: u16, payload: &Value) -> Option<Value> {
    attempt(|| (latest.event.upcast)(&raw(latest, version, payload))).ok()?
}

/// Decodes the text of a payload as the latest version and serializes it. Returns `None` if that is retired or fails.
pub(super) fn rewrite(latest: &DeclaredVersion, text: &str) -> Option<String> {
    attempt(|| Ok((latest.event.rewrite)(text))).ok()?
}

/// Returns whether `other` matches the deterministic parts of `value`, which `payload` decodes to.
pub(super) fn is_same(value: &Node, other: &Node, reader: &DeclaredVersion, version: u16, payload: &Value) -> bool {
    let masked = || masked(value.clone(), reader, version, payload);
    other == value || find_difference(&[(masked(), other.clone()), (value.clone(), value.clone())]).is_none()
}

/// Runs application code, which may panic on an extreme value.
fn attempt<T>(decode: impl FnOnce() -> Result<T, DecodeError>) -> Result<T, Failure> {
    match catch_unwind(AssertUnwindSafe(decode)) {
        Ok(Err(error)) if UpcasterError::cause_of(&error).is_some() => Err(Failure::NoUpcaster),
        Ok(result) => result.map_err(|error| Failure::Error(chain(&error))),
        Err(_) => Err(Failure::Error("decoding or upcasting panicked".into())),
    }
}
