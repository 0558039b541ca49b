//! A relay's in-memory state, which a crash discards.

use super::{
    completions::Completion,
    holds::{HoldRequest, PendingHold},
    publish::PublishAttempt,
    scanner::Scan,
};
use crate::{events::Events, pair::Pair};

/// The relay's view of its lease, which may be stale.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct OwnedLane {
    pub(crate) fence: u8,
    /// Whether `publish_until` is still in the future.
    pub(crate) may_publish: bool,
    /// Whether the lane exceeds the relay's share and will be released once it is drained.
    pub(crate) is_draining: bool,
}

/// A combined renewal and claim that is in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Renewal {
    /// The database has not executed the request yet.
    Requested {
        /// The lease to renew.
        owned: Option<OwnedLane>,
        /// Whether publishes were in flight when the request started.
        was_publishing: bool,
        /// Whether the relay owns more than its share of lanes.
        is_surplus: bool,
    },
    /// The database has executed the request, but the response has not arrived.
    Executed {
        owned: Option<OwnedLane>,
        /// Whether the lease to renew was lost.
        has_lost: bool,
    },
}

impl Renewal {
    pub(crate) fn owned(self) -> Option<OwnedLane> {
        match self {
            Self::Requested { owned, .. } | Self::Executed { owned, .. } => owned,
        }
    }

    pub(crate) fn owned_mut(&mut self) -> Option<&mut OwnedLane> {
        match self {
            Self::Requested { owned, .. } | Self::Executed { owned, .. } => owned.as_mut(),
        }
    }
}

/// Whether an aggregate's scanned rows may enter the buffer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Admission {
    #[default]
    Open,
    /// A hold has yet to be written. Models `Holds::is_unwritten`.
    HoldUnwritten,
    /// A hold was written after the running scan started. Models `Scanner::is_invalidated`.
    Invalidated,
}

/// The head of a hold, with the hold's version when it was polled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Head {
    pub(crate) event: u8,
    pub(crate) version: u8,
}

/// A relay's state for one aggregate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct AggregateQueue {
    /// Events waiting to be published.
    pub(crate) queued: Events,
    /// The queued event that is the head of a hold.
    pub(crate) head: Option<Head>,
    /// Queued events whose payload has since been replaced.
    pub(crate) outdated: Events,
    pub(crate) in_flight: Option<PublishAttempt>,
    /// Events that scans exclude: queued, in flight, or awaiting completion or a hold.
    pub(crate) known: Events,
    /// Events removed from `known` that the running scan may still return.
    pub(crate) removed_since_scan: Events,
    /// Events awaiting completion.
    pub(crate) acknowledged: Events,
    /// Heads whose completion releases their hold.
    pub(crate) heads: Events,
    /// Completed heads that the running poll may still report as pending.
    pub(crate) completed_since_poll: Events,
    /// An acknowledged head, which is completed unless it was repaired.
    pub(crate) unconfirmed: Option<Head>,
    pub(crate) pending_hold: Option<PendingHold>,
    /// Scanned events that a hold blocks and that have yet to be flagged.
    pub(crate) blocked: Events,
    pub(crate) admission: Admission,
    /// Whether the hold's head is completed and its release is queued.
    pub(crate) needs_release: bool,
    /// The last sequence admitted in this pass. Models `LastSequenceCache`.
    pub(crate) last_admitted: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Relay {
    pub(crate) owned: Option<OwnedLane>,
    pub(crate) queues: Pair<AggregateQueue>,
    /// The position after which the next scan starts.
    pub(crate) cursor: u8,
    /// Whether the lane has yet to be checked for flagged rows without a hold.
    pub(crate) is_unswept: bool,
    // Statements in flight, at most one of each kind.
    pub(crate) renewal: Option<Renewal>,
    pub(crate) scan: Option<Scan>,
    pub(crate) completion: Option<Completion>,
    pub(crate) hold_request: Option<HoldRequest>,
}

impl Relay {
    pub(crate) fn is_current(&self, fence: u8) -> bool {
        self.owned.is_some_and(|owned| owned.fence == fence)
    }

    /// Returns the lane if it is owned and not draining.
    pub(crate) fn active_lane(&self) -> Option<OwnedLane> {
        self.owned.filter(|owned| !owned.is_draining)
    }

    /// Restarts the pass and makes the running scan stale. Models `Scanner::reset_lane`.
    pub(crate) fn reset_scanner(&mut self) {
        self.restart_pass();
        if let Some(scan) = &mut self.scan {
            scan.is_stale = true;
        }
    }

    pub(crate) fn restart_pass(&mut self) {
        self.cursor = 0;
        self.queues.iter_mut().for_each(|queue| queue.last_admitted = 0);
    }

    /// Drops the queued events, which remain pending in the database. Models `RelayState::evict_lanes`.
    pub(crate) fn evict_lane(&mut self) {
        self.reset_scanner();
        for queue in self.queues.iter_mut() {
            queue.known = queue.known.without(queue.queued);
            queue.heads = queue.heads.intersection(queue.known);
            (queue.queued, queue.outdated, queue.head) = (Events::default(), Events::default(), None);
        }
    }

    /// Abandons the lane without cancelling publishes in flight. Models `RelayState::remove_lane`.
    pub(crate) fn remove_lane(&mut self) {
        self.owned = None;
        self.is_unswept = false;
        self.reset_scanner();
        for queue in self.queues.iter_mut() {
            *queue = AggregateQueue {
                in_flight: queue.in_flight,
                removed_since_scan: queue.removed_since_scan,
                completed_since_poll: queue.completed_since_poll,
                ..AggregateQueue::default()
            };
        }
    }

    pub(crate) fn is_publishing(&self) -> bool {
        self.queues.iter().any(|queue| queue.in_flight.is_some())
    }

    /// Returns whether the lane has no outstanding work and can be released.
    pub(crate) fn is_drained(&self) -> bool {
        self.completion.is_none() && !self.is_publishing() && self.queues.iter().all(|queue| queue.known.is_empty())
    }

    pub(crate) fn can_complete(&self) -> bool {
        self.completion.is_none() && self.queues.iter().any(|queue| !queue.acknowledged.is_empty())
    }

    pub(crate) fn statements_in_flight(&self) -> usize {
        usize::from(self.renewal.is_some())
            + usize::from(self.scan.is_some())
            + usize::from(self.completion.is_some())
            + usize::from(self.hold_request.is_some())
    }
}

impl AggregateQueue {
    /// Removes an event that was completed or is left to a later read. Models `Buffer::remove`.
    pub(crate) fn remove(&mut self, event: u8) {
        if self.known.remove(event) {
            self.removed_since_scan.insert(event);
        }
    }
}
