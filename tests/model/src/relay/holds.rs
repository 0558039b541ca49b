//! Operations on `outbox_holds`. A relay runs one at a time.

use super::{
    Admission, Relay,
    memory::{AggregateQueue, Head},
};
use crate::{
    events::Events,
    invariant::Invariant,
    mutation::Mutation,
    pair::{Pair, Side},
    state::State,
    store::HoldState,
};

/// A hold that has yet to be written for a rejected event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct PendingHold {
    pub(crate) head: u8,
    /// The version of the existing hold, if the event was published as its head.
    pub(crate) version: Option<u8>,
    pub(crate) is_permanent: bool,
    /// The head and the events that were queued after it.
    pub(crate) events: Events,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Operation {
    /// Confirms that acknowledged heads were not repaired, so that they can be completed.
    Confirm,
    /// Writes holds for rejected events and flags blocked events.
    Write,
    /// Releases the events that a completed head was blocking.
    Release(Side),
    /// Unflags rows that have no hold.
    Sweep,
    /// Queries the holds that are due.
    Poll,
}

/// One aggregate's arguments and results in a [`HoldRequest`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct HoldEntry {
    /// The head to confirm, or the head that a poll returned.
    pub(crate) head: Option<Head>,
    /// Whether the head was confirmed (`Confirm`), the head is pending (`Poll`), or flagged events remain (`Release`).
    outcome: bool,
    pub(crate) pending_hold: Option<PendingHold>,
    blocked: Events,
    /// Whether the polled payload has since been replaced.
    pub(crate) is_outdated: bool,
}

/// An executed operation whose response has not arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct HoldRequest {
    pub(crate) operation: Operation,
    pub(crate) fence: u8,
    /// Whether the relay owned the lane when the operation ran.
    is_owned: bool,
    pub(crate) entries: Pair<HoldEntry>,
}

impl HoldRequest {
    /// Returns whether the response has no effect on the relay.
    pub(crate) fn is_noop(&self) -> bool {
        let finds_nothing = self.entries.iter().all(|entry| entry.head.is_none());
        self.operation == Operation::Sweep || (self.operation == Operation::Poll && finds_nothing)
    }
}

impl Relay {
    /// Returns the operation with the highest priority. Models `Holds::next_operation`.
    pub(crate) fn next_operation(&self) -> Option<Operation> {
        let any = |predicate: fn(&AggregateQueue) -> bool| self.queues.iter().any(predicate);
        if self.hold_request.is_some() || self.owned.is_none() {
            None
        } else if any(|queue| queue.unconfirmed.is_some()) {
            Some(Operation::Confirm)
        } else if any(|queue| queue.pending_hold.is_some() || !queue.blocked.is_empty()) {
            Some(Operation::Write)
        } else if let Some(side) = Side::BOTH.into_iter().find(|side| self.queues[*side].needs_release) {
            Some(Operation::Release(side))
        } else if self.renewal.is_some() || self.active_lane().is_none() {
            None
        } else {
            Some(if self.is_unswept { Operation::Sweep } else { Operation::Poll })
        }
    }
}

impl State {
    /// Executes a hold operation in the database. Models `Executor::run`.
    pub(crate) fn execute_hold_operation(&mut self, me: Side, operation: Operation, mutation: Option<Mutation>) {
        let relay = &mut self.relays[me];
        let Some(owned) = relay.owned else { return };
        let is_owned = self.tables.lane.is_owned(owned.fence);
        let mut entries: Pair<HoldEntry> = Pair::default();
        for side in Side::BOTH {
            let (queue, rows) = (&mut relay.queues[side], &mut self.tables.rows[side]);
            let entry = &mut entries[side];
            match operation {
                // Neither confirming nor polling checks the fence. The hold's version guards a confirmation, and a
                // polled head cannot be published without the lease.
                Operation::Confirm => {
                    entry.head = queue.unconfirmed.take();
                    entry.outcome = entry.head.is_some_and(|head| rows.confirm(head.event, head.version));
                }
                Operation::Poll => {
                    queue.completed_since_poll = Events::default();
                    let due = rows.hold.filter(|hold| hold.state != HoldState::Quarantined);
                    entry.head = due.map(|hold| Head { event: hold.head, version: hold.version });
                    entry.outcome = due.is_some_and(|hold| rows.pending.contains(hold.head));
                }
                Operation::Write => {
                    entry.pending_hold = queue.pending_hold.take();
                    entry.blocked = std::mem::take(&mut queue.blocked);
                }
                Operation::Release(released) if released == side => {
                    queue.needs_release = false;
                    entry.outcome = is_owned && rows.release(mutation != Some(Mutation::ReleaseWhilePending));
                }
                Operation::Sweep if is_owned => rows.sweep(),
                Operation::Release(_) | Operation::Sweep => {}
            }
        }
        if operation == Operation::Sweep {
            relay.is_unswept = false;
        }
        relay.hold_request = Some(HoldRequest { operation, fence: owned.fence, is_owned, entries });
        if operation == Operation::Write && is_owned {
            for side in Side::BOTH {
                self.write_hold(side, entries[side], mutation);
            }
        }
    }

    /// Models `holds::write` for one aggregate.
    fn write_hold(&mut self, aggregate: Side, entry: HoldEntry, mutation: Option<Mutation>) {
        let rows = &mut self.tables.rows[aggregate];
        let (mut flagged, mut overwrites_repair) = (entry.blocked, false);
        if let Some(pending_hold) = entry.pending_hold {
            flagged = flagged.union(pending_hold.events);
            let before = rows.hold.filter(|hold| hold.head == pending_hold.head);
            let is_changed = before.is_some_and(|hold| match pending_hold.version {
                Some(version) => hold.version != version,
                // No hold existed when the event was published, so an earlier attempt of this write created it.
                None => mutation != Some(Mutation::OverwriteRepair),
            });
            if !is_changed {
                rows.hold(
                    pending_hold.head,
                    if pending_hold.is_permanent { HoldState::Quarantined } else { HoldState::Retrying },
                );
            }
            overwrites_repair = !is_changed && before.is_some_and(|hold| hold.is_untried);
        }
        rows.flag(flagged);
        if overwrites_repair {
            self.record_violation(Invariant::Repair);
        }
    }

    /// Models `RelayState::{on_heads_confirmed, on_holds_written, on_hold_released, on_holds_polled}`.
    pub(crate) fn on_hold_response(&mut self, me: Side, mutation: Option<Mutation>) {
        let relay = &mut self.relays[me];
        let Some(HoldRequest { operation, fence, is_owned, entries }) = relay.hold_request.take() else { return };
        let is_current = relay.is_current(fence);
        if is_current && !is_owned && matches!(operation, Operation::Write | Operation::Release(_)) {
            relay.remove_lane();
            return;
        }
        let is_active = is_current && relay.active_lane().is_some();
        for side in Side::BOTH {
            let (queue, entry) = (&mut relay.queues[side], entries[side]);
            match operation {
                Operation::Confirm => {
                    let Some(head) = entry.head else { continue };
                    if entry.outcome && is_current {
                        queue.acknowledged.insert(head.event);
                    } else if is_current || mutation == Some(Mutation::AcceptStaleResults) {
                        queue.remove(head.event);
                    }
                }
                Operation::Write if is_current => {
                    let Some(pending_hold) = entry.pending_hold else { continue };
                    pending_hold.events.iter().for_each(|event| queue.remove(event));
                    queue.admission = Admission::Invalidated;
                }
                Operation::Release(released) if is_current && released == side => queue.needs_release |= entry.outcome,
                Operation::Poll if is_active => queue.on_hold_due(entry),
                _ => {}
            }
        }
    }

    /// Queues the operation again after its response was lost.
    pub(crate) fn on_hold_response_lost(&mut self, me: Side) {
        let relay = &mut self.relays[me];
        let Some(hold_request) = relay.hold_request.take().filter(|hold_request| relay.is_current(hold_request.fence))
        else {
            return;
        };
        for side in Side::BOTH {
            let (queue, entry) = (&mut relay.queues[side], hold_request.entries[side]);
            match hold_request.operation {
                Operation::Confirm => queue.unconfirmed = entry.head.or(queue.unconfirmed),
                Operation::Write => {
                    queue.pending_hold = entry.pending_hold.or(queue.pending_hold);
                    queue.blocked = queue.blocked.union(entry.blocked);
                }
                Operation::Release(released) => queue.needs_release |= released == side,
                Operation::Sweep | Operation::Poll => {}
            }
        }
    }
}

impl AggregateQueue {
    /// Buffers the head of a due hold, or queues the release if the head is completed. Models
    /// `RelayState::on_holds_polled`.
    fn on_hold_due(&mut self, due: HoldEntry) {
        let Some(head) = due.head else { return };
        if !due.outcome {
            self.needs_release = true;
        } else if self.admission != Admission::HoldUnwritten && !self.completed_since_poll.contains(head.event) {
            self.heads.insert(head.event);
            if !self.known.contains(head.event) {
                self.known.insert(head.event);
                self.queued.insert(head.event);
            }
            if self.queued.contains(head.event) {
                self.head = Some(head);
                self.outdated.remove(head.event);
                if due.is_outdated {
                    self.outdated.insert(head.event);
                }
            }
        }
    }
}
