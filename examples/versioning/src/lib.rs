//! Seven kinds of event schema change, one per module. Each struct defines the current version, and its `#[changed]`
//! attributes describe the history.
//!
//! `schemas/` holds the locked schema and sample values of every version, and `tests/schemas.rs` checks the code
//! against them. `tests/mistakes.rs` shows edits that they reject.
#![allow(missing_docs, reason = "example code")]

pub mod added;
pub mod custom;
pub mod nested;
pub mod removed;
pub mod renamed;
pub mod retyped;
pub mod split;

use outbox_runtime::{Envelope, EventSet, event::DecodeError};
use serde_json::Value;

/// Decodes a stored payload and upcasts it to the current version.
///
/// # Errors
/// Returns any error from [`EventSet::decode`].
pub fn decode<E: EventSet>(event_type: &str, version: u16, payload: &Value) -> Result<Vec<E>, DecodeError> {
    E::decode(&Envelope::new(event_type, version, payload.clone()))
}
