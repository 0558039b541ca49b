//! The event types that a reader's program does not link, and how long the reader waits at them.
//!
//! Suppose that a release adds an event type and its handler, and that the producer is replaced before the reader. The
//! old reader must not pass those events. It can recognize them, because a program that declares an aggregate links
//! all event types that its own release of that aggregate emits.
//!
//! The newer release may never arrive, and SQL can append any type, so each wait has a deadline. A canary can use up
//! the first wait long before the real rollout, so a type gets a few. Every release also records the types that it
//! ignores, so that an older one passes them.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, TimeDelta, Utc};
use serde::{Deserialize, Serialize};

use super::coverage::{BEGINNING, Coverage};
use crate::event::{
    AggregateDescriptor, Envelope, EventContext, EventDescriptor,
    changes::{CHANGED_EVENT, tracked_aggregates},
    is_shared_sequence,
};

/// How long after the first event of a type a reader waits for a newer release.
pub(crate) const MAX_WAIT: TimeDelta = TimeDelta::minutes(15);
/// An event that follows a deadline by more than this begins another wait.
const RENEWAL_DELAY: TimeDelta = TimeDelta::hours(1);
const MAX_RENEWALS: u8 = 2;
/// Limits the size of the record, because SQL can append any number of types.
const MAX_DEADLINES: usize = 500;

/// Whether an event waits for a release that links its type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    Never,
    /// Its type needs a deadline first.
    Undecided,
    Until(DateTime<Utc>),
}

impl Wait {
    pub(crate) fn is_over(self, now: DateTime<Utc>) -> bool {
        match self {
            Self::Never => true,
            Self::Undecided => false,
            Self::Until(deadline) => deadline <= now,
        }
    }
}

/// The last wait at a type. The default belongs to a type that is not new, and never waits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct TypeWait {
    /// The events up to this time belong to earlier waits.
    after: DateTime<Utc>,
    until: DateTime<Utc>,
    renewals_left: u8,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct UnlinkedTypes {
    /// Earlier events never wait. `None` until a release that can wait has started.
    since: Option<DateTime<Utc>>,
    /// The types that a release has linked without a handler, or no longer handles.
    ignored: BTreeSet<String>,
    deadlines: BTreeMap<String, TypeWait>,
    /// The sequence names that the reader has only begun to read in order to wait. A rebuild filters them out again.
    pub(super) aggregates: BTreeSet<String>,
}

impl UnlinkedTypes {
    pub(super) fn is_unused(&self) -> bool {
        self.since.is_none()
    }

    /// Records the types that this program links without a handler, and the `dropped` ones.
    pub(super) fn register(&mut self, coverage: &Coverage, dropped: &BTreeSet<String>, now: DateTime<Utc>) {
        self.since.get_or_insert(now);
        let linked = EventDescriptor::all().flat_map(|event| event.formerly.iter().copied().chain([event.event_type]));
        for name in linked.chain(links_changes().then_some(CHANGED_EVENT)).filter(|name| !coverage.handles(name)) {
            self.ignore(name);
        }
        for name in dropped {
            self.ignore(name);
        }
    }

    pub(super) fn ignore(&mut self, event_type: &str) {
        if !self.is_unused() {
            self.deadlines.remove(event_type);
            self.ignored.insert(event_type.to_owned());
        }
    }

    /// The event's type must have no stored handler.
    pub(super) fn wait_at(&self, event: &Envelope) -> Wait {
        let (name, time) = (event.event_type.as_str(), event.context.occurred_at);
        if self.since.is_none_or(|since| time < since)
            || self.ignored.contains(name)
            || (name.starts_with("outbox.") && (name != CHANGED_EVENT || links_changes()))
            || !is_declared(&event.context)
            || EventDescriptor::find(name).is_some()
        {
            return Wait::Never;
        }
        match self.deadlines.get(name) {
            Some(last) if time <= last.after => Wait::Never,
            Some(last) if last.renewals_left > 0 && time - last.until > RENEWAL_DELAY => Wait::Undecided,
            Some(last) => Wait::Until(last.until),
            None if self.deadlines.len() < MAX_DEADLINES => Wait::Undecided,
            None => Wait::Never,
        }
    }

    /// Returns the time up to which an event shows that its type is not new, if the first wait begins at `start`.
    pub(crate) fn old_until(&self, start: DateTime<Utc>) -> DateTime<Utc> {
        (start - MAX_WAIT).max(self.since.unwrap_or_default()) - TimeDelta::microseconds(1)
    }

    pub(crate) fn has_deadline(&self, event_type: &str) -> bool {
        self.deadlines.contains_key(event_type)
    }

    /// Begins a wait at `start`, or records that the type is not new. Keeps the decision of another instance.
    pub(crate) fn decide(&mut self, event: &Envelope, start: Option<DateTime<Utc>>) {
        if self.wait_at(event) != Wait::Undecided {
            return;
        }
        let (after, renewals_left) = match self.deadlines.get(&event.event_type) {
            Some(last) => (last.until + RENEWAL_DELAY, last.renewals_left.saturating_sub(1)),
            None => (BEGINNING, MAX_RENEWALS),
        };
        let deadline = start.map(|start| TypeWait { after, until: start + MAX_WAIT, renewals_left });
        self.deadlines.insert(event.event_type.clone(), deadline.unwrap_or_default());
    }

    #[cfg(feature = "testing")]
    pub(super) fn times_mut(&mut self) -> impl Iterator<Item = &mut DateTime<Utc>> {
        self.deadlines.values_mut().flat_map(|TypeWait { after, until, .. }| [after, until]).chain(&mut self.since)
    }
}

fn links_changes() -> bool {
    tracked_aggregates().next().is_some()
}

/// Returns whether the program declares the event's aggregate, which a newer release may have renamed.
fn is_declared(context: &EventContext) -> bool {
    let original = Some(context.ordering_key().name).filter(|name| !is_shared_sequence(name));
    AggregateDescriptor::all()
        .any(|known| known.name == context.aggregate_type || Some(known.sequence_name) == original)
}
