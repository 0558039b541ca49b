//! Publishes one event per aggregate at a time and handles the results.

use super::{Admission, holds::PendingHold, memory::Head};
use crate::{events::Events, invariant::Invariant, mutation::Mutation, pair::Side, state::State};

/// A publish in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct PublishAttempt {
    pub(crate) event: u8,
    /// The fence of the lease under which the publish started.
    pub(crate) fence: u8,
    /// The hold's version, if the event is the head of a hold.
    pub(crate) version: Option<u8>,
    /// Whether the payload was replaced after it was read.
    pub(crate) is_outdated: bool,
}

impl State {
    pub(crate) fn can_publish(&self, me: Side, aggregate: Side, mutation: Option<Mutation>) -> bool {
        let relay = &self.relays[me];
        let queue = &relay.queues[aggregate];
        let is_in_time =
            relay.active_lane().is_some_and(|owned| owned.may_publish || mutation == Some(Mutation::NoPublishDeadline));
        is_in_time && queue.in_flight.is_none() && !queue.queued.is_empty()
    }

    /// Starts publishing the aggregate's next event. Models `RelayState::next_batch`.
    ///
    /// Order is checked here because the event may reach the broker at any later time, even after the relay crashes.
    pub(crate) fn publish(&mut self, me: Side, aggregate: Side, mutation: Option<Mutation>) {
        let relay = &mut self.relays[me];
        let queue = &mut relay.queues[aggregate];
        let (Some(owned), Some(event)) = (relay.owned, queue.queued.first()) else { return };
        queue.queued.remove(event);
        let is_outdated = queue.outdated.remove(event);
        let version = queue.head.take_if(|head| head.event == event).map(|head| head.version);
        queue.in_flight = Some(PublishAttempt { event, fence: owned.fence, version, is_outdated });
        if mutation == Some(Mutation::CompleteBeforePublish) {
            queue.acknowledged.insert(event);
        }
        if event > self.acknowledged[aggregate] + 1 {
            self.record_violation(Invariant::Order);
        }
        if self.tables.lane.fence != owned.fence {
            self.record_violation(Invariant::Lease);
        }
    }

    /// Models `RelayState::on_published` and `RelayState::acknowledge`.
    pub(crate) fn on_acknowledged(&mut self, me: Side, aggregate: Side) {
        let relay = &mut self.relays[me];
        let Some(attempt) = relay.queues[aggregate].in_flight.take() else { return };
        self.acknowledged[aggregate] = self.acknowledged[aggregate].max(attempt.event);
        if !attempt.is_outdated {
            self.tables.rows[aggregate].replaced.take_if(|event| *event == attempt.event);
        }
        if !relay.is_current(attempt.fence) {
            return;
        }
        let queue = &mut relay.queues[aggregate];
        match attempt.version {
            Some(version) => queue.unconfirmed = Some(Head { event: attempt.event, version }),
            None => queue.acknowledged.insert(attempt.event),
        }
    }

    /// Requeues the event after an outage or a lost acknowledgement. Models `RelayState::on_outage`.
    pub(crate) fn on_unavailable(&mut self, me: Side, aggregate: Side) {
        let relay = &mut self.relays[me];
        let queue = &mut relay.queues[aggregate];
        let Some(attempt) = queue.in_flight.take() else { return };
        if queue.known.contains(attempt.event) {
            queue.queued.insert(attempt.event);
            queue.head.take_if(|head| head.event == attempt.event);
            queue.head = attempt.version.map(|version| Head { event: attempt.event, version }).or(queue.head);
            if attempt.is_outdated {
                queue.outdated.insert(attempt.event);
            }
        }
        if relay.active_lane().is_none() {
            relay.evict_lane();
        }
    }

    /// Moves the event and the rest of its queue into a pending hold. Models `RelayState::on_rejected`.
    pub(crate) fn on_rejected(&mut self, me: Side, aggregate: Side, is_permanent: bool) {
        let relay = &mut self.relays[me];
        let Some(attempt) = relay.queues[aggregate].in_flight.take() else { return };
        if let Some(hold) = &mut self.tables.rows[aggregate].hold {
            hold.is_untried &= attempt.is_outdated || hold.head != attempt.event;
        }
        if !relay.is_current(attempt.fence) {
            return;
        }
        let queue = &mut relay.queues[aggregate];
        let events = queue.queued.union(Events::one(attempt.event));
        if events.last() == Some(queue.last_admitted) {
            queue.last_admitted = 0;
        }
        (queue.queued, queue.outdated, queue.head) = (Events::default(), Events::default(), None);
        queue.heads = queue.heads.without(events);
        queue.admission = Admission::HoldUnwritten;
        queue.pending_hold = Some(PendingHold { head: attempt.event, version: attempt.version, is_permanent, events });
    }
}
