//! The global state of the model.

use std::hash::{Hash, Hasher};

use crate::{
    invariant::Invariant,
    pair::{Pair, Side},
    relay::Relay,
    store::Tables,
};

/// The state of the database, the relays and the broker.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct State {
    pub(crate) tables: Tables,
    pub(crate) relays: Pair<Relay>,
    /// The highest acknowledged sequence of each aggregate. An event whose acknowledgement was lost counts as
    /// unpublished and is published again.
    pub(crate) acknowledged: Pair<u8>,
    /// The invariant that the last step violated.
    pub(crate) violation: Option<Invariant>,
    /// Whether normalization has swapped the relays. Excluded from equality and hashing.
    pub(crate) is_swapped: bool,
}

impl State {
    fn parts(&self) -> (&Tables, &Pair<Relay>, &Pair<u8>, &Option<Invariant>) {
        (&self.tables, &self.relays, &self.acknowledged, &self.violation)
    }

    /// Converts between a relay's current index and its initial one, in either direction.
    pub(crate) fn name_of(&self, relay: Side) -> Side {
        if self.is_swapped { relay.other() } else { relay }
    }

    pub(crate) fn record_violation(&mut self, invariant: Invariant) {
        self.violation.get_or_insert(invariant);
    }

    /// Replaces the payload of a held event, and records that all buffered and in-flight copies are outdated.
    pub(crate) fn repair(&mut self, aggregate: Side) {
        let Some(event) = self.tables.rows[aggregate].repair() else { return };
        for relay in self.relays.iter_mut() {
            let queue = &mut relay.queues[aggregate];
            if queue.queued.contains(event) {
                queue.outdated.insert(event);
            }
            if let Some(attempt) = queue.in_flight.as_mut().filter(|attempt| attempt.event == event) {
                attempt.is_outdated = true;
            }
            if let Some(scan) = relay.scan.as_mut().filter(|scan| scan.found.rows[aggregate].contains(event)) {
                scan.outdated[aggregate].insert(event);
            }
            if let Some(hold_request) = &mut relay.hold_request {
                let entry = &mut hold_request.entries[aggregate];
                entry.is_outdated = entry.head.is_some_and(|head| head.event == event);
            }
        }
    }
}

impl PartialEq for State {
    fn eq(&self, other: &Self) -> bool {
        self.parts() == other.parts()
    }
}

impl Eq for State {}

impl Hash for State {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.parts().hash(state);
    }
}
