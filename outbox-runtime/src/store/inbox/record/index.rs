//! The part of a record that concerns only an index.

use serde::{Deserialize, Serialize};

/// The unfinished pass of an index through all of its IDs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Fill {
    /// The last ID that was sent or postponed, as JSON.
    pub(crate) after: Option<String>,
    pub(crate) documents: u64,
    pub(crate) error: Option<String>,
}

impl Fill {
    /// Returns the state after a page with this last ID and size.
    pub(crate) fn advance(&self, last: &str, documents: usize) -> Self {
        Self { after: Some(last.to_owned()), documents: self.documents.saturating_add(documents as u64), error: None }
    }
}
