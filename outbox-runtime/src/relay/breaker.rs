//! The publisher's circuit breaker.
//!
//! `Unavailable` opens the circuit. After a backoff, a single batch is sent as a probe, and any success closes
//! the circuit. Probes rotate through aggregate types and aggregates, so that a missing topic or one bad event is not
//! mistaken for an outage. An event that keeps failing while others succeed is isolated in a hold.
//!
//! Without other traffic, a bad event cannot be told from an outage. If the failures persist, the errors of
//! probes are stored in holds that are due immediately. The events remain probes, but an operator can repair them.

use std::{sync::Arc, time::Duration};

use hashbrown::{HashMap, HashSet};
use tokio::time::Instant;

use super::config::RelayConfig;
use crate::{
    backoff::{Backoff, RetryPolicy},
    store::outbox::holds::SequenceKey,
    transport::PublishError,
};

/// The number of failures, with successes of other events in between, after which an event is isolated.
const ISOLATION_THRESHOLD: u32 = 3;
/// Maximum number of aggregates whose failures are tracked. Tracking starts over when it is reached.
const MAX_TRACKED: usize = 10_000;
/// Up to this many failing aggregates are held after half a lease. Each further one makes an outage more likely, and
/// adds half a lease.
const FEW_SUSPECTS: usize = 8;
/// The number of failing aggregates at which that delay reaches its maximum of eight leases.
const MANY_SUSPECTS: usize = FEW_SUSPECTS + 15;
/// Maximum number of holds per outage, which bounds the additional work after a recovery.
const MAX_HELD: usize = 64;
/// Caps a delay requested by the broker.
const MAX_RETRY_AFTER: Duration = Duration::from_hours(1);

/// The breaker's assessment of a failed publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The event is at fault, and the attempt counts.
    Rejected,
    /// The broker works for other events. Retry this one after the delay without counting the attempt.
    Isolated(Duration),
    Outage(Outage),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outage {
    /// This failure opened the circuit.
    Started,
    ProbeFailed,
    /// The publish started before the circuit opened, so it does not extend the backoff.
    AlreadyKnown,
}

#[derive(Debug, Default)]
pub(super) struct Breaker {
    open: Option<OpenCircuit>,
    in_flight: usize,
    successes: u64,
    failures: u64,
    /// The latest start time of a successful publish.
    last_success: Option<Instant>,
    /// The aggregates rejected since the last success.
    rejected: HashSet<SequenceKey>,
    failing_aggregates: HashMap<SequenceKey, AggregateFailures>,
    failing_types: HashMap<Arc<str>, TypeFailures>,
}

#[derive(Debug)]
struct OpenCircuit {
    backoff: Backoff,
    opened_at: Instant,
    /// When the circuit opened or the last probe failed.
    failed_at: Instant,
    /// The first aggregates that failed, and those that were held.
    suspects: HashMap<SequenceKey, Suspect>,
    /// The end of the minimum backoff, or of the delay that the broker requested.
    earliest_probe_at: Instant,
    probe_at: Instant,
    /// The aggregate whose probe is in flight.
    probe: Option<SequenceKey>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Suspect {
    Failed,
    Held,
    /// The held event was skipped. Its marker is the best probe until it fails too.
    Skipped,
    MarkerFailed,
}

#[derive(Debug, Default)]
struct AggregateFailures {
    count: u32,
    /// The value of [`Breaker::successes`] when `count` last increased.
    successes: u64,
    /// The value of [`Breaker::failures`] at the latest failure.
    latest: u64,
}

/// Events of one type fail concurrently, and when an outage starts, some concurrent publishes still succeed. Only
/// publishes that started after `counted_at` are therefore evidence against the type.
#[derive(Debug)]
struct TypeFailures {
    count: u32,
    counted_at: Instant,
    latest: u64,
}

impl Breaker {
    pub(super) fn is_open(&self) -> bool {
        self.open.is_some()
    }

    pub(super) fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Returns when the next probe is due, unless the circuit is closed or a probe is in flight.
    pub(super) fn probe_at(&self) -> Option<Instant> {
        self.open.as_ref().filter(|open| open.probe.is_none()).map(|open| open.probe_at)
    }

    /// Cuts the current backoff short, because there is evidence that the broker has recovered.
    pub(super) fn probe_early(&mut self) {
        if let Some(open) = &mut self.open {
            open.probe_at = open.earliest_probe_at;
        }
    }

    /// Returns when the broker last failed, unless the circuit is closed.
    pub(super) fn failed_at(&self) -> Option<Instant> {
        self.open.as_ref().map(|open| open.failed_at)
    }

    /// Returns whether the circuit has been open for half a lease, in which every live relay sends a heartbeat.
    pub(super) fn is_persistent(&self, config: &RelayConfig, now: Instant) -> bool {
        self.open.as_ref().is_some_and(|open| now >= open.opened_at + config.lease / 2)
    }

    /// Records that the aggregate failed during an outage. Returns whether to hold it, which happens once per outage.
    pub(super) fn record_suspect(&mut self, config: &RelayConfig, key: &SequenceKey, now: Instant) -> bool {
        let Some(OpenCircuit { suspects, opened_at, .. }) = &mut self.open else { return false };
        let count = suspects.len().clamp(FEW_SUSPECTS, MANY_SUSPECTS);
        let delay: Duration = std::iter::repeat_n(config.lease / 2, count - FEW_SUSPECTS + 1).sum();
        let may_hold = now >= *opened_at + delay
            && suspects.values().filter(|suspect| **suspect != Suspect::Failed).count() < MAX_HELD;
        let next = match suspects.get(key) {
            // Wait for a repeated failure, unless probes would take too long to return to this aggregate.
            None if count < MANY_SUSPECTS => Suspect::Failed,
            None | Some(Suspect::Failed) if may_hold => Suspect::Held,
            Some(Suspect::Skipped) => Suspect::MarkerFailed,
            _ => return false,
        };
        suspects.insert(key.clone(), next);
        next == Suspect::Held
    }

    /// Records that the aggregate's held event is a skip marker. Returns whether it should be the next probe.
    pub(super) fn record_skip(&mut self, key: &SequenceKey) -> bool {
        let Some(suspect) = self.open.as_mut().and_then(|open| open.suspects.get_mut(key)) else { return false };
        if *suspect == Suspect::Held {
            *suspect = Suspect::Skipped;
        }
        *suspect == Suspect::Skipped
    }

    pub(super) fn remove_lane(&mut self, lane: i16) {
        if let Some(open) = &mut self.open {
            open.suspects.retain(|key, _| key.lane != lane);
        }
    }

    pub(super) fn permits_publish(&self, now: Instant) -> bool {
        !self.is_open() || self.probe_at().is_some_and(|at| at <= now)
    }

    /// Returns whether the latest result for this aggregate's type was a failure.
    pub(super) fn is_failing_type(&self, key: &SequenceKey) -> bool {
        self.failing_types.contains_key(&key.name)
    }

    pub(super) fn failing_aggregates(&self) -> usize {
        self.failing_aggregates.len()
    }

    /// Ranks a probe candidate. The type, and then the aggregate, that failed least recently has the lowest rank.
    pub(super) fn probe_rank(&self, key: &SequenceKey) -> (u64, u64) {
        if self.open.as_ref().is_some_and(|open| open.suspects.get(key) == Some(&Suspect::Skipped)) {
            return (0, 0);
        }
        (
            self.failing_types.get(&key.name).map_or(0, |failures| failures.latest),
            self.failing_aggregates.get(key).map_or(0, |failures| failures.latest),
        )
    }

    pub(super) fn on_started(&mut self, key: &SequenceKey) {
        self.in_flight += 1;
        if let Some(open) = &mut self.open {
            open.probe = Some(key.clone());
        }
    }

    pub(super) fn on_finished(&mut self) {
        self.in_flight = self.in_flight.saturating_sub(1);
    }

    /// Records an acknowledgement and closes the circuit.
    pub(super) fn record_success(&mut self, key: &SequenceKey, started_at: Instant) {
        self.open = None;
        self.successes += 1;
        self.last_success = self.last_success.max(Some(started_at));
        self.rejected.clear();
        self.failing_aggregates.remove(key);
        self.failing_types.remove(&key.name);
    }

    /// Records a failed publish, and opens the circuit if the failure indicates an outage.
    pub(super) fn record_failure(
        &mut self,
        config: &RelayConfig,
        key: &SequenceKey,
        error: &PublishError,
        started_at: Instant,
        now: Instant,
    ) -> Failure {
        let was_probe = self.open.as_mut().and_then(|open| open.probe.take_if(|probe| probe == key)).is_some();
        let retry_after = match error {
            PublishError::Rejected { .. } => {
                if self.rejected.len() < config.rejection_threshold {
                    self.rejected.insert(key.clone());
                }
                if self.rejected.len() < config.rejection_threshold {
                    return Failure::Rejected;
                }
                self.count_type_failure(key, started_at, now);
                self.track_aggregate(key);
                None
            }
            PublishError::Unavailable { retry_after, .. } => {
                let count = self.count_type_failure(key, started_at, now).max(self.count_aggregate_failure(key));
                if count >= ISOLATION_THRESHOLD {
                    let policy = RetryPolicy::default().backoff(config.backoff_min, config.backoff_max);
                    return Failure::Isolated(policy.delay_forever(count - ISOLATION_THRESHOLD + 1));
                }
                *retry_after
            }
        };
        if self.is_open() && !was_probe {
            return Failure::Outage(Outage::AlreadyKnown);
        }
        let (mut backoff, opened_at, suspects) = match self.open.take() {
            Some(open) => (open.backoff, open.opened_at, open.suspects),
            None => (Backoff::new(config.backoff_min, config.backoff_max), now, HashMap::new()),
        };
        let earliest_probe_at = now + retry_after.unwrap_or_default().min(MAX_RETRY_AFTER).max(config.backoff_min);
        let probe_at = earliest_probe_at.max(now + backoff.next());
        self.open = Some(OpenCircuit {
            backoff,
            opened_at,
            failed_at: now,
            suspects,
            earliest_probe_at,
            probe_at,
            probe: None,
        });
        Failure::Outage(if was_probe { Outage::ProbeFailed } else { Outage::Started })
    }

    fn count_type_failure(&mut self, key: &SequenceKey, started_at: Instant, now: Instant) -> u32 {
        self.failures += 1;
        let first = TypeFailures { count: 1, counted_at: now, latest: 0 };
        let failures = self.failing_types.entry(Arc::clone(&key.name)).or_insert(first);
        failures.latest = self.failures;
        let others_succeeded = self.last_success > Some(failures.counted_at);
        if started_at > failures.counted_at && (others_succeeded || failures.count >= ISOLATION_THRESHOLD) {
            failures.count = failures.count.saturating_add(1);
            failures.counted_at = now;
        }
        failures.count
    }

    fn count_aggregate_failure(&mut self, key: &SequenceKey) -> u32 {
        let successes = self.successes;
        let failures = self.track_aggregate(key);
        if failures.count == 0 || failures.successes < successes || failures.count >= ISOLATION_THRESHOLD {
            failures.count = failures.count.saturating_add(1);
            failures.successes = successes;
        }
        failures.count
    }

    fn track_aggregate(&mut self, key: &SequenceKey) -> &mut AggregateFailures {
        if self.failing_aggregates.len() >= MAX_TRACKED {
            self.failing_aggregates.clear();
        }
        let failures = self.failing_aggregates.entry(key.clone()).or_default();
        failures.latest = self.failures;
        failures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str, id: u32) -> SequenceKey {
        SequenceKey::new(0, name, &id.to_string())
    }

    fn fail(breaker: &mut Breaker, key: &SequenceKey, started_at: Instant, now: Instant) -> Failure {
        breaker.record_failure(&RelayConfig::default(), key, &PublishError::unavailable("down"), started_at, now)
    }

    #[test]
    fn type_that_fails_while_others_succeed_is_isolated() {
        let mut breaker = Breaker::default();
        let start = Instant::now();
        let at = |seconds: u32| start + Duration::from_secs(seconds.into());
        for (round, is_isolated) in [(0, false), (1, false), (2, true)] {
            // The second publish was concurrent with the very first, so it does not count.
            for (id, started_at) in [(round, at(round)), (round + 10, start)] {
                let failure = fail(&mut breaker, &key("cart", id), started_at, at(round));
                assert_eq!(matches!(failure, Failure::Isolated(_)), is_isolated, "round {round}");
            }
            assert!(!breaker.is_failing_type(&key("order", 1)));
            breaker.record_success(&key("order", 1), at(round + 1));
        }
        assert!(breaker.is_failing_type(&key("cart", 99)));
        assert!(breaker.probe_rank(&key("order", 1)) < breaker.probe_rank(&key("cart", 99)));
        assert!(breaker.probe_rank(&key("cart", 99)) < breaker.probe_rank(&key("cart", 1)));

        breaker.record_success(&key("cart", 99), at(9));
        assert!(!breaker.is_failing_type(&key("cart", 1)));
        assert_eq!(fail(&mut breaker, &key("cart", 98), at(9), at(9)), Failure::Outage(Outage::Started));
    }

    #[test]
    fn larger_backlog_is_held_later_and_only_in_part() {
        for (aggregates, expected) in [
            (1, [0, 0, 1, 0, 0, 0]),
            (8, [0, 0, 8, 0, 0, 0]),
            (9, [0, 0, 0, 9, 0, 0]),
            (100, [0, 0, 0, 0, 64, 0]),
            (20_000, [0, 0, 0, 0, 64, 0]),
        ] {
            let mut breaker = Breaker::default();
            let config = RelayConfig::default();
            let start = Instant::now();
            fail(&mut breaker, &key("order", 0), start, start);
            let held = [0, 7, 8, 60, 120, 3_600].map(|seconds| {
                let now = start + Duration::from_secs(seconds);
                (0..aggregates).filter(|id| breaker.record_suspect(&config, &key("order", *id), now)).count()
            });
            assert_eq!(held, expected, "{aggregates} aggregates");
        }
    }

    #[test]
    fn skip_marker_is_the_preferred_probe_once() {
        let mut breaker = Breaker::default();
        let config = RelayConfig::default();
        let start = Instant::now();
        let skipped = key("order", 1);
        let other = key("order", 2);
        let now = start + config.lease;
        fail(&mut breaker, &skipped, start, start);
        breaker.record_suspect(&config, &skipped, start);
        for is_first in [true, false] {
            assert_eq!(breaker.record_suspect(&config, &skipped, now), is_first);
            assert_eq!(breaker.record_skip(&skipped), is_first);
            assert_eq!(breaker.probe_rank(&skipped) < breaker.probe_rank(&other), is_first);
        }
    }

    #[test]
    fn open_circuit_permits_one_probe_after_the_backoff() {
        let mut breaker = Breaker::default();
        let start = Instant::now();
        let later = start + Duration::from_secs(1);
        fail(&mut breaker, &key("order", 1), start, start);
        assert!(!breaker.permits_publish(start));
        assert_eq!(fail(&mut breaker, &key("order", 2), start, later), Failure::Outage(Outage::AlreadyKnown));
        assert!(breaker.permits_publish(later));

        breaker.on_started(&key("order", 3));
        assert!(!breaker.permits_publish(later));
        assert_eq!(fail(&mut breaker, &key("order", 3), later, later), Failure::Outage(Outage::ProbeFailed));
        assert!(breaker.probe_at() > Some(later));
    }
}
