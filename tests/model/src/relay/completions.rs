//! Deletes the pending rows of acknowledged events, provided that the relay still owns the lane.

use crate::{
    events::Events,
    invariant::Invariant,
    mutation::Mutation,
    pair::{Pair, Side},
    state::State,
};

/// An executed completion whose response has not arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Completion {
    pub(crate) fence: u8,
    pub(crate) events: Pair<Events>,
    /// Whether the fence check passed.
    is_applied: bool,
}

impl State {
    /// Models `Completions::next_flush` and `completion::complete`.
    pub(crate) fn complete(&mut self, me: Side, mutation: Option<Mutation>) {
        let relay = &mut self.relays[me];
        let Some(owned) = relay.owned else { return };
        let queues = &mut relay.queues;
        let events = Pair(std::mem::take(&mut queues.0.acknowledged), std::mem::take(&mut queues.1.acknowledged));
        let is_applied = self.tables.lane.is_owned(owned.fence) || mutation == Some(Mutation::NoFence);
        relay.completion = Some(Completion { fence: owned.fence, events, is_applied });
        if !is_applied {
            return;
        }
        for side in Side::BOTH {
            let rows = &mut self.tables.rows[side];
            let deleted = events[side].intersection(rows.pending);
            let is_unacknowledged = deleted.last().is_some_and(|last| last > self.acknowledged[side]);
            let is_outdated = rows.replaced.take_if(|event| deleted.contains(*event)).is_some();
            if is_unacknowledged || is_outdated {
                self.record_violation(Invariant::Delivery);
            }
        }
        self.tables.delete(events);
    }

    /// Models `RelayState::discard_stale` and `RelayState::on_completed`.
    pub(crate) fn on_completed(&mut self, me: Side, mutation: Option<Mutation>) {
        let relay = &mut self.relays[me];
        let Some(completion) = relay.completion.take() else { return };
        let is_current = relay.is_current(completion.fence);
        for side in Side::BOTH {
            let queue = &mut relay.queues[side];
            for event in completion.events[side].iter() {
                if is_current || mutation == Some(Mutation::AcceptStaleResults) {
                    queue.remove(event);
                }
                if completion.is_applied && queue.heads.remove(event) {
                    queue.completed_since_poll.insert(event);
                    queue.needs_release = true;
                }
            }
        }
        if !completion.is_applied && is_current {
            relay.remove_lane();
        }
    }

    /// Queues the events again after the response was lost. Models `Completions::on_failure`.
    pub(crate) fn on_completion_lost(&mut self, me: Side) {
        let relay = &mut self.relays[me];
        let Some(completion) = relay.completion.take().filter(|completion| relay.is_current(completion.fence)) else {
            return;
        };
        for side in Side::BOTH {
            let queue = &mut relay.queues[side];
            queue.acknowledged = queue.acknowledged.union(completion.events[side]);
        }
    }
}
