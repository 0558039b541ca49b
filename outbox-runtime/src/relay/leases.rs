//! Tracks the lanes that a relay owns, and balances them between the relays that are not on standby.
//!
//! A relay can freeze, or a reply can be slow, while its lease expires and another relay takes the lane. Each claim
//! therefore increments a fencing token, which completions and hold writes must match. Leases expire by the database
//! clock, which the relay cannot read. It measures its own deadline from before it sent the request, and stops starting
//! publishes after four fifths of the lease.
//!
//! A relay that has lost a lane may still have publishes in flight for it. If it claimed the lane again at once, new
//! publishes could overlap them. `Leases::next_claim` therefore omits that lane until they have finished.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

use super::{
    config::RelayConfig,
    types::{LeaseRenewal, Operation},
};
use crate::store::outbox::lanes::{Lease, RelayReport};

#[derive(Debug)]
pub(super) struct Leases {
    lane_count: u16,
    ttl: Duration,
    publish_window: Duration,
    owned: BTreeMap<i16, OwnedLane>,
    /// The number of lanes that this relay should own.
    share: usize,
    /// Whether the last heartbeat reported the relay as on standby.
    reported_standby: bool,
    phase: Phase,
    /// When the last operation was issued. The database starts a lease later than this, however slow the network is.
    requested_at: Instant,
    renew_at: Instant,
}

#[derive(Debug)]
struct OwnedLane {
    lease: Lease,
    publish_until: Instant,
    /// The lane exceeds the share. It is released once its outstanding events are finished.
    is_draining: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Idle,
    InFlight,
    /// A renewal found fewer lanes than the share.
    ClaimNext,
    /// An operation failed. Nothing is attempted before the next renewal.
    Failed,
}

impl Leases {
    pub(super) fn new(config: &RelayConfig, lane_count: u16, now: Instant) -> Self {
        Self {
            lane_count,
            ttl: config.lease,
            publish_window: config.publish_window(),
            owned: BTreeMap::new(),
            share: 0,
            reported_standby: false,
            phase: Phase::Idle,
            requested_at: now,
            renew_at: now,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.owned.len()
    }

    pub(super) fn get(&self, lane: i16) -> Option<Lease> {
        self.owned.get(&lane).map(|owned| owned.lease)
    }

    pub(super) fn all(&self) -> Vec<Lease> {
        self.owned.values().map(|owned| owned.lease).collect()
    }

    /// Returns the leases that are not draining, in lane order.
    pub(super) fn active(&self) -> impl Iterator<Item = Lease> {
        self.owned.values().filter(|owned| !owned.is_draining).map(|owned| owned.lease)
    }

    /// Returns the leases that are draining. These are always the highest lanes.
    pub(super) fn draining(&self) -> impl Iterator<Item = Lease> {
        self.owned.values().rev().take_while(|owned| owned.is_draining).map(|owned| owned.lease)
    }

    pub(super) fn is_active(&self, lane: i16) -> bool {
        self.owned.get(&lane).is_some_and(|owned| !owned.is_draining)
    }

    pub(super) fn may_publish(&self, lane: i16, now: Instant) -> bool {
        self.owned.get(&lane).is_some_and(|owned| !owned.is_draining && now < owned.publish_until)
    }

    pub(super) fn is_in_flight(&self) -> bool {
        self.phase == Phase::InFlight
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        (!self.is_in_flight()).then_some(self.renew_at)
    }

    /// Brings the next renewal forward to `at`.
    pub(super) fn renew_by(&mut self, at: Instant) {
        self.renew_at = self.renew_at.min(at);
    }

    /// A change of `is_standby` is reported immediately, because the shares of the other relays depend on it.
    pub(super) fn is_renewal_due(&self, is_standby: bool, now: Instant) -> bool {
        self.deadline().is_some_and(|at| at <= now || is_standby != self.reported_standby)
    }

    pub(super) fn start_renewal(&mut self, report: RelayReport, now: Instant) -> Operation {
        self.reported_standby = report.is_standby;
        self.start(Operation::Renew(self.all(), report), now)
    }

    /// Claims lanes up to the share, except those that are still `publishing` under a lost lease. Otherwise a failed
    /// publish could put its outdated payload back among the events read under the new lease.
    pub(super) fn next_claim(&mut self, publishing: impl Iterator<Item = i16>, now: Instant) -> Option<Operation> {
        (self.phase == Phase::ClaimNext).then(|| {
            let except = self.owned.keys().copied().chain(publishing).collect();
            self.start(Operation::Claim { limit: self.share.saturating_sub(self.len()), except }, now)
        })
    }

    pub(super) fn next_release(&mut self, is_drained: impl Fn(i16) -> bool, now: Instant) -> Option<Operation> {
        if self.phase != Phase::Idle {
            return None;
        }
        let drained: Vec<_> = self.draining().filter(|lease| is_drained(lease.lane)).collect();
        (!drained.is_empty()).then(|| self.start(Operation::ReleaseLanes(drained), now))
    }

    fn start(&mut self, operation: Operation, now: Instant) -> Operation {
        self.phase = Phase::InFlight;
        self.requested_at = now;
        operation
    }

    /// Extends all leases and recomputes the share. Lost lanes must have been removed.
    pub(super) fn on_renewed(&mut self, renewal: &LeaseRenewal, is_standby: bool, now: Instant) {
        let relays = usize::try_from(renewal.peers.active + 1).unwrap_or(usize::MAX).max(1);
        self.share = if is_standby { 0 } else { usize::from(self.lane_count).div_ceil(relays) };
        let publish_until = self.publish_deadline();
        for (index, owned) in self.owned.values_mut().enumerate() {
            owned.publish_until = publish_until;
            owned.is_draining = index >= self.share;
        }
        self.phase = if self.len() < self.share { Phase::ClaimNext } else { Phase::Idle };
        self.renew_at = now + self.ttl / 3;
    }

    pub(super) fn on_claimed(&mut self, leases: &[Lease], now: Instant) {
        let publish_until = self.publish_deadline();
        self.owned
            .extend(leases.iter().map(|&lease| (lease.lane, OwnedLane { lease, publish_until, is_draining: false })));
        self.phase = Phase::Idle;
        if self.len() < self.share {
            self.renew_at = now + self.retry_delay();
        }
    }

    /// Returns until when a lease that the last request obtained allows publishing.
    fn publish_deadline(&self) -> Instant {
        self.requested_at + self.publish_window
    }

    pub(super) fn on_released(&mut self) {
        self.phase = Phase::Idle;
    }

    pub(super) fn on_failure(&mut self, now: Instant) {
        self.phase = Phase::Failed;
        self.renew_at = now + self.retry_delay();
    }

    fn retry_delay(&self) -> Duration {
        self.ttl / 12
    }

    pub(super) fn remove(&mut self, lane: i16) {
        self.owned.remove(&lane);
    }
}
