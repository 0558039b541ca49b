//! The event types that a consumer handles, and the aggregates that it reads.
//!
//! Handled types are stored, and dropping one is explicit. An instance cannot tell a removed handler from one that a
//! newer release has added, so it parks a stored type for which it has no handler.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, Utc};
use serde::{Deserialize, Serialize};

use crate::event::{ANY_EVENT_TYPE, Envelope, Erased, Payload as _, changes::CHANGED_EVENT, stands_for_erasure};

/// The start of a consumer that processes every event.
pub(crate) const BEGINNING: DateTime<Utc> = DateTime::UNIX_EPOCH;

/// Stands for every sequence name in [`Coverage::added_aggregates`].
const ANY_AGGREGATE: &str = "*";

/// Returns whether a handler for `handled` receives the events of `event_type`. Change events must be named.
pub(crate) fn covers_type(handled: &str, event_type: &str) -> bool {
    covering_types(event_type).any(|name| name == handled)
}

/// Returns each handled type that [covers](covers_type) `event_type`.
pub(super) fn covering_types(event_type: &str) -> impl Iterator<Item = &str> {
    std::iter::once(event_type).chain((event_type != CHANGED_EVENT).then_some(ANY_EVENT_TYPE))
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Coverage {
    /// Each handled type, and since when it is handled.
    event_types: BTreeMap<String, DateTime<Utc>>,
    /// The types that a read model has gained, until a search of the logs or a fill has covered their earlier events.
    /// For an index, these are the types that its last active release lacks.
    added_types: BTreeSet<String>,
    /// The sequence names that it has read from its start, or `None` for all. It filters out the events of others.
    aggregates: Option<BTreeSet<String>>,
    /// The names that it has filtered out until the given time, and whose sequences it therefore joins mid-stream.
    added_aggregates: BTreeMap<String, DateTime<Utc>>,
}

impl Coverage {
    pub(crate) fn event_types(&self) -> &BTreeMap<String, DateTime<Utc>> {
        &self.event_types
    }

    pub(crate) fn added_types(&self) -> &BTreeSet<String> {
        &self.added_types
    }

    pub(crate) fn added_aggregates(&self) -> &BTreeMap<String, DateTime<Utc>> {
        &self.added_aggregates
    }

    pub(crate) fn handles(&self, event_type: &str) -> bool {
        covering_types(event_type).any(|name| self.event_types.contains_key(name))
    }

    pub(crate) fn handles_since(&self, event_type: &str) -> Option<DateTime<Utc>> {
        covering_types(event_type).filter_map(|name| self.event_types.get(name)).min().copied()
    }

    /// Returns since when it has a handler for [`Erased`]. A handler of every type does not count, because it was
    /// probably not written to clear anything.
    pub(crate) fn erasure_handler_since(&self) -> Option<DateTime<Utc>> {
        self.event_types.get(Erased::TYPE).copied()
    }

    /// With `needs_history`, a type that is new also becomes one of the [added types](Self::added_types).
    pub(super) fn add_event_type(&mut self, event_type: &str, needs_history: bool, now: DateTime<Utc>) {
        if needs_history && !self.handles(event_type) {
            self.added_types.insert(event_type.to_owned());
        }
        self.event_types.entry(event_type.to_owned()).or_insert(now);
    }

    /// Returns whether the type was stored.
    pub(super) fn drop_event_type(&mut self, event_type: &str) -> bool {
        self.added_types.remove(event_type);
        self.event_types.remove(event_type).is_some()
    }

    pub(super) fn clear_event_types(&mut self) {
        self.event_types.clear();
    }

    /// Records that the logs have been searched for the earlier events of these added types.
    pub(crate) fn finish_search(&mut self, searched: &BTreeSet<String>) {
        self.added_types.retain(|name| !searched.contains(name));
    }

    /// Replaces the added types with those that are not `handled`. Returns whether that has changed them.
    pub(super) fn mark_lacking_types(&mut self, handled: &BTreeSet<&str>) -> bool {
        let lacking = self.event_types.keys().filter(|name| !handled.contains(name.as_str())).cloned().collect();
        std::mem::replace(&mut self.added_types, lacking) != self.added_types
    }

    /// Returns whether it has read only some aggregates from its start.
    pub(crate) fn has_filter(&self) -> bool {
        self.aggregates.is_some()
    }

    /// Sets the sequence names that a new consumer reads from its start. `None` stands for all.
    pub(crate) fn set_filter(&mut self, names: Option<BTreeSet<String>>) {
        self.aggregates = names;
    }

    /// Returns the sequence names that it reads, or `None` for all.
    pub(crate) fn sequence_names(&self) -> Option<BTreeSet<String>> {
        let names = self.aggregates.as_ref().filter(|_| !self.added_aggregates.contains_key(ANY_AGGREGATE))?;
        Some(names.iter().chain(self.added_aggregates.keys()).cloned().collect())
    }

    pub(crate) fn has_always_read(&self, sequence_name: &str) -> bool {
        self.aggregates.as_ref().is_none_or(|names| names.contains(sequence_name))
    }

    /// Returns since when it reads the sequences with this name, or `None` if it filters them out.
    pub(crate) fn reads_since(&self, sequence_name: &str) -> Option<DateTime<Utc>> {
        let added = || [sequence_name, ANY_AGGREGATE].into_iter().find_map(|name| self.added_aggregates.get(name));
        if self.has_always_read(sequence_name) { Some(BEGINNING) } else { added().copied() }
    }

    pub(crate) fn reads(&self, sequence_name: &str) -> bool {
        self.reads_since(sequence_name).is_some()
    }

    /// Returns whether it receives the erasure markers of the sequences with this name.
    pub(crate) fn reads_erasures(&self, sequence_name: &str) -> bool {
        self.reads(sequence_name) || self.handles(Erased::TYPE)
    }

    /// Returns whether the event is an erasure marker that it needs even if it filters out the sequence.
    pub(crate) fn is_handled_erasure(&self, event: &Envelope) -> bool {
        stands_for_erasure(event) && self.handles(Erased::TYPE)
    }

    pub(crate) fn add_aggregate(&mut self, sequence_name: &str, now: DateTime<Utc>) {
        if !self.reads(sequence_name) {
            self.added_aggregates.insert(sequence_name.to_owned(), now);
        }
    }

    /// Reads the aggregates of a release from now on. `None` stands for all.
    pub(crate) fn add_aggregates(&mut self, names: Option<&BTreeSet<String>>, now: DateTime<Utc>) {
        match names {
            Some(names) => names.iter().for_each(|name| self.add_aggregate(name, now)),
            None => self.add_aggregate(ANY_AGGREGATE, now),
        }
    }

    /// Returns a copy that has not added these sequence names.
    pub(super) fn without_added(&self, names: &BTreeSet<String>) -> Self {
        let mut copy = self.clone();
        copy.added_aggregates.retain(|name, _| !names.contains(name));
        copy
    }

    /// Replaces the types for a rebuild, and makes the former and the given aggregates count as read from the start.
    pub(super) fn reset(
        &mut self,
        event_types: &BTreeSet<&str>,
        aggregates: Option<&BTreeSet<String>>,
        now: DateTime<Utc>,
    ) {
        self.add_aggregates(aggregates, now);
        *self = Self {
            event_types: event_types.iter().map(|name| ((*name).to_owned(), now)).collect(),
            aggregates: self.sequence_names(),
            ..Self::default()
        };
    }

    #[cfg(feature = "testing")]
    pub(super) fn times_mut(&mut self) -> impl Iterator<Item = &mut DateTime<Utc>> {
        self.event_types.values_mut().chain(self.added_aggregates.values_mut())
    }
}
