//! Status, metrics and log output of a consumer.

use std::{
    collections::BTreeSet,
    error::Error,
    mem,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
};

use chrono::{DateTime, TimeDelta, Utc};
use sea_orm::DatabaseConnection;
use tokio::{sync::watch, time::Instant};
use uuid::Uuid;

use super::types::{AttemptInfo, Continuity, Outcome};
use crate::{
    backoff::RetryPolicy,
    db::{StoreError, is_blocked_by_handler, logged_error},
    event::{FOREIGN_PRODUCER, StoredError},
    store::inbox::{
        ParkReason, effects::EffectState, instances::ConsumerState, record::ConsumerProgress, registry::Entry,
    },
    telemetry::{Health, chain, metrics},
    transport::Lag,
};

const MAX_PRODUCERS: usize = 10_000;
const MAX_ERROR_CHARS: usize = 1_000;

/// Why an instance is [not ready](ConsumerState::NotReady).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Obstacle {
    /// It has not passed its startup checks.
    Starting,
    /// Parked events cannot be queried, or an operation is being retried because the database is unreachable,
    /// read-only or full. An idle consumer detects the last two once its heartbeats have failed for 30 seconds. If it
    /// runs alone on the database transport, it can take ten more minutes to detect a full database.
    DatabaseUnavailable,
    /// A handler has blocked its thread for longer than its timeout, the statement of a timed-out handler is still
    /// running, or slow handlers leave this consumer no connection.
    BlockedByHandler,
    /// The source cannot reach its broker.
    SourceUnavailable,
    /// The source has not [connected](crate::transport::Source::connect) yet.
    Connecting,
}

impl Obstacle {
    fn reason(self) -> &'static str {
        match self {
            Self::Starting => "the consumer has not completed startup",
            Self::DatabaseUnavailable => "the database is unreachable, read-only or full",
            Self::BlockedByHandler => "a handler or its statement is blocking a database connection or a thread",
            Self::SourceUnavailable => "the source is unavailable",
            Self::Connecting => "the source has not connected yet",
        }
    }
}

/// The [state](Self::state) and counters of one instance. See [`Consumer::status`](crate::Consumer::status).
///
/// Counters start at zero and never decrease. Use the [`admin`](crate::admin) API to list the events that are
/// currently parked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[allow(clippy::struct_excessive_bools, reason = "separate tasks set the flags from which the state is derived")]
pub struct ConsumerStatus {
    /// The instance has passed its startup checks and has not ended.
    pub(crate) running: bool,
    /// The instance has stopped, failed or been cancelled.
    pub(crate) ended: bool,
    pub(crate) database_unavailable: bool,
    /// Stays `true` during later outages.
    pub(crate) source_connected: bool,
    pub(crate) blocked_by_handler: bool,
    pub(crate) source_unavailable: bool,
    pub(crate) paused: bool,
    pub(crate) stalled: bool,
    /// The record has a reason to wait.
    pub(crate) waiting: bool,
    /// The state that the latest turn has reported.
    pub(crate) role: Option<ConsumerState>,
    /// A consumer has finished its catch-up. A projection has applied every event that was committed before this
    /// instance started, and has not stopped. For its current lag, call
    /// [`Projection::is_caught_up`](crate::Projection::is_caught_up).
    ///
    /// A consumer's subscription can still have a backlog, so applications use
    /// [`wait_until_caught_up`](crate::admin::wait_until_caught_up) instead.
    #[doc(hidden)]
    pub caught_up: bool,
    /// The parked event at which the projection has [halted](ConsumerState::Halted).
    pub halted_at: Option<Uuid>,
    /// The latest measurement of [`Lag::events`], which covers all instances. `None` if the source does not know it.
    pub lag: Option<u64>,
    /// Events that were handled and committed.
    pub applied: u64,
    /// Applied events that were not next in sequence, as in an
    /// [unordered](crate::consumer::ConsumerBuilder::unordered) consumer.
    pub out_of_order: u64,
    /// Aggregates whose first events were skipped because of
    /// [`ConsumerBuilder::join_mid_stream`](crate::consumer::ConsumerBuilder::join_mid_stream).
    pub joined_mid_stream: u64,
    /// Deliveries that were dropped because they precede the start or a join, or repeat an event whose inbox row
    /// may have expired.
    pub before_start: u64,
    /// Deliveries of events that were already processed or parked.
    pub duplicates: u64,
    /// Events that were skipped because no handler accepts their type or version, or because a saga does not need them.
    pub unhandled: u64,
    /// Occurrences with [`Missed::Last`](crate::Missed::Last) that were passed, because their schedule had a newer one.
    pub superseded: u64,
    /// Events for which [`on_give_up`](crate::consumer::ConsumerBuilder::on_give_up) has run in place of a quarantine.
    pub given_up: u64,
    /// Events that were parked, for any reason.
    pub parked: u64,
    /// Events that were parked for their newer schema version or unknown type.
    pub parked_for_upgrade: u64,
    /// Failed attempts that counted towards an event's retry limit.
    pub failures: u64,
    /// Events that were quarantined and need a repair.
    pub quarantined: u64,
    /// Unknown events whose sequence was already taken, typically after a producer was restored from a backup.
    pub conflicts: u64,
    /// Writes for an event that the database rejected although it was available. The consumer logs each error and
    /// retries without acknowledging the event. Only that event's aggregate is blocked.
    pub write_errors: u64,
    /// Expired inbox rows that this instance deleted.
    pub cleaned: u64,
}

impl ConsumerStatus {
    pub(crate) fn processed(&self) -> u64 {
        self.applied + self.unhandled + self.superseded + self.given_up + self.duplicates + self.before_start
    }

    pub(crate) fn is_standby(&self) -> bool {
        self.role == Some(ConsumerState::Standby)
    }

    /// Returns the state of the instance, which its heartbeat also reports to the command line and the dashboard.
    pub fn state(&self) -> ConsumerState {
        match self.role {
            _ if self.ended => ConsumerState::Stopped,
            _ if self.obstacle().is_some() => ConsumerState::NotReady,
            _ if self.paused => ConsumerState::Paused,
            _ if self.waiting => ConsumerState::Waiting,
            _ if self.halted_at.is_some() => ConsumerState::Halted,
            Some(ConsumerState::Running) if self.stalled => ConsumerState::Stalled,
            // A turn that waits without a reason has lost a race for the record, and the next one decides.
            None | Some(ConsumerState::Waiting) => ConsumerState::CatchingUp,
            Some(role) => role,
        }
    }

    /// Returns why the [state](Self::state) is `NotReady`, and `None` in any other state. Of several obstacles, returns
    /// the first that [`Obstacle`] lists.
    pub fn obstacle(&self) -> Option<Obstacle> {
        if self.ended {
            None
        } else if !self.running {
            Some(Obstacle::Starting)
        } else if self.database_unavailable {
            Some(Obstacle::DatabaseUnavailable)
        } else if self.blocked_by_handler {
            Some(Obstacle::BlockedByHandler)
        } else if self.source_unavailable && !(self.paused && self.source_connected) {
            // A paused instance does not read, so it would not notice a recovery.
            Some(Obstacle::SourceUnavailable)
        } else {
            (!self.source_connected && !self.is_standby()).then_some(Obstacle::Connecting)
        }
    }

    /// Returns the result for liveness and readiness probes.
    ///
    /// A consumer is live until it ends. It is ready while it is running, its database and source are available and no
    /// handler blocks it. It remains ready while it needs a start, catches up, is paused or rebuilt, or has halted.
    pub fn health(&self) -> Health {
        match self.obstacle() {
            Some(obstacle) => Health::not_ready(obstacle.reason(), None),
            None if self.ended => Health::terminated("the consumer has stopped", None),
            None => Health::healthy(),
        }
    }
}

/// The latest problems of an instance, for its heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Incidents {
    pub(crate) error: Option<(Instant, String)>,
    /// When the broker began to show dropped messages.
    pub(crate) loss: Option<Instant>,
    shows_loss: bool,
    /// Why this version cannot rebuild its projection.
    pub(crate) refusal: Option<String>,
}

/// The progress and problems that this instance has recorded.
#[derive(Debug, Default)]
struct Observed {
    /// The first reading of the database clock.
    started_at: Option<DateTime<Utc>>,
    /// Whether [`Incidents::refusal`] comes from an attempt to reset the projection.
    is_refused: bool,
    /// Whether a parked event blocks the later ones of its aggregate.
    is_ordered: bool,
    /// Like `drained_at`, but inferred from an estimated lag. This instance has processed that many events, and was
    /// then idle.
    idle_at: Option<DateTime<Utc>>,
    /// The value of [`Incidents::loss`] that the projection's record reflects.
    stored_loss: Option<Instant>,
    /// A reading of the database clock, and an instant after its reply.
    clock: Option<(DateTime<Utc>, Instant)>,
    drained_at: Option<DateTime<Utc>>,
    producers: BTreeSet<String>,
    /// The problem that was logged last.
    problem: Option<String>,
    incidents: Incidents,
}

/// Publishes a consumer's status and emits the corresponding metrics and log events.
#[derive(Clone, Debug, Default)]
pub(crate) struct StatusReporter {
    consumer: Arc<str>,
    /// The `database` label of metrics, which is queried at startup.
    database: Arc<OnceLock<Arc<str>>>,
    status: watch::Sender<ConsumerStatus>,
    /// The number of [`OutageGuard`]s. Changed only under the lock of `status`, so that it agrees with the flag.
    outages: Arc<AtomicUsize>,
    /// Like `outages`, for `blocked_by_handler`.
    stalls: Arc<AtomicUsize>,
    observed: Arc<Mutex<Observed>>,
}

impl StatusReporter {
    pub(crate) fn new(consumer: Arc<str>) -> Self {
        Self { consumer, ..Self::default() }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<ConsumerStatus> {
        self.status.subscribe()
    }

    pub(crate) fn consumer(&self) -> &str {
        &self.consumer
    }

    pub(crate) fn set_database(&self, label: Arc<str>) {
        self.database.get_or_init(|| label);
    }

    pub(crate) fn database(&self) -> Arc<str> {
        self.database.get().map_or_else(|| Arc::from(""), Arc::clone)
    }

    pub(crate) fn current(&self) -> ConsumerStatus {
        *self.status.borrow()
    }

    pub(crate) fn incidents(&self) -> Incidents {
        self.observed().incidents.clone()
    }

    /// Keeps an error for the heartbeat. Do not pass one that may quote an event, because no repair would remove it.
    pub(crate) fn record_error(&self, error: &str) {
        let text: String = error.chars().filter(|c| *c != '\0').take(MAX_ERROR_CHARS).collect();
        self.observed().incidents.error = Some((Instant::now(), text));
    }

    /// Records an error that the caller will retry. Also logs it, unless a handler that blocks `db` is the cause.
    pub(crate) fn record_retry(&self, db: &DatabaseConnection, error: &dyn Error, message: &str) {
        let error = chain(error);
        if !is_blocked_by_handler(db) {
            tracing::warn!(consumer = &*self.consumer, error, "{message}");
        }
        self.record_error(&error);
    }

    pub(crate) fn set_lag(&self, lag: Option<&Lag>) {
        let events = lag.map(|lag| lag.events);
        self.status.send_if_modified(|status| mem::replace(&mut status.lag, events) != events);
        let Some(&Lag { has_lost_messages, .. }) = lag else { return };
        let showed_loss = mem::replace(&mut self.observed().incidents.shows_loss, has_lost_messages);
        if has_lost_messages && !showed_loss {
            self.observed().incidents.loss = Some(Instant::now());
            tracing::warn!(
                consumer = &*self.consumer,
                "the broker has dropped messages that this consumer had not read; find them with \
                 `outbox verify --consumer NAME`"
            );
        }
    }

    /// Reports the consumer as running until the guard is dropped.
    pub(crate) fn running_guard(&self) -> RunningGuard<'_> {
        self.set_running(true);
        RunningGuard(self)
    }

    fn set_running(&self, running: bool) {
        self.status.send_modify(|status| status.running = running);
        tracing::info!(consumer = &*self.consumer, running, "consumer state changed");
    }

    /// Reports the consumer as ended when the guard is dropped.
    pub(crate) fn end_guard(&self) -> EndGuard {
        EndGuard(self.status.clone())
    }

    /// Reports the database as unavailable until all such guards are dropped.
    ///
    /// Each failing operation holds its own guard, because a successful read does not show that writes work again.
    pub(crate) fn outage_guard(&self) -> OutageGuard<'_> {
        self.flag_guard(&self.outages, |status, value| status.database_unavailable = value)
    }

    /// Reports the consumer as blocked by a handler until all such guards are dropped.
    pub(crate) fn stall_guard(&self) -> OutageGuard<'_> {
        self.flag_guard(&self.stalls, |status, value| status.blocked_by_handler = value)
    }

    fn flag_guard<'a>(&'a self, count: &'a AtomicUsize, set_flag: fn(&mut ConsumerStatus, bool)) -> OutageGuard<'a> {
        self.status.send_if_modified(|status| {
            set_flag(status, true);
            count.fetch_add(1, Ordering::Relaxed) == 0
        });
        OutageGuard { status: &self.status, count, set_flag }
    }

    pub(crate) fn set_source_connected(&self) {
        self.status.send_modify(|status| (status.source_connected, status.source_unavailable) = (true, false));
    }

    pub(crate) fn set_source_unavailable(&self, unavailable: bool) {
        self.status.send_if_modified(|status| mem::replace(&mut status.source_unavailable, unavailable) != unavailable);
    }

    pub(crate) fn set_stalled(&self, stalled: bool) {
        self.status.send_if_modified(|status| mem::replace(&mut status.stalled, stalled) != stalled);
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.status.borrow().paused
    }

    pub(crate) fn set_paused(&self, paused: bool) {
        if self.status.send_if_modified(|status| mem::replace(&mut status.paused, paused) != paused) {
            tracing::info!(consumer = &*self.consumer, paused, "consumer was paused or resumed");
        }
    }

    fn observed(&self) -> MutexGuard<'_, Observed> {
        self.observed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn unstored_loss(&self) -> Option<Instant> {
        let observed = self.observed();
        observed.incidents.loss.filter(|loss| Some(*loss) != observed.stored_loss)
    }

    pub(crate) fn set_stored_loss(&self, loss: Instant) {
        self.observed().stored_loss = Some(loss);
    }

    pub(crate) fn idle_at(&self) -> Option<DateTime<Utc>> {
        self.observed().idle_at
    }

    pub(crate) fn set_idle_at(&self, time: Option<DateTime<Utc>>) {
        if !self.current().source_unavailable {
            self.observed().idle_at = time;
        }
    }

    pub(crate) fn set_halted_at(&self, event_id: Option<Uuid>) {
        let is_changed = self.status.send_if_modified(|status| {
            status.caught_up &= event_id.is_none();
            mem::replace(&mut status.halted_at, event_id) != event_id
        });
        let consumer = &*self.consumer;
        match event_id {
            Some(event_id) if is_changed => {
                tracing::warn!(consumer, %event_id, "projection has halted until this event succeeds or is repaired");
            }
            None if is_changed => tracing::info!(consumer, "projection continues"),
            _ => {}
        }
    }

    /// Returns a lower bound of the database clock, without a query.
    pub(crate) fn clock(&self) -> DateTime<Utc> {
        self.observed().clock.map_or(DateTime::UNIX_EPOCH, |(time, read_at)| time + read_at.elapsed())
    }

    /// Returns the first reading of the database clock.
    pub(crate) fn started_at(&self) -> DateTime<Utc> {
        self.observed().started_at.unwrap_or_default()
    }

    pub(crate) fn set_clock(&self, time: DateTime<Utc>) {
        self.observed().started_at.get_or_insert(time);
        // SQLite rounds its clock down, and an estimate must not exceed a later reading.
        self.observed().clock = Some((time - TimeDelta::milliseconds(1), Instant::now()));
    }

    pub(crate) fn drained_at(&self) -> Option<DateTime<Utc>> {
        self.observed().drained_at
    }

    pub(crate) fn set_drained_at(&self, time: Option<DateTime<Utc>>) {
        self.observed().drained_at = time;
    }

    /// Returns the producers of the events that were applied or follow a gap.
    pub(crate) fn producers(&self) -> BTreeSet<String> {
        self.observed().producers.clone()
    }

    pub(crate) fn set_ordered(&self, is_ordered: bool) {
        self.observed().is_ordered = is_ordered;
    }

    pub(crate) fn set_refusal(&self, refusal: Option<String>) {
        let mut observed = self.observed();
        (observed.is_refused, observed.incidents.refusal) = (refusal.is_some(), refusal);
    }

    /// Like [`set_refusal`](Self::set_refusal), for a version that may not reset yet, and therefore remains a standby.
    pub(crate) fn set_foreseen_refusal(&self, refusal: Option<String>) {
        let mut observed = self.observed();
        (observed.is_refused, observed.incidents.refusal) = (false, refusal);
    }

    /// Reports that another version owns the tables, so that the stored progress is not that of this instance.
    pub(crate) fn set_other_version(&self, problem: &str) {
        let is_refused = self.observed().is_refused;
        self.status.send_if_modified(|status| {
            let before = *status;
            *status = ConsumerStatus {
                role: Some(ConsumerState::Standby),
                waiting: is_refused,
                caught_up: false,
                halted_at: None,
                lag: None,
                ..before
            };
            *status != before
        });
        if self.observed().problem.replace(problem.to_owned()).as_deref() != Some(problem) {
            tracing::warn!(consumer = &*self.consumer, "{problem}");
        }
    }

    /// Reports what this instance does, and the progress of the consumer.
    pub(crate) fn set_state(&self, state: ConsumerState, entry: &Entry) {
        let consumer = &*self.consumer;
        let progress = entry.progress();
        let record = &entry.record;
        self.set_clock(entry.now);
        let caught_up = if record.is_read_model() {
            self.observed().started_at.is_some_and(|time| entry.has_applied_until(time))
        } else {
            matches!(progress, ConsumerProgress::Live { .. })
        };
        let waiting = record.wait_reason(state == ConsumerState::Waiting);

        let is_changed = self.status.send_if_modified(|status| {
            let before = *status;
            status.role = Some(state);
            status.waiting = waiting.is_some();
            status.caught_up = caught_up && status.halted_at.is_none();
            status.lag = status.lag.filter(|_| state == ConsumerState::Running);
            *status != before
        });
        let problem = waiting
            .or_else(|| record.projection.rebuild_reasons().first().map(ToString::to_string))
            .or_else(|| record.projection.missing_log().map(ToString::to_string));
        if mem::replace(&mut self.observed().problem, problem.clone()) != problem && problem.is_some() {
            tracing::warn!(consumer, "{progress}");
        } else if is_changed && self.current().halted_at.is_none() {
            tracing::info!(consumer, %state, "{progress}");
        }
    }

    pub(crate) fn record(&self, outcome: &Outcome) {
        if let Outcome::Applied { info, .. } = outcome
            && let Some(event) = info.event()
            && self.status.borrow().role != Some(ConsumerState::CatchingUp)
        {
            let lag = metrics::elapsed_since(event.context.occurred_at);
            metrics::record(&self.database(), metrics::CONSUMER_LAG_SECONDS, &[("consumer", self.consumer())], lag);
        }
        if let Outcome::Applied { info, .. } | Outcome::Parked { info, reason: ParkReason::Gap, .. } = outcome {
            let producers = &mut self.observed().producers;
            if producers.len() < MAX_PRODUCERS && !producers.contains(&info.producer_id) {
                producers.insert(info.producer_id.clone());
            }
        }
        self.status.send_modify(|status| self.count(status, outcome));
        self.log(outcome);
    }

    /// Increments the counters of an outcome in `status` and in the metrics.
    fn count(&self, status: &mut ConsumerStatus, outcome: &Outcome) {
        let count = |counter: &mut u64, metric| {
            *counter += 1;
            metrics::count(&self.database(), metric, &[("consumer", self.consumer())], 1);
        };
        if let Outcome::Applied { continuity, .. }
        | Outcome::Unhandled { continuity, .. }
        | Outcome::Superseded { continuity, .. }
        | Outcome::GivenUp { continuity, .. } = outcome
            && *continuity == Continuity::Joined
        {
            count(&mut status.joined_mid_stream, metrics::CONSUMER_JOINED);
        }
        match outcome {
            Outcome::Applied { continuity, .. } => {
                count(&mut status.applied, metrics::CONSUMER_APPLIED);
                status.out_of_order += u64::from(*continuity == Continuity::OutOfOrder);
            }
            Outcome::Unhandled { .. } => count(&mut status.unhandled, metrics::CONSUMER_UNHANDLED),
            Outcome::Superseded { .. } => count(&mut status.superseded, metrics::CONSUMER_SUPERSEDED),
            Outcome::GivenUp { .. } => {
                count(&mut status.failures, metrics::CONSUMER_FAILURES);
                count(&mut status.given_up, metrics::CONSUMER_GIVEN_UP);
            }
            Outcome::BeforeStart(_) => count(&mut status.before_start, metrics::CONSUMER_BEFORE_START),
            Outcome::Duplicate { .. } => count(&mut status.duplicates, metrics::CONSUMER_DUPLICATES),
            Outcome::Parked { reason, is_new, is_failure, .. } => {
                status.parked += u64::from(*is_new);
                if *is_failure {
                    count(&mut status.failures, metrics::CONSUMER_FAILURES);
                }
                match reason {
                    ParkReason::NewerVersion => count(&mut status.parked_for_upgrade, metrics::CONSUMER_NEWER_VERSION),
                    ParkReason::Quarantined => count(&mut status.quarantined, metrics::CONSUMER_QUARANTINED),
                    ParkReason::SequenceConflict => count(&mut status.conflicts, metrics::CONSUMER_CONFLICTS),
                    ParkReason::Gap | ParkReason::Failing | ParkReason::Unavailable | ParkReason::BehindParked => {}
                }
            }
            Outcome::Unchanged => {}
        }
    }

    fn log(&self, outcome: &Outcome) {
        match outcome {
            Outcome::Parked { reason, info, error, .. } => self.log_parked(*reason, info, error.as_ref()),
            Outcome::Unhandled {
                info: AttemptInfo { event_id, aggregate_type, aggregate_id, sequence, .. }, ..
            } => {
                tracing::debug!(
                    consumer = &*self.consumer, %event_id, aggregate_type, aggregate_id, sequence,
                    "no handler for event type or version; skipping event"
                );
            }
            Outcome::Superseded {
                info: AttemptInfo { event_id, aggregate_type, aggregate_id, sequence, .. }, ..
            } => {
                tracing::info!(
                    consumer = &*self.consumer, %event_id, aggregate_type, aggregate_id, sequence,
                    "a newer occurrence has superseded this one"
                );
            }
            Outcome::GivenUp { info, error, .. } => {
                let AttemptInfo { event_id, aggregate_type, aggregate_id, sequence, attempt, .. } = info;
                let error = error.redacted(Some(info.attempted_type()));
                tracing::warn!(
                    consumer = &*self.consumer, %event_id, aggregate_type, aggregate_id, sequence, attempt, error,
                    "event given up; later events continue"
                );
            }
            Outcome::BeforeStart(AttemptInfo { event_id, aggregate_type, aggregate_id, sequence, .. }) => {
                tracing::debug!(
                    consumer = &*self.consumer, %event_id, aggregate_type, aggregate_id, sequence,
                    "the consumer started after this event, or has passed it; dropping event"
                );
            }
            _ => {}
        }
    }

    pub(crate) fn record_effect(&self, state: EffectState) {
        let labels = [("consumer", self.consumer()), ("state", state.into_str())];
        metrics::count(&self.database(), metrics::CONSUMER_EFFECTS, &labels, 1);
    }

    pub(crate) fn record_handler(&self, event_type: &'static str, started_at: Instant) {
        let labels = [("consumer", self.consumer()), ("event_type", event_type)];
        metrics::record(&self.database(), metrics::HANDLER_DURATION_SECONDS, &labels, started_at.elapsed());
    }

    pub(crate) fn record_cleanup(&self, rows: u64) {
        if rows > 0 {
            metrics::count(&self.database(), metrics::CLEANED_INBOX, &[], rows);
            self.status.send_modify(|status| status.cleaned += rows);
        }
    }

    pub(crate) fn record_write_error(&self, ordering_key: &str, error: &StoreError) {
        self.status.send_modify(|status| status.write_errors += 1);
        self.record_error("the database rejected a write for an event; the log has the details");
        metrics::count(&self.database(), metrics::CONSUMER_WRITE_ERRORS, &[("consumer", self.consumer())], 1);
        let error = logged_error(error);
        tracing::error!(
            consumer = &*self.consumer,
            ordering_key,
            error,
            "database rejected a write for an event; parking the event and retrying"
        );
    }

    fn log_parked(&self, reason: ParkReason, info: &AttemptInfo, error: Option<&StoredError>) {
        let consumer = &*self.consumer;
        let AttemptInfo { event_id, producer_id, aggregate_type, aggregate_id, sequence, attempt, .. } = info;
        let error = error.map(|error| error.redacted(Some(info.attempted_type()))).unwrap_or_default();
        if !matches!(reason, ParkReason::Gap | ParkReason::BehindParked) {
            self.record_error(&format!("event {event_id} was parked with reason `{}`", reason.into_str()));
        }
        let is_ordered = self.observed().is_ordered;
        match reason {
            ParkReason::Quarantined if producer_id == FOREIGN_PRODUCER => tracing::error!(
                consumer, %event_id, aggregate_type, aggregate_id, attempt, error,
                "foreign event quarantined; other events are not affected"
            ),
            ParkReason::Quarantined if !is_ordered => tracing::error!(
                consumer, %event_id, aggregate_type, aggregate_id, sequence, attempt, error,
                "event quarantined; other events are not affected"
            ),
            ParkReason::Quarantined => tracing::error!(
                consumer, %event_id, aggregate_type, aggregate_id, sequence, attempt, error,
                "event quarantined; later events of its aggregate are parked until it is repaired"
            ),
            ParkReason::SequenceConflict => tracing::error!(
                consumer, %event_id, producer_id, aggregate_type, aggregate_id, sequence,
                "unknown event reuses a processed sequence; check whether the producer was restored from a backup"
            ),
            ParkReason::NewerVersion => tracing::warn!(
                consumer, %event_id, aggregate_type, aggregate_id, sequence, error,
                "event parked until a newer version of this consumer is deployed"
            ),
            // The quarantine is hours away, so an alert on errors must not wait for it.
            ParkReason::Failing if *attempt >= RetryPolicy::SHORT_ATTEMPTS => tracing::error!(
                consumer, %event_id, aggregate_type, aggregate_id, sequence, attempt, error,
                "handler keeps failing; event parked for retry"
            ),
            ParkReason::Failing => tracing::warn!(
                consumer, %event_id, aggregate_type, aggregate_id, sequence, attempt, error,
                "handler failed; event parked for retry"
            ),
            ParkReason::Unavailable => tracing::warn!(
                consumer, %event_id, aggregate_type, aggregate_id, sequence, error,
                "a dependency is unavailable; event parked for retry"
            ),
            ParkReason::Gap => tracing::warn!(
                consumer, %event_id, producer_id, aggregate_type, aggregate_id, sequence, error,
                "sequence gap detected; event parked until its predecessor arrives; if it does not, replay the earlier \
                 events or run `outbox verify --consumer NAME --repair --reason TEXT`; set \
                 `ConsumerBuilder::join_mid_stream` only if this consumer needs no events that predate it"
            ),
            ParkReason::BehindParked => tracing::debug!(
                consumer, %event_id, aggregate_type, aggregate_id, sequence,
                "event parked behind an earlier parked event"
            ),
        }
    }
}

#[must_use]
pub(crate) struct RunningGuard<'a>(&'a StatusReporter);

impl Drop for RunningGuard<'_> {
    fn drop(&mut self) {
        self.0.set_running(false);
    }
}

#[must_use]
pub(crate) struct EndGuard(watch::Sender<ConsumerStatus>);

impl Drop for EndGuard {
    fn drop(&mut self) {
        self.0.send_modify(|status| status.ended = true);
    }
}

#[must_use]
pub(crate) struct OutageGuard<'a> {
    status: &'a watch::Sender<ConsumerStatus>,
    count: &'a AtomicUsize,
    set_flag: fn(&mut ConsumerStatus, bool),
}

impl Drop for OutageGuard<'_> {
    fn drop(&mut self) {
        self.status.send_if_modified(|status| {
            let is_last = self.count.fetch_sub(1, Ordering::Relaxed) == 1;
            (self.set_flag)(status, !is_last);
            is_last
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_shows_the_most_urgent_condition() {
        let mut status = ConsumerStatus::default();
        let mut check = |change: fn(&mut ConsumerStatus), expected| {
            change(&mut status);
            assert_eq!(status.state(), expected);
            assert_eq!(status.obstacle().is_some(), expected == ConsumerState::NotReady);
            assert_eq!(status.health().ready, !matches!(expected, ConsumerState::NotReady | ConsumerState::Stopped));
        };
        check(|status| status.running = true, ConsumerState::NotReady);
        check(|status| status.source_connected = true, ConsumerState::CatchingUp);
        check(|status| status.role = Some(ConsumerState::Running), ConsumerState::Running);
        check(|status| status.stalled = true, ConsumerState::Stalled);
        check(|status| status.role = Some(ConsumerState::Standby), ConsumerState::Standby);
        check(|status| status.halted_at = Some(Uuid::nil()), ConsumerState::Halted);
        check(|status| status.waiting = true, ConsumerState::Waiting);
        check(|status| status.source_unavailable = true, ConsumerState::NotReady);
        check(|status| status.paused = true, ConsumerState::Paused);
        check(|status| status.database_unavailable = true, ConsumerState::NotReady);
        check(|status| status.ended = true, ConsumerState::Stopped);
    }

    #[test]
    fn database_is_unavailable_until_every_operation_recovers() {
        let reporter = StatusReporter::new("billing".into());
        let status = reporter.subscribe();
        let _running = reporter.running_guard();
        reporter.set_source_connected();
        let read = reporter.outage_guard();
        let write = reporter.outage_guard();
        drop(read);
        assert!(!status.borrow().health().ready);
        drop(write);
        assert!(status.borrow().health().ready);
    }
}
