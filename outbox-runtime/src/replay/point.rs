//! The point from which an interrupted replay continues.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};

use super::error::ReplayError;
use crate::{
    event::excerpt,
    store::outbox::{history::Range, replays::ReplaySpec},
};

/// The events that remain to be sent.
///
/// A start time would not be enough. An event can commit behind the cursor, and a run with a later end or a wider
/// selection would send events without their predecessors.
#[derive(Serialize, Deserialize)]
pub(super) struct ResumePoint {
    pub(super) spec: ReplaySpec,
    pub(super) range: Range,
}

impl ResumePoint {
    pub(super) fn encode(&self) -> String {
        URL_SAFE_NO_PAD.encode(serde_json::to_vec(self).unwrap_or_default())
    }

    pub(super) fn decode(text: &str) -> Result<Self, ReplayError> {
        let point = URL_SAFE_NO_PAD.decode(text).ok().and_then(|json| serde_json::from_slice(&json).ok());
        point.ok_or_else(|| {
            ReplayError::InvalidConfig(format!("`{text}` is not a complete resume point", text = excerpt(text)))
        })
    }
}
