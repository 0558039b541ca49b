//! The status that a relay reports to the application.

use std::sync::Arc;

use crate::{notify::Notifications, retention::CleanupStatus, telemetry::Health};

/// A snapshot of a relay's state, from [`Relay::status`](crate::Relay::status). Counters start at 0 with the relay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct RelayStatus {
    /// Whether the relay's task is running. A stopped relay never restarts.
    pub running: bool,
    /// The number of lanes that the relay owns.
    pub lanes: usize,
    /// The number of live relays on this outbox, including this one.
    pub live_relays: u64,
    /// The number of events that were acknowledged by the broker and removed from the pending queue.
    pub published: u64,
    /// The number of events that are buffered, in flight, or waiting for their result to be stored.
    pub in_memory: usize,
    /// Whether the last lease renewal failed. If this persists, other relays take over the lanes.
    pub database_unavailable: bool,
    /// Whether the relay is retrying a failed read of pending events, or a failed write of publish results.
    pub failing: bool,
    /// Whether publishing is paused because the broker is unavailable. The relay sends probes with backoff.
    pub broker_unavailable: bool,
    /// Whether the relay leaves its lanes to relays that can reach the broker. It claims lanes again after 4 to 32
    /// lease durations, or as soon as those relays fail too. A relay whose broker has the wrong identity stays on
    /// standby until that is resolved.
    pub standby: bool,
    /// The number of rejected publish attempts.
    pub rejected: u64,
    /// The number of times that the relay quarantined an event.
    pub quarantined: u64,
    /// Whether the relay receives notifications of commits in other processes.
    pub notifications: Notifications,
    /// The number of leases that expired and were taken over by another relay.
    pub lost_lanes: u64,
    /// The progress of deleting expired events.
    pub cleanup: CleanupStatus,
    /// Whether the buffer is empty and the last scan left no events to publish. Held events do not count. Just after a
    /// save, this can still describe the scan before it.
    pub caught_up: bool,
    /// Whether a graceful shutdown has started.
    pub stopping: bool,
    /// The most recent database or publisher error. It is not cleared on recovery.
    pub last_error: Option<Arc<str>>,
}

impl RelayStatus {
    /// Returns the result for liveness and readiness probes.
    ///
    /// A running relay is live. It is not ready during shutdown, while database operations fail, while it is on
    /// [`standby`](Self::standby), or while events are waiting and the broker is unavailable.
    pub fn health(&self) -> Health {
        let error = self.last_error.as_deref();
        if !self.running {
            Health::terminated("the relay has stopped", if self.stopping { None } else { error })
        } else if self.stopping {
            Health::not_ready("the relay is shutting down", None)
        } else if self.database_unavailable {
            Health::not_ready("the database is unavailable", error)
        } else if self.failing {
            Health::not_ready("database operations are failing", error)
        } else if self.standby {
            Health::not_ready("the relay has left its lanes to others", error)
        } else if self.broker_unavailable && self.in_memory > 0 {
            Health::not_ready("the broker is unavailable", error)
        } else {
            Health::healthy()
        }
    }
}
