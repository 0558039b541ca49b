//! The event types whose values a reader does not store, so that an erasure needs no handler for them.
//!
//! The exemption lists types instead of covering the whole reader. An older release keeps this part without knowing it,
//! and a type that such a release adds must not be exempt.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::coverage::{Coverage, covering_types};
use crate::event::changes::CHANGED_EVENT;

/// The declaration of one release, which replaces that of any other.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PersonalData {
    exempt_types: BTreeSet<String>,
    /// Whether a manual `EventSet` that lists no types may store the values of any event.
    stores_unlisted_types: bool,
}

impl PersonalData {
    pub(crate) fn new(exempt_types: &BTreeSet<&str>, stores_unlisted_types: bool) -> Self {
        Self { exempt_types: exempt_types.iter().copied().map(str::to_owned).collect(), stores_unlisted_types }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.exempt_types.is_empty() && !self.stores_unlisted_types
    }

    /// Returns whether a handler or an effect that is not exempt receives the events of this type.
    pub(super) fn may_store(&self, coverage: &Coverage, event_type: &str) -> bool {
        let is_stored = |name: &str| coverage.event_types().contains_key(name) && !self.exempt_types.contains(name);
        (self.stores_unlisted_types && event_type != CHANGED_EVENT) || covering_types(event_type).any(is_stored)
    }
}
