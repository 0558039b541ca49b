//! Runs sagas: applies their events in the consumer's transaction, and their deadlines in separate ones.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::OnceLock,
    time::Duration,
};

use chrono::{DateTime, SubsecRound as _, TimeDelta, Utc};
use futures_util::future::BoxFuture;
use sea_orm::{DatabaseConnection, DbErr};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{
    config::{Config, OlderVersions},
    error::permanent,
    status::{ConsumerStatus, StatusReporter},
    types::{Failure, Handling},
};
use crate::{
    db::{self, PoolShare, StoreError, Tx, default_options},
    event::{CAUSATION_HEADER, COMPATIBLE_VERSION_HEADER, DecodeError, Envelope, Headers, LocalUpcasters},
    notify::signal,
    saga::{Machine, Message, Reply, Saga, StartPoint, Transition, TransitionError, Trigger},
    store::{
        inbox::sagas::{SagaInstance, Sagas},
        outbox::append::{NewEvent, append},
    },
    telemetry::{chain, metrics, propagation, quiet},
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of deadlines, and of deletions, per query.
const BATCH: u16 = 256;
/// After a start or an outage, deadlines wait until the consumer has been idle for this long, so that replies which
/// are queued in the broker do not count as timeouts.
const QUIET_PERIOD: Duration = Duration::from_secs(2);
/// The limit of that wait, for a consumer that is never idle.
const MAX_CATCH_UP: Duration = Duration::from_secs(30);

const TRACE_HEADERS: [&str; 2] = ["traceparent", "tracestate"];

/// One saga within one consumer instance.
#[derive(Debug)]
pub(super) struct SagaRunner {
    saga: Saga,
    store: Sagas,
    upcasters: LocalUpcasters,
    older_versions: OlderVersions,
    upgrade_retry_interval: Duration,
    /// Set by [`initialize`](Self::initialize).
    start_point: OnceLock<DateTime<Utc>>,
}

/// Why an event caused no transition. The value is the label of a metric.
type Ignored = &'static str;

impl SagaRunner {
    pub(super) fn new(db: &DatabaseConnection, saga: Saga, config: &Config) -> Result<Self, StoreError> {
        Ok(Self {
            store: Sagas::new(db, saga.name())?,
            saga,
            upcasters: config.upcasters.clone(),
            older_versions: config.older_versions,
            upgrade_retry_interval: config.upgrade_retry_interval,
            start_point: OnceLock::new(),
        })
    }

    /// Loads or stores the start point.
    pub(super) async fn initialize(&self, db: &DatabaseConnection) -> Result<(), StoreError> {
        let proposed = match self.saga.start_point() {
            StartPoint::FirstRun => None,
            StartPoint::At(time) => Some(time.trunc_subsecs(6).max(DateTime::UNIX_EPOCH)),
            StartPoint::Beginning => Some(DateTime::UNIX_EPOCH),
        };
        let stored = self.store.ensure_start_point(db, proposed).await?;
        if proposed.is_some_and(|proposed| proposed != stored) {
            tracing::warn!(saga = self.saga.name(), %stored, "saga already has another start point; keeping it");
        }
        let _ = self.start_point.set(stored);
        Ok(())
    }

    pub(super) fn is_triggered_by(&self, event: &Envelope) -> bool {
        self.saga.trigger(event).is_some()
    }

    /// Applies a start event or a reply in the transaction that records it as processed.
    pub(super) fn handle<'a>(&'a self, event: &'a Envelope, tx: &'a Tx) -> BoxFuture<'a, Result<Handling, Failure>> {
        Box::pin(async move {
            let result = match self.saga.trigger(event) {
                None => return Ok(Handling::UnknownType),
                Some(Trigger::Start(_)) if self.start_point.get().is_none_or(|at| event.context.occurred_at < *at) => {
                    Ok(Some("before_start_point"))
                }
                Some(Trigger::Start(start)) => match self.compute("", |machine| machine.start(start, event)) {
                    Ok((key, transition)) => self.start(tx, &key, transition, event).await,
                    Err(failure) => Err(failure),
                },
                Some(Trigger::Reply(reply)) => self.reply(tx, reply, event).await,
            };
            match result {
                Ok(None) => Ok(Handling::Accepted),
                Ok(Some(reason)) => {
                    let (saga, event_id) = (self.saga.name(), event.context.event_id);
                    tracing::debug!(saga, %event_id, reason, "event caused no saga transition");
                    metrics::count_saga_ignored(saga, reason);
                    Ok(Handling::Skipped)
                }
                Err(Failure::Decode(DecodeError::OlderVersion { .. }))
                    if self.older_versions == OlderVersions::Skip =>
                {
                    Ok(Handling::Skipped)
                }
                Err(failure) => Err(failure),
            }
        })
    }

    async fn start(
        &self,
        tx: &Tx,
        key: &str,
        transition: Transition,
        event: &Envelope,
    ) -> Result<Option<Ignored>, Failure> {
        let headers = propagation::headers().headers().clone();
        let Transition { progress, message, timeout } = transition;
        if !self.store.insert(tx, key, &progress, &headers, timeout).await.map_err(failed)? {
            return Ok(Some("already_started"));
        }
        let retention = self.saga.retention().and_then(|retention| TimeDelta::from_std(retention).ok());
        if retention.is_some_and(|retention| Utc::now() - event.context.occurred_at > retention) {
            let saga = self.saga.name();
            return Err(Failure::from_handler(permanent(format!(
                "start event is older than the retention of saga `{saga}`, which may already have run; skip the \
                 event, and emit a new one if the saga has not run"
            ))));
        }
        self.send(tx, key, message, headers).await.map_err(failed)?;
        Ok(None)
    }

    async fn reply(&self, tx: &Tx, reply: &Reply, event: &Envelope) -> Result<Option<Ignored>, Failure> {
        // Parking a reply without an instance would block its aggregate forever.
        let Some(key) = self.compute("", |_| reply.key(event))? else { return Ok(Some("unknown_key")) };
        let Some(SagaInstance { progress, headers, .. }) = self.store.lock(tx, &key).await.map_err(failed)? else {
            return Ok(Some("unknown_key"));
        };
        let Some(transition) = self.compute(&key, |machine| machine.reply(progress, reply, event))? else {
            return Ok(Some("late_reply"));
        };
        let current = propagation::headers();
        self.commit(tx, &key, transition, &continue_headers(headers, current.headers())).await.map_err(failed)?;
        Ok(None)
    }

    /// Keeps an instance from timing out while its reply is parked for an upgrade. A newer replica would otherwise
    /// handle the deadline before the reply is due again.
    pub(super) async fn on_parked(&self, tx: &Tx, failure: &Failure) -> Result<(), DbErr> {
        match failure {
            Failure::NeedsUpgrade { saga, key, .. } if *saga == self.saga.name() => {
                let delay = self.upgrade_retry_interval.saturating_add(MAX_CATCH_UP);
                self.store.extend_deadline(tx, key, delay).await
            }
            _ => Ok(()),
        }
    }

    /// Runs application closures with the consumer's upcasters, and converts errors and panics. `key` is empty if no
    /// instance has been read.
    fn compute<T>(
        &self,
        key: &str,
        step: impl FnOnce(Machine<'_>) -> Result<T, TransitionError>,
    ) -> Result<T, Failure> {
        let machine = Machine::new(&self.saga, Utc::now());
        match catch_unwind(AssertUnwindSafe(|| self.upcasters.scope(|| step(machine)))) {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(TransitionError::Event(error))) => Err(Failure::Decode(error)),
            Ok(Err(error)) if error.needs_upgrade() => {
                Err(Failure::NeedsUpgrade { saga: self.saga.name(), key: key.to_owned(), reason: chain(&error) })
            }
            Ok(Err(error)) => Err(Failure::from_handler(permanent(error))),
            Err(panic) => Err(Failure::from_panic(&*panic)),
        }
    }

    async fn commit(&self, tx: &Tx, key: &str, transition: Transition, headers: &Headers) -> Result<(), DbErr> {
        let Transition { progress, message, timeout } = transition;
        self.store.update(tx, key, &progress, headers, timeout).await?;
        if let Some(reason) = progress.stuck_reason() {
            tracing::error!(saga = self.saga.name(), key, reason, "saga is stuck; inspect it with `outbox saga show`");
        }
        self.send(tx, key, message, headers.clone()).await
    }

    /// Appends a message to the instance's sequence, which keeps a compensation behind its command (INV-5).
    async fn send(&self, tx: &Tx, key: &str, message: Option<Message>, mut headers: Headers) -> Result<(), DbErr> {
        let Some(Message { event_type, version, compatible_version, payload }) = message else { return Ok(()) };
        if compatible_version < version {
            headers.insert(COMPATIBLE_VERSION_HEADER.to_owned(), compatible_version.to_string());
        }
        let name = self.saga.name();
        let event = NewEvent {
            event_id: Uuid::now_v7(),
            sequence_name: name,
            aggregate_type: name,
            aggregate_id: key.to_owned(),
            event_type,
            schema_version: version,
            payload,
            headers,
            occurred_at: Utc::now().trunc_subsecs(6),
            available_at: None,
        };
        append(tx, &[event]).await?;
        tx.on_commit(signal::committed);
        Ok(())
    }

    /// Handles due deadlines and deletes expired instances until `stop` is cancelled. Failures are logged and retried.
    pub(super) async fn run_timers(
        &self,
        db: &DatabaseConnection,
        quota: &PoolShare,
        status: &StatusReporter,
        stop: &CancellationToken,
    ) {
        let status = status.subscribe();
        let mut catch_up = CatchUp::new(Instant::now());
        let mut delay = Duration::ZERO;
        while timeout(delay, stop.cancelled()).await.is_err() {
            delay = POLL_INTERVAL;
            let current = *status.borrow();
            if !catch_up.is_complete(&current, Instant::now()) {
                continue;
            }
            match self.poll(db, quota, stop).await {
                Ok(handled) if handled >= u64::from(BATCH) => delay = Duration::ZERO,
                Ok(_) => {}
                Err(error) => {
                    if let Some(error) = error.database_error() {
                        db::failover::reconnect_if_read_only(db, error);
                    }
                    let (saga, error) = (self.saga.name(), chain(&error));
                    tracing::warn!(saga, error, "failed to process saga deadlines or retention; retrying");
                }
            }
        }
    }

    /// Processes one batch of deadlines and deletions, and returns the number of changed instances.
    async fn poll(
        &self,
        db: &DatabaseConnection,
        quota: &PoolShare,
        stop: &CancellationToken,
    ) -> Result<u64, StoreError> {
        let Some(connection) = stop.run_until_cancelled(quota.acquire()).await else { return Ok(0) };
        let keys = quiet(self.store.due(db, BATCH)).await?;
        let mut handled = 0;
        drop(connection);
        for key in keys {
            let Some(_connection) = stop.run_until_cancelled(quota.acquire()).await else { break };
            let reason = match self.handle_deadline(db, &key).await {
                Ok(Deadline::Handled) => None,
                Ok(Deadline::NotDue) => continue,
                Ok(Deadline::Failed(reason)) => Some(reason),
                Err(error) if is_temporary(db, &error) => return Err(error),
                Err(error) => Some(chain(&error)),
            };
            // The problem may affect only this instance, which must not stay at the front of the queue.
            if let Some(reason) = reason {
                tracing::warn!(saga = self.saga.name(), key, reason, "cannot process saga deadline; postponing it");
                let reason = format!("cannot process the deadline: {}", reason.replace('\0', "\u{fffd}"));
                self.store.postpone(db, &key, &reason, self.upgrade_retry_interval).await?;
            }
            handled += 1;
        }
        // This comes last, so that a missing privilege cannot stop the deadlines.
        if let Some(retention) = self.saga.retention()
            && let Some(_connection) = stop.run_until_cancelled(quota.acquire()).await
        {
            handled += quiet(self.store.delete_expired(db, retention, BATCH)).await?;
        }
        Ok(handled)
    }

    async fn handle_deadline(&self, db: &DatabaseConnection, key: &str) -> Result<Deadline, StoreError> {
        let tx = Tx::open(db, default_options(db)).await?;
        let result = self.apply_deadline(&tx, key).await;
        if matches!(result, Ok(Deadline::Handled)) {
            tx.finish().await?;
        } else {
            tx.abort().await;
        }
        result
    }

    async fn apply_deadline(&self, tx: &Tx, key: &str) -> Result<Deadline, StoreError> {
        let Some(SagaInstance { progress, headers, .. }) = self.store.try_lock_due(tx, key).await? else {
            return Ok(Deadline::NotDue);
        };
        let transition = match self.compute(key, |machine| machine.deadline(progress)) {
            Ok(transition) => transition,
            Err(failure) => return Ok(Deadline::Failed(failure.describe())),
        };
        self.commit(tx, key, transition, &headers).await?;
        Ok(Deadline::Handled)
    }
}

enum Deadline {
    Handled,
    /// A reply or another instance came first.
    NotDue,
    /// This deployment cannot compute the transition, for the given reason.
    Failed(String),
}

fn failed(error: impl Into<StoreError>) -> Failure {
    Failure::Handler(Box::new(error.into()))
}

fn is_temporary(db: &DatabaseConnection, error: &StoreError) -> bool {
    let backend = db.get_database_backend();
    error.is_closed()
        || error.database_error().is_some_and(|error| db::is_outage(error) || db::is_transient(backend, error))
}

/// Updates an instance's headers with those of the reply that is being handled.
///
/// A reply that a webhook produced has its own correlation ID and trace. The instance keeps the original ones.
fn continue_headers(mut stored: Headers, current: &Headers) -> Headers {
    // A `traceparent` starts with a version and the trace ID: https://www.w3.org/TR/trace-context/#traceparent-header
    let trace_id = |headers: &Headers| Some(headers.get("traceparent")?.split('-').nth(1)?.to_owned());
    let is_same_trace = trace_id(&stored).is_none_or(|id| Some(id) == trace_id(current));
    for (name, value) in current {
        if name == CAUSATION_HEADER || (is_same_trace && TRACE_HEADERS.contains(&name.as_str())) {
            stored.insert(name.clone(), value.clone());
        }
    }
    stored
}

/// Tracks whether the consumer has had time to read the replies that arrived while it could not.
struct CatchUp {
    available_since: Instant,
    idle_since: Instant,
    received: u64,
    is_complete: bool,
}

impl CatchUp {
    fn new(now: Instant) -> Self {
        Self { available_since: now, idle_since: now, received: 0, is_complete: false }
    }

    fn is_complete(&mut self, status: &ConsumerStatus, now: Instant) -> bool {
        if !status.health().ready {
            *self = Self::new(now);
        }
        let received = status.applied + status.ignored + status.duplicates + status.parked;
        if std::mem::replace(&mut self.received, received) != received {
            self.idle_since = now;
        }
        self.is_complete |= now - self.idle_since >= QUIET_PERIOD || now - self.available_since >= MAX_CATCH_UP;
        self.is_complete
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadlines_wait_for_queued_replies_after_a_start_or_outage() {
        let start = Instant::now();
        let mut catch_up = CatchUp::new(start);
        let mut check = |second, source_unavailable, applied| {
            let ready = ConsumerStatus { running: true, source_connected: true, ..ConsumerStatus::default() };
            let status = ConsumerStatus { source_unavailable, applied, ..ready };
            catch_up.is_complete(&status, start + Duration::from_secs(second))
        };
        assert!(!check(1, false, 5) && !check(2, false, 9) && !check(3, false, 9));
        assert!(check(4, false, 9) && check(5, false, 20));
        assert!(!check(100, true, 20) && !check(200, true, 20));
        assert!((201..230).all(|second| !check(second, false, second)));
        assert!(check(230, false, 230));
    }

    #[test]
    fn reply_from_another_trace_changes_only_the_causation_id() {
        let headers = |correlation: &str, causation: &str, trace: &str| -> Headers {
            [("correlationid", correlation), (CAUSATION_HEADER, causation), ("traceparent", trace)]
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into()
        };
        let stored = || headers("request", "start", "00-a-1-01");
        assert_eq!(
            continue_headers(stored(), &headers("x", "reply", "00-a-2-01")),
            headers("request", "reply", "00-a-2-01")
        );
        assert_eq!(
            continue_headers(stored(), &headers("x", "reply", "00-b-2-01")),
            headers("request", "reply", "00-a-1-01")
        );
    }
}
