//! What a consumer has done so far, for tests, health checks and metrics.

use std::{sync::Arc, time::Duration};

use tokio::{sync::watch, time::Instant};
use uuid::Uuid;

use super::settled::{Matter, Settled, Subject};
use crate::{
    db::StoreError,
    store::inbox::ParkReason,
    telemetry::{Health, chain, metrics},
};

/// Counts of one [`Consumer`](crate::Consumer) since it was built. What is parked at the moment stands in the
/// table `consumer_parked`.
///
/// ```
/// use outbox_runtime::{Consumer, ConsumerStatus};
///
/// # async fn run(db: sea_orm::DatabaseConnection) -> Result<(), Box<dyn std::error::Error>> {
/// let mut status = Consumer::builder(db, "billing").status();
/// status.wait_for(|status| status.applied == 3).await?; // no polling
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[allow(clippy::struct_excessive_bools, reason = "each is a fact of its own")]
pub struct ConsumerStatus {
    /// The run has found its tables and takes deliveries.
    pub running: bool,
    /// The run is over, whatever has ended it.
    pub ended: bool,
    /// The database does not answer, or refuses to read the consumer's tables.
    pub cut_off: bool,
    /// The source is unavailable: the broker does not answer.
    pub source_unavailable: bool,
    /// The rebuild for which events are parked instead of applied. If it does not run any more, nothing goes on until it is
    /// resumed or another takes its place: see [`Replay::rebuild`](crate::replay::Replay::rebuild).
    pub blocked_by_rebuild: Option<Uuid>,
    /// Events whose handlers ran and were committed.
    pub applied: u64,
    /// Of these, events that were applied although one before them was missing or one after them had been applied: by
    /// [`OrderPolicy::Reconcile`](crate::OrderPolicy::Reconcile) and [`OrderPolicy::Ignore`](crate::OrderPolicy::Ignore).
    pub out_of_turn: u64,
    /// Deliveries of an event that was applied or parked before.
    pub duplicates: u64,
    /// Events that no handler's set knows; order goes on without them.
    pub ignored: u64,
    /// Events put aside with their whole envelope, for whatever reason.
    pub parked: u64,
    /// Events parked until a newer program of this name runs: of a newer version, or of an unknown type that is held
    /// ([`Consumer::unknown_types`](crate::Consumer::unknown_types)).
    pub newer: u64,
    /// Attempts of handlers that failed and were counted.
    pub failures: u64,
    /// Events that wait for a repair: tried often enough, or unreadable.
    pub quarantined: u64,
    /// Events at or below the mark that were never seen: a producer was restored from an older state.
    pub conflicts: u64,
    /// Tries to store an event, or what became of it, that the database refused although it takes others. The event
    /// is not acknowledged; it is tried again later, its aggregate waits, others go on. See the error in the log.
    pub refused: u64,
    /// Inbox rows that this run has deleted because of their age.
    pub cleaned: u64,
    /// Gaps that were not filled in the time given by [`Consumer::gap_alarm`](crate::Consumer::gap_alarm), and those that
    /// [`OrderPolicy::Reject`](crate::OrderPolicy::Reject) does not wait for.
    pub overdue_gaps: u64,
}

impl ConsumerStatus {
    /// What to tell a probe. A consumer is live until its run ends, and ready while it takes deliveries: not before it has found
    /// its tables, not while the database or the source does not answer, and not while a rebuild keeps events out.
    ///
    /// ```
    /// use outbox_runtime::{Consumer, prelude::*};
    ///
    /// # fn run(db: sea_orm::DatabaseConnection) {
    /// let consumer = Consumer::builder(db, "billing");
    /// let status = consumer.status(); // before `run` takes the consumer: goes into the web server's state
    /// let is_ready = move || status.borrow().health().ready;
    /// assert!(!is_ready(), "it does not run yet");
    /// # }
    /// ```
    pub fn health(&self) -> Health {
        if self.ended {
            Health::ended("the consumer's run has ended", None)
        } else if !self.running {
            Health::waiting("the consumer has not found its tables yet", None)
        } else if self.cut_off {
            Health::waiting("the database does not answer", None)
        } else if self.source_unavailable {
            Health::waiting("the source is unavailable", None)
        } else if let Some(rebuild) = self.blocked_by_rebuild {
            Health::waiting("events are parked until this rebuild is done", Some(&rebuild.to_string()))
        } else {
            Health::good()
        }
    }
}

/// Counts, and says aloud what somebody should look at.
#[derive(Clone, Debug)]
pub(super) struct Counter {
    consumer: Arc<str>,
    status: watch::Sender<ConsumerStatus>,
    /// When somebody was told last that a rebuild keeps events out.
    told: watch::Sender<Option<Instant>>,
}

impl Counter {
    pub(super) fn new(consumer: Arc<str>) -> Self {
        Self { consumer, status: watch::Sender::new(ConsumerStatus::default()), told: watch::Sender::new(None) }
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<ConsumerStatus> {
        self.status.subscribe()
    }

    pub(super) fn running(&self, running: bool) {
        self.status.send_modify(|status| status.running = running);
        tracing::info!(consumer = &*self.consumer, running, "consumer");
    }

    pub(super) fn ended(&self) {
        self.status.send_modify(|status| status.ended = true);
    }

    /// A rebuild was seen to keep events out, and nobody has seen its end.
    pub(super) fn is_kept_out(&self) -> bool {
        self.status.borrow().blocked_by_rebuild.is_some()
    }

    pub(super) fn cut_off(&self, cut_off: bool) {
        self.status.send_if_modified(|status| std::mem::replace(&mut status.cut_off, cut_off) != cut_off);
    }

    pub(super) fn source_unavailable(&self, away: bool) {
        self.status.send_if_modified(|status| std::mem::replace(&mut status.source_unavailable, away) != away);
    }

    /// Tells it once a minute: whoever looks after the consumer may have forgotten a rebuild that failed.
    pub(super) fn kept_out(&self, rebuild: Option<&str>) {
        let by = rebuild.and_then(|id| id.parse().ok());
        if self.status.borrow().blocked_by_rebuild != by {
            self.status.send_modify(|status| status.blocked_by_rebuild = by);
        }
        let Some(rebuild) = rebuild else { return };
        let is_time = self.told.send_if_modified(|told| {
            let is_time = told.is_none_or(|at| at.elapsed() >= Duration::from_mins(1));
            if is_time {
                *told = Some(Instant::now());
            }
            is_time
        });
        if is_time {
            tracing::warn!(
                consumer = &*self.consumer,
                rebuild,
                "events are parked until this rebuild is done: if it does not run any more, resume it or take its place"
            );
        }
    }

    pub(super) fn count(&self, settled: &Settled) {
        if let Settled::Applied { subject, .. } = settled
            && let Some(occurred_at) = subject.occurred_at
        {
            let lag = metrics::since(occurred_at);
            metrics::took_of(metrics::CONSUMER_LAG_SECONDS, lag, "consumer", &self.consumer);
        }
        self.count_replayed(settled);
    }

    /// How old it is says nothing of the consumer.
    pub(super) fn count_replayed(&self, settled: &Settled) {
        self.status.send_modify(|status| match settled {
            Settled::Applied { in_turn, .. } => {
                status.applied += 1;
                status.out_of_turn += u64::from(!in_turn);
            }
            Settled::Ignored { .. } => status.ignored += 1,
            Settled::Duplicate { .. } => status.duplicates += 1,
            Settled::Parked { reason, is_new, is_failure, .. } => {
                status.parked += u64::from(*is_new);
                status.newer += u64::from(*reason == ParkReason::NewerVersion);
                status.failures += u64::from(*is_failure);
                status.quarantined += u64::from(*reason == ParkReason::Quarantined);
                status.conflicts += u64::from(*reason == ParkReason::SequenceConflict);
            }
            Settled::Rejected { is_new, .. } => {
                status.parked += u64::from(*is_new);
                status.quarantined += 1;
                status.overdue_gaps += 1;
            }
            Settled::Overdue(_) => status.overdue_gaps += 1,
            Settled::Stays | Settled::Passed | Settled::Hole(_) | Settled::TakenOver => {}
        });
        self.measure(settled);
        match settled {
            Settled::Parked { reason, subject, error, .. } => self.tell(*reason, subject, error.as_deref()),
            Settled::Rejected { subject, error, .. } => self.tell(ParkReason::Quarantined, subject, error.as_deref()),
            Settled::Ignored { subject: Subject { event_id, aggregate_type, aggregate_id, sequence, .. }, .. } => {
                tracing::debug!(
                    consumer = &*self.consumer, %event_id, aggregate_type, aggregate_id, sequence,
                    "no handler knows this type of event: it is skipped"
                );
            }
            Settled::Overdue(Subject { event_id, aggregate_type, aggregate_id, sequence, .. }) => tracing::error!(
                consumer = &*self.consumer, %event_id, aggregate_type, aggregate_id, sequence,
                "the event before this one is still missing: look for it at the producer's side"
            ),
            _ => {}
        }
    }

    fn measure(&self, settled: &Settled) {
        let count = |metric| metrics::count_of(metric, "consumer", &self.consumer);
        match settled {
            Settled::Applied { .. } => count(metrics::CONSUMER_APPLIED),
            Settled::Ignored { .. } => count(metrics::CONSUMER_IGNORED),
            Settled::Duplicate { .. } => count(metrics::CONSUMER_DUPLICATES),
            Settled::Parked { reason, is_failure, .. } => {
                if *is_failure {
                    count(metrics::CONSUMER_FAILURES);
                }
                match reason {
                    ParkReason::NewerVersion => count(metrics::CONSUMER_NEWER),
                    ParkReason::Quarantined => count(metrics::CONSUMER_QUARANTINED),
                    ParkReason::SequenceConflict => count(metrics::CONSUMER_CONFLICTS),
                    ParkReason::Gap | ParkReason::Failing | ParkReason::BehindParked => {}
                }
            }
            Settled::Rejected { .. } => {
                count(metrics::CONSUMER_QUARANTINED);
                count(metrics::CONSUMER_GAPS);
            }
            Settled::Overdue(_) => count(metrics::CONSUMER_GAPS),
            Settled::Stays | Settled::Passed | Settled::Hole(_) | Settled::TakenOver => {}
        }
    }

    pub(super) fn cleaned(&self, rows: u64) {
        if rows > 0 {
            metrics::count(metrics::CLEANED_INBOX, rows);
            self.status.send_modify(|status| status.cleaned += rows);
        }
    }

    /// The database takes others, and not this.
    pub(super) fn refused(&self, matter: &Matter, error: &StoreError) {
        self.status.send_modify(|status| status.refused += 1);
        metrics::count_of(metrics::CONSUMER_REFUSED, "consumer", &self.consumer);
        let (aggregate_type, aggregate_id) = matter.aggregate();
        let cause = chain(error);
        tracing::error!(
            consumer = &*self.consumer,
            aggregate_type,
            aggregate_id,
            cause,
            "the database refuses this event: it is not acknowledged and tried again, its aggregate waits"
        );
    }

    fn tell(&self, reason: ParkReason, subject: &Subject, error: Option<&str>) {
        let consumer = &*self.consumer;
        let Subject { event_id, aggregate_type, aggregate_id, sequence, attempt, .. } = subject;
        let error = error.unwrap_or_default();
        match reason {
            ParkReason::Quarantined => tracing::error!(
                consumer, %event_id, aggregate_type, aggregate_id, sequence, attempt, error,
                "event quarantined: later events of this aggregate wait until it is repaired"
            ),
            ParkReason::SequenceConflict => tracing::error!(
                consumer, %event_id, aggregate_type, aggregate_id, sequence,
                "event has a number that was passed, but was never seen: was a producer restored from a backup?"
            ),
            ParkReason::NewerVersion => tracing::warn!(
                consumer, %event_id, aggregate_type, aggregate_id, sequence, error,
                "event parked until a newer version of this consumer is deployed"
            ),
            ParkReason::Failing => tracing::warn!(
                consumer, %event_id, aggregate_type, aggregate_id, sequence, attempt, error,
                "handler failed, it will be tried again"
            ),
            ParkReason::Gap => tracing::warn!(
                consumer, %event_id, aggregate_type, aggregate_id, sequence,
                "event parked until the one before it arrives"
            ),
            ParkReason::BehindParked => tracing::debug!(
                consumer, %event_id, aggregate_type, aggregate_id, sequence, "event parked behind a parked one"
            ),
        }
    }
}
