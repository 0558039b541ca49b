//! Runs sagas: applies their events in the consumer's transaction, and their deadlines in separate ones.
//!
//! A compensation must never overtake the command that it undoes. A saga is therefore an ordinary handler with one row
//! per instance, and its commands are events of an aggregate that is named after it. Their sequence keeps them in order
//! (INV-5).
//!
//! A reply and its timeout can occur at the same moment. The deadline is a column of the instance's row, which the
//! reply replaces under the same row lock, so it cannot fire after the step has completed. A step can be renamed while
//! instances are running, so they store its original name, and a rename changes no stored data.
//!
//! Repairs only store a request and make the deadline due, so the CLI needs no user types. Each instance stores its
//! list of steps, so a deployment cannot reorder them.
//!
//! A reply names its command. The causation ID covers only one handler, so a command also carries its ID in a header
//! that handlers inherit. `outbox_consumer_parked` indexes that ID, and a deadline looks there first, which covers
//! every reason for parking. Whether a key has been used is read from the sequence of its commands, which outlives the
//! instance.
//!
//! The lock order is key, instance, buffered events, sequence. Replies and deadlines have an instance, so they omit the
//! key. A saga without a step that waits for an outside event uses neither the key nor the buffer.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use chrono::TimeDelta;
use futures_util::future::BoxFuture;
use sea_orm::{DatabaseConnection, DbErr};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::base::{
    error::{ConsumerError, permanent, safe},
    saga::{AnySaga, AnySagaRunner, SortKeys},
    status::{ConsumerStatus, StatusReporter},
    types::{Failure, Handling},
};
use crate::{
    clock,
    db::{self, PoolShare, StoreError, Tx, default_options, read_committed},
    event::{
        CAUSATION_HEADER, COMMAND_HEADER, COMPATIBLE_VERSION_HEADER, DecodeError, Envelope, ErrorKind, ExternalStep,
        HeaderBuilder, Headers, MAX_AGGREGATE_ID, StoredError, TENANT_HEADER, local, with_tenant_prefix,
    },
    notify::signal,
    saga::{
        Decision, Machine, Message, Origin, OutsideEvent, Reaction, Reply, Saga, StartFn, Transition, TransitionError,
        Trigger, has_used, is_foreign, settle, unreadable,
    },
    store::{
        inbox::{
            registry::Registry,
            saga_buffer::SagaBuffer,
            sagas::{Registration, SagaInstance, Sagas},
        },
        outbox::append::{NewEvent, append},
    },
    telemetry::{chain, metrics, propagation, shell_word, without_logging},
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of deadlines, deletions or parked events per query.
const BATCH: u16 = 256;
/// After a start, outage or pause, deadlines wait until the consumer has been idle for this long, so that replies which
/// are queued in the broker do not count as timeouts.
const IDLE_PERIOD: Duration = Duration::from_secs(2);
/// The limit of that wait for a consumer that is never idle, once it has read as many events as it was behind.
const MAX_CATCH_UP: Duration = Duration::from_secs(30);
const TRACE_HEADERS: [&str; 2] = ["traceparent", "tracestate"];

/// One saga within one consumer instance.
#[derive(Debug)]
struct SagaRunner {
    saga: Saga,
    consumer: String,
    store: Sagas,
    buffer: SagaBuffer,
    skips_older_versions: bool,
    upgrade_retry_interval: Duration,
}

/// Why an event caused no transition. The value is the label of a metric.
type UnhandledReason = &'static str;

impl AnySaga for Saga {
    fn name(&self) -> &'static str {
        Saga::name(self)
    }

    fn event_types(&self) -> Vec<&'static str> {
        Saga::event_types(self)
    }

    fn start_types(&self) -> Vec<String> {
        Saga::start_types(self)
    }

    fn external_steps(&self) -> &[ExternalStep] {
        Saga::external_steps(self)
    }

    #[cfg(feature = "testing")]
    fn readers(&self) -> &[crate::event::Reader] {
        Saga::readers(self)
    }

    #[cfg(feature = "schema-lock")]
    fn emitted_structs(&self) -> &[&'static str] {
        Saga::emitted_structs(self)
    }

    fn runner(
        &self,
        db: &DatabaseConnection,
        consumer: &str,
        skips_older_versions: bool,
        upgrade_retry_interval: Duration,
    ) -> Result<Box<dyn AnySagaRunner>, StoreError> {
        Ok(Box::new(SagaRunner {
            store: Sagas::new(db, self.name())?,
            buffer: SagaBuffer::new(db, self.name())?,
            saga: self.clone(),
            consumer: consumer.to_owned(),
            skips_older_versions,
            upgrade_retry_interval,
        }))
    }
}

impl AnySagaRunner for SagaRunner {
    fn initialize<'a>(
        &'a self,
        db: &'a DatabaseConnection,
    ) -> BoxFuture<'a, Result<Result<(), ConsumerError>, StoreError>> {
        Box::pin(async move {
            self.store.check_privileges(db).await?;
            self.store.create_registration(db).await?;
            let tx = Tx::open(db, read_committed(db)).await?;
            let mut registration = self.store.registration(&tx, true).await?;
            if self.saga.has_waits() && self.can_take_over(db, &tx, &registration).await? {
                registration.outside_consumer = None;
                self.buffer.transfer(&tx, &self.consumer).await?;
            }
            if let Err(error) = self.update(&mut registration) {
                tx.abort().await;
                return Ok(Err(error));
            }
            self.store.register(&tx, &registration).await?;
            tx.finish().await?;
            Ok(Ok(()))
        })
    }

    fn is_started_by(&self, event: &Envelope) -> bool {
        matches!(self.saga.trigger(event), Some(Trigger::Start(_)))
    }

    fn handle<'a>(
        &'a self,
        event: &'a Envelope,
        tx: &'a Tx,
        status: &'a StatusReporter,
    ) -> BoxFuture<'a, Result<Handling, Failure>> {
        Box::pin(async move {
            let result = match self.saga.trigger(event) {
                None => return Ok(Handling::UnknownType),
                Some(Trigger::Start(start)) => self.start(tx, start, event).await,
                Some(Trigger::Reply(reply)) => self.reply(tx, reply, event).await,
                Some(Trigger::Outside(reply)) => self.receive_outside(tx, reply, event).await,
            };
            match result {
                Ok(None) => Ok(Handling::Accepted),
                Ok(Some(reason)) => {
                    let saga = self.saga.name();
                    let event_id = event.context.event_id;
                    let consumer = &*self.consumer;
                    tracing::debug!(consumer, saga, %event_id, reason, "event caused no saga transition");
                    metrics::count(
                        &status.database(),
                        metrics::SAGA_UNHANDLED,
                        &[("saga", saga), ("reason", reason)],
                        1,
                    );
                    Ok(Handling::Skipped)
                }
                Err(Failure::Decode(DecodeError::OlderVersion { .. })) if self.skips_older_versions => {
                    Ok(Handling::Skipped)
                }
                Err(failure) => Err(failure),
            }
        })
    }

    fn run_timers<'a>(
        &'a self,
        db: &'a DatabaseConnection,
        quota: &'a PoolShare,
        status: &'a StatusReporter,
        stop: &'a CancellationToken,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let status = status.subscribe();
            let mut catch_up = CatchUp::new(Instant::now());
            let mut probe = db::WatchProbe::new(db, POLL_INTERVAL);
            probe.set(self.store.watch(self.saga.has_waits(), self.saga.retention()));
            let mut has_backlog = false;
            loop {
                let mut is_due = std::mem::take(&mut has_backlog) && !stop.is_cancelled();
                if !is_due {
                    let Some(reading) = stop.run_until_cancelled(probe.next()).await else { return };
                    is_due = reading.is_none_or(db::Reading::is_due);
                }
                let current = *status.borrow();
                if !catch_up.is_complete(&current, Instant::now()) || !is_due {
                    continue;
                }
                match self.poll(db, quota, stop, &|_| {}).await {
                    Ok(handled) if handled >= u64::from(BATCH) => has_backlog = true,
                    Ok(_) => {}
                    Err(error) => {
                        if let Some(error) = error.database_error() {
                            db::failover::reconnect_if_read_only(db, error);
                        }
                        let consumer = &*self.consumer;
                        let saga = self.saga.name();
                        let error = chain(&error);
                        tracing::warn!(
                            consumer,
                            saga,
                            error,
                            "failed to process saga deadlines or retention; retrying"
                        );
                    }
                }
            }
        })
    }

    fn poll<'a>(
        &'a self,
        db: &'a DatabaseConnection,
        quota: &'a PoolShare,
        stop: &'a CancellationToken,
        sort: &'a SortKeys<'a>,
    ) -> BoxFuture<'a, Result<u64, StoreError>> {
        Box::pin(async move {
            let mut handled = self.poll_deadlines(db, quota, stop, sort, Timer::Instance).await?;
            if self.saga.has_waits() {
                handled += self.poll_deadlines(db, quota, stop, sort, Timer::Buffer).await?;
            }
            // This comes last, so that a missing privilege cannot stop the deadlines.
            if let Some(retention) = self.saga.retention()
                && let Some(_connection) = stop.run_until_cancelled(quota.acquire()).await
            {
                handled += without_logging(self.store.delete_expired(db, retention, BATCH)).await?;
            }
            Ok(handled)
        })
    }
}

impl SagaRunner {
    /// Returns whether the outside events belong to another consumer that is deleted or has dropped their types.
    async fn can_take_over(
        &self,
        db: &DatabaseConnection,
        tx: &Tx,
        registration: &Registration,
    ) -> Result<bool, StoreError> {
        let Some(owner) = registration.outside_consumer.as_ref().filter(|owner| **owner != self.consumer) else {
            return Ok(false);
        };
        let registry = Registry::of(db, owner)?;
        match registry.get(tx).await {
            Ok(entry) => Ok(!registration
                .outside_types
                .iter()
                .any(|name| entry.record.coverage.event_types().contains_key(name))),
            Err(StoreError::RowMissing { .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }

    fn update(&self, registration: &mut Registration) -> Result<(), ConsumerError> {
        let start_types = self.saga.start_types();
        let steps = self.saga.step_names();
        let overlaps = |ours: &[String], theirs: &[String]| ours.iter().any(|name| theirs.contains(name));
        if !registration.consumers.contains(&self.consumer) {
            let is_same = overlaps(&start_types, &registration.start_types) && overlaps(&steps, &registration.steps);
            if !is_same && let Some(other) = registration.consumers.first() {
                return Err(ConsumerError::InvalidConfig(format!(
                    "consumer `{other}` has run another saga named `{}`; rename this saga, or move the saga to this \
                     consumer before you change its steps or start events",
                    self.saga.name()
                )));
            }
            registration.consumers.push(self.consumer.clone());
        }
        if self.saga.has_waits() {
            let owner = registration.outside_consumer.get_or_insert_with(|| self.consumer.clone());
            if *owner != self.consumer {
                let quoted = shell_word(owner);
                return Err(ConsumerError::InvalidConfig(format!(
                    "saga `{}` receives its outside events through consumer `{owner}`, and a second consumer would \
                     repeat them; use `stored_as`, or stop the saga there and run `outbox consumers drop-type \
                     {quoted} TYPE --reason TEXT` for `{}`, or `outbox consumers remove {quoted} --delete-inbox \
                     --reason TEXT`",
                    self.saga.name(),
                    registration.outside_types.join("`, `")
                )));
            }
            registration.outside_types = self.saga.outside_types();
        }
        // This is not an error, because the removed step may have no unfinished instances.
        if let Some(removed) = registration.steps.iter().find(|name| !steps.contains(name))
            && let Some(added) = steps.iter().find(|name| !registration.steps.contains(name))
        {
            let saga = self.saga.name();
            tracing::warn!(saga, %removed, %added, "saga step was replaced; if it was renamed, declare `stored_as`");
        }
        registration.retention = registration.retention.into_iter().chain(self.saga.retention()).min();
        (registration.start_types, registration.steps) = (start_types, steps);
        Ok(())
    }

    /// Returns whether an instance that `event` started may have finished and been deleted since.
    async fn outlasts_retention(&self, tx: &Tx, event: &Envelope) -> Result<bool, DbErr> {
        // Another instance, or an earlier release, may have a shorter retention than this one.
        let retention = self.store.registration(tx, false).await?.retention;
        let retention = retention.and_then(|period| TimeDelta::from_std(period).ok());
        let now = clock::now();
        Ok(retention.is_some_and(|limit| now - event.context.occurred_at > limit))
    }

    async fn start(&self, tx: &Tx, start: &StartFn, event: &Envelope) -> Result<Option<UnhandledReason>, Failure> {
        let (key, mut transition) = self.compute(|machine| machine.start(start, event))?;
        let headers = start_headers(event, &key)?;
        if self.saga.has_waits() {
            self.buffer.lock_key(tx, &key).await.map_err(failed)?;
        }
        if !self.store.insert(tx, &key, &transition.progress, &headers, transition.timeout).await.map_err(failed)? {
            let existing = self.store.lock(tx, &key).await.map_err(failed)?;
            if existing.is_some_and(|instance| is_foreign(event, &instance.headers)) {
                let saga = self.saga.name();
                return Err(Failure::from_handler(permanent(format!(
                    "saga `{saga}` has an instance of another tenant with this key; include the tenant in the key"
                ))));
            }
            return Ok(Some("already_started"));
        }
        let mut events = self.buffered(tx, &key).await.map_err(failed)?;
        let sequence = if events.is_empty() {
            self.send(tx, &key, transition.message, headers).await
        } else {
            self.compute(|machine| settle(machine, Some(&mut transition), &headers, &mut events))?;
            self.commit(tx, &key, transition, headers, events).await
        };
        // The sequence of the commands outlives an instance, so it records whether the key has been used. An instance
        // that begins with a wait has no command yet, so the key's row records that too.
        let has_sent = sequence.map_err(failed)?.is_some_and(|sequence| sequence > 1);
        let has_started = self.saga.has_waits() && !self.buffer.mark_started(tx, &key).await.map_err(failed)?;
        if (has_sent || has_started)
            && self.outlasts_retention(tx, event).await.map_err(failed)?
            && !self.store.was_retried(tx, &self.consumer, event.context.event_id).await.map_err(failed)?
        {
            let saga = self.saga.name();
            return Err(Failure::from_handler(permanent(format!(
                "saga `{saga}` has already used this key, and the start event is older than its retention; retry \
                 this event by its ID to run the saga again, or skip it"
            ))));
        }
        Ok(None)
    }

    async fn reply(&self, tx: &Tx, reply: &Reply, event: &Envelope) -> Result<Option<UnhandledReason>, Failure> {
        // Parking a reply without an instance would block its aggregate forever.
        let Some(key) = self.compute(|_| reply.key(event))? else { return Ok(Some("unknown_key")) };
        let instance = self.store.lock(tx, &key).await.map_err(failed)?;
        let Some(SagaInstance { progress, headers, .. }) = instance else { return Ok(Some("unknown_key")) };
        let was_stuck = progress.stuck_reason().is_some();
        match self.compute(|machine| machine.reply(progress, reply, event, is_foreign(event, &headers)))? {
            Reaction::Changed(mut transition) => {
                let mut events = self.buffered(tx, &key).await.map_err(failed)?;
                self.compute(|machine| settle(machine, Some(&mut transition), &headers, &mut events))?;
                if was_stuck && transition.progress.stuck_reason().is_none() {
                    let (consumer, saga) = (&*self.consumer, self.saga.name());
                    tracing::info!(consumer, saga, key, "a late reply has resumed the stuck saga");
                }
                let headers = continue_headers(headers, propagation::headers().headers());
                self.commit(tx, &key, transition, headers, events).await.map_err(failed)?;
                Ok(None)
            }
            Reaction::Unhandled(reason, progress) => {
                if let Some(progress) = progress {
                    self.store.update_record(tx, &key, &progress, &headers).await.map_err(failed)?;
                }
                Ok(Some(reason))
            }
        }
    }

    async fn receive_outside(
        &self,
        tx: &Tx,
        reply: &Reply,
        event: &Envelope,
    ) -> Result<Option<UnhandledReason>, Failure> {
        let event_id = event.context.event_id;
        let key = self.compute(|_| reply.key(event))?;
        let key = key.filter(|key| with_tenant_prefix(key, &event.context.headers).chars().count() <= MAX_AGGREGATE_ID);
        let (key, mut locked, origin) = if let Some(key) = key {
            let locked = self.lock_key(tx, &key).await.map_err(failed)?;
            (key, locked, Origin::Delivered)
        } else {
            (event_id.to_string(), LockedKey::default(), Origin::InvalidKey)
        };
        // The buffer and the history can outlast the event's row in the inbox.
        if locked.has_received(event_id) {
            return Ok(Some("already_received"));
        }
        // Only `expire_buffered` may expire an event, because the start event may be parked or in the backlog.
        for buffered in &mut locked.events {
            buffered.origin = Origin::Buffered;
        }
        locked.events.push(OutsideEvent::new(event.clone(), origin));
        self.compute(|machine| locked.settle(machine))?;
        let mut unhandled = None;
        match locked.events.last().map(|event| &event.decision) {
            Some(Decision::Used) => locked.headers = continue_headers(locked.headers, propagation::headers().headers()),
            Some(Decision::Unused(_, None)) => unhandled = Some("unused"),
            _ => {}
        }
        self.commit_key(tx, &key, locked).await.map_err(failed)?;
        Ok(unhandled)
    }

    async fn lock_key(&self, tx: &Tx, key: &str) -> Result<LockedKey, StoreError> {
        self.buffer.lock_key(tx, key).await?;
        let found = self.store.lock(tx, key).await?;
        let (instance, headers) = found.map(|found| (Transition::idle(found.progress), found.headers)).unzip();
        let events = self.buffer.lock(tx, key).await?;
        Ok(LockedKey { instance, headers: headers.unwrap_or_default(), events })
    }

    /// Locks the buffered events of a locked instance.
    async fn buffered(&self, tx: &Tx, key: &str) -> Result<Vec<OutsideEvent>, StoreError> {
        if self.saga.has_waits() { self.buffer.lock(tx, key).await } else { Ok(Vec::new()) }
    }

    /// Stores a settled key. The instance keeps its deadline unless a step has used an event.
    async fn commit_key(&self, tx: &Tx, key: &str, locked: LockedKey) -> Result<(), DbErr> {
        let LockedKey { instance, headers, events } = locked;
        if let Some(transition) = instance.filter(|transition| !transition.progress.is_corrupt) {
            if has_used(&events) {
                return self.commit(tx, key, transition, headers, events).await.map(drop);
            }
            // With `REPEATABLE READ`, this write also fails a concurrent reply whose snapshot lacks the new event.
            self.store.update_record(tx, key, &transition.progress, &headers).await?;
        }
        self.commit_decisions(tx, key, events).await
    }

    /// Updates the buffer, and emits the application's events for the unused ones.
    async fn commit_decisions(&self, tx: &Tx, key: &str, events: Vec<OutsideEvent>) -> Result<(), DbErr> {
        let timeout = self.saga.buffer_timeout();
        for event in events {
            let event_id = event.envelope.context.event_id;
            if event.is_buffered() && matches!(event.decision, Decision::Used | Decision::Unused(..)) {
                self.buffer.remove(tx, key, event_id).await?;
            }
            match (event.decision, event.origin) {
                (Decision::Keep, Origin::Delivered) => {
                    self.buffer.insert(tx, key, &self.consumer, &event.envelope, timeout).await?;
                }
                // The event keeps a deadline, because a release without its step may finish the instance.
                (Decision::Keep, Origin::Expired) => self.buffer.renew(tx, key, event_id, timeout).await?,
                (Decision::Unused(reason, message), _) => {
                    tracing::info!(saga = self.saga.name(), key, %event_id, %reason, "outside event is unused");
                    self.send(tx, key, message, unused_headers(&event.envelope)).await?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Runs application closures, and converts errors and panics.
    fn compute<T>(&self, step: impl FnOnce(Machine<'_>) -> Result<T, TransitionError>) -> Result<T, Failure> {
        let machine = Machine::new(&self.saga, clock::now());
        match catch_unwind(AssertUnwindSafe(|| step(machine))) {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(TransitionError::Event(error))) => Err(Failure::Decode(error)),
            Ok(Err(error)) if error.needs_upgrade() => Err(Failure::NeedsUpgrade { reason: chain(&error) }),
            Ok(Err(error @ (TransitionError::Corrupt | TransitionError::MissingState))) => {
                Err(Failure::from_handler(permanent(safe(error))))
            }
            Ok(Err(error)) => Err(Failure::from_handler(permanent(error))),
            Err(panic) => Err(Failure::from_panic(&*panic)),
        }
    }

    /// Stores a transition with its settled `events`, and sends its message. Returns that message's sequence number.
    async fn commit(
        &self,
        tx: &Tx,
        key: &str,
        transition: Transition,
        headers: Headers,
        events: Vec<OutsideEvent>,
    ) -> Result<Option<i64>, DbErr> {
        let Transition { progress, message, timeout } = transition;
        self.store.update(tx, key, &progress, &headers, timeout).await?;
        if let Some(reason) = progress.stored_reason() {
            let reason = reason.redacted(None);
            let consumer = &*self.consumer;
            let saga = self.saga.name();
            tracing::error!(consumer, saga, key, reason, "saga is stuck; inspect it with `outbox saga show NAME KEY`");
        }
        let sequence = self.send(tx, key, message, headers).await?;
        self.commit_decisions(tx, key, events).await?;
        Ok(sequence)
    }

    /// Appends a message to the instance's sequence, which keeps a compensation behind its command (INV-5). Returns its
    /// sequence number.
    async fn send(&self, tx: &Tx, key: &str, message: Option<Message>, headers: Headers) -> Result<Option<i64>, DbErr> {
        let Some(message) = message else { return Ok(None) };
        let sequence = append(tx, &[self.event(key, message, headers)]).await?.pop();
        tx.on_commit(signal::committed);
        Ok(sequence)
    }

    fn event(&self, key: &str, message: Message, mut headers: Headers) -> NewEvent {
        let Message { id, is_command, event_type, version, compatible_version, payload } = message;
        local::add_header(event_type, &mut headers);
        if compatible_version < version {
            headers.insert(COMPATIBLE_VERSION_HEADER.to_owned(), compatible_version.to_string());
        }
        // A final event keeps the header of the start event, so it can answer the command of another saga.
        if is_command {
            headers.insert(COMMAND_HEADER.to_owned(), id.to_string());
        }
        let name = self.saga.name();
        NewEvent {
            event_id: id,
            sequence_name: name,
            aggregate_type: name,
            aggregate_id: key.to_owned(),
            event_type,
            schema_version: version,
            payload,
            headers,
            occurred_at: clock::now(),
        }
    }

    async fn poll_deadlines(
        &self,
        db: &DatabaseConnection,
        quota: &PoolShare,
        stop: &CancellationToken,
        sort: &SortKeys<'_>,
        timer: Timer,
    ) -> Result<u64, StoreError> {
        let Some(connection) = stop.run_until_cancelled(quota.acquire()).await else { return Ok(0) };
        let mut keys = match timer {
            Timer::Instance => without_logging(self.store.due(db, BATCH)).await?,
            Timer::Buffer => without_logging(self.buffer.due(db, BATCH)).await?,
        };
        let mut handled = 0;
        drop(connection);
        sort(&mut keys);
        for key in keys {
            let Some(_connection) = stop.run_until_cancelled(quota.acquire()).await else { break };
            let reason = match self.handle_deadline(db, &key, timer).await {
                Ok(Deadline::Handled) => None,
                Ok(Deadline::NotDue) => continue,
                Ok(Deadline::Failed(reason)) => Some(reason),
                Err(error) if error.is_temporary(db) => return Err(error),
                Err(error) => Some(StoredError::new(ErrorKind::Database, &chain(&error))),
            };
            // The problem may affect only this instance, which must not stay at the front of the queue.
            if let Some(reason) = reason {
                let consumer = &*self.consumer;
                let saga = self.saga.name();
                let error = reason.redacted(None);
                tracing::warn!(consumer, saga, key, error, "cannot process saga deadline; postponing it");
                match timer {
                    Timer::Instance => self.store.postpone(db, &key, &reason, self.upgrade_retry_interval).await?,
                    // The full error may quote another event of the key, whose erasure would not find it.
                    Timer::Buffer => self.buffer.postpone(db, &key, &error, self.upgrade_retry_interval).await?,
                }
            }
            handled += 1;
        }
        Ok(handled)
    }

    async fn handle_deadline(&self, db: &DatabaseConnection, key: &str, timer: Timer) -> Result<Deadline, StoreError> {
        let tx = Tx::open(db, default_options(db)).await?;
        let work: BoxFuture<'_, Result<Deadline, StoreError>> = match timer {
            Timer::Instance => Box::pin(self.apply_deadline(&tx, key)),
            Timer::Buffer => Box::pin(self.expire_buffered(&tx, key)),
        };
        let result = work.await;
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
        if progress.requested_repair().is_none() {
            let awaited = Machine::new(&self.saga, clock::now()).awaited_types(&progress);
            if let Some(event_id) = self.store.parked_reply(tx, &awaited, progress.commands()).await? {
                return Ok(Deadline::parked(event_id));
            }
            if let Some(postponed) = self.search_parked(tx, key, &awaited, &headers).await? {
                return Ok(postponed);
            }
        }
        let mut events = self.buffered(tx, key).await?;
        let computed = self.compute(|machine| {
            let mut transition = machine.deadline(progress)?;
            settle(machine, Some(&mut transition), &headers, &mut events)?;
            Ok(transition)
        });
        let transition = match computed {
            Ok(transition) => transition,
            Err(failure) => return Ok(Deadline::Failed(failure.describe())),
        };
        self.commit(tx, key, transition, headers, events).await?;
        Ok(Deadline::Handled)
    }

    /// Returns a failed deadline if a parked event of one of `types` may have this key.
    async fn search_parked(
        &self,
        tx: &Tx,
        key: &str,
        types: &[&str],
        headers: &Headers,
    ) -> Result<Option<Deadline>, DbErr> {
        let parked = self.store.parked_events(tx, &self.consumer, types, BATCH + 1).await?;
        if parked.len() > usize::from(BATCH) {
            let reason = "too many events are parked to search them for this key; see `outbox parked list`";
            return Ok(Some(Deadline::explained(reason)));
        }
        let found = parked.iter().flatten().find(|event| !is_foreign(event, headers) && self.may_have_key(event, key));
        Ok(found.map(|event| Deadline::parked(event.context.event_id)))
    }

    fn may_have_key(&self, event: &Envelope, key: &str) -> bool {
        let Some(trigger) = self.saga.trigger(event) else { return false };
        let found = self.compute(|_| match trigger {
            Trigger::Start(start) => start(event).map(|(found, _)| Some(found)),
            Trigger::Reply(reply) | Trigger::Outside(reply) => reply.key(event),
        });
        match (found, trigger) {
            (Ok(found), _) => found.as_deref() == Some(key),
            // This delays only the events that have no instance.
            (Err(_), Trigger::Start(_)) => true,
            // One malformed webhook must not stop the deadlines of all instances.
            (Err(failure), Trigger::Outside(_)) => failure.needs_upgrade(),
            // An unreadable reply is found by the ID of its command.
            (Err(_), Trigger::Reply(_)) => false,
        }
    }

    async fn expire_buffered(&self, tx: &Tx, key: &str) -> Result<Deadline, StoreError> {
        self.buffer.set_timeouts(tx).await?;
        let mut locked = self.lock_key(tx, key).await?;
        if !locked.events.iter().any(|event| event.origin == Origin::Expired) {
            return Ok(Deadline::NotDue);
        }
        if locked.instance.is_none() {
            let start_types = self.saga.start_types();
            let types: Vec<_> = start_types.iter().map(String::as_str).collect();
            if let Some(postponed) = self.search_parked(tx, key, &types, &locked.headers).await? {
                return Ok(postponed);
            }
        }
        if let Err(failure) = self.compute(|machine| locked.settle(machine)) {
            return Ok(Deadline::Failed(failure.describe()));
        }
        if let Some(error) = unreadable(&locked.events) {
            return Ok(Deadline::explained(&error.to_string()));
        }
        self.commit_key(tx, key, locked).await?;
        Ok(Deadline::Handled)
    }
}

/// The instance and the undecided outside events of a locked key.
#[derive(Default)]
struct LockedKey {
    instance: Option<Transition>,
    /// Empty without an instance.
    headers: Headers,
    events: Vec<OutsideEvent>,
}

impl LockedKey {
    fn has_received(&self, event_id: Uuid) -> bool {
        self.events.iter().any(|event| event.envelope.context.event_id == event_id)
            || self.instance.as_ref().is_some_and(|instance| instance.progress.has_settled(event_id))
    }

    fn settle(&mut self, machine: Machine<'_>) -> Result<(), TransitionError> {
        settle(machine, self.instance.as_mut(), &self.headers, &mut self.events)
    }
}

/// The owner of a deadline.
#[derive(Clone, Copy)]
enum Timer {
    Instance,
    Buffer,
}

enum Deadline {
    Handled,
    /// A reply or another instance came first.
    NotDue,
    /// The transition must wait, or this deployment cannot compute it, for the given reason.
    Failed(StoredError),
}

impl Deadline {
    /// `reason` must quote no state or payload.
    fn explained(reason: &str) -> Self {
        Self::Failed(StoredError::new(ErrorKind::Library, reason))
    }

    fn parked(event_id: Uuid) -> Self {
        Self::explained(&format!(
            "event {event_id} is parked and may belong to this saga instance; see `outbox parked list`"
        ))
    }
}

fn failed(error: impl Into<StoreError>) -> Failure {
    Failure::Handler(Box::new(error.into()))
}

/// Returns the headers of a new instance. Its commands keep the tenant, because their handlers must select it.
fn start_headers(event: &Envelope, key: &str) -> Result<Headers, Failure> {
    let mut headers = propagation::headers().headers().clone();
    if let Some(tenant) = event.context.headers.get(TENANT_HEADER) {
        headers.insert(TENANT_HEADER.to_owned(), tenant.clone());
    }
    let length = with_tenant_prefix(key, &headers).chars().count();
    if length > MAX_AGGREGATE_ID {
        let problem = format!("tenant and saga key have {length} characters, but the limit is {MAX_AGGREGATE_ID}");
        return Err(Failure::from_handler(permanent(problem)));
    }
    Ok(headers)
}

/// Returns the headers of the event that reports `unused`. They do not depend on an instance, which may be missing or
/// belong to another tenant.
fn unused_headers(unused: &Envelope) -> Headers {
    let mut own = unused.context.headers.clone();
    let mut headers = HeaderBuilder::caused_by(unused.context.event_id.to_string(), &own);
    own.retain(|name, _| name == TENANT_HEADER || TRACE_HEADERS.contains(&name.as_str()));
    headers.extend_valid(own);
    headers.headers().clone()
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
    /// The value of `received` at which the backlog has been read.
    target: u64,
    /// The lowest lag so far, and when it was reached. It shows the progress of the other instances.
    lowest_lag: (u64, Instant),
    is_complete: bool,
}

impl CatchUp {
    fn new(now: Instant) -> Self {
        Self {
            available_since: now,
            idle_since: now,
            received: 0,
            target: 0,
            lowest_lag: (u64::MAX, now),
            is_complete: false,
        }
    }

    fn is_complete(&mut self, status: &ConsumerStatus, now: Instant) -> bool {
        if !status.health().ready || !status.caught_up || status.paused {
            *self = Self::new(now);
        }
        let received = status.applied + status.unhandled + status.duplicates + status.parked;
        if std::mem::replace(&mut self.received, received) != received {
            self.idle_since = now;
        }
        let lag = status.lag.unwrap_or(0);
        let has_waited = now - self.available_since >= MAX_CATCH_UP;
        if !has_waited {
            self.target = received.saturating_add(lag);
        }
        if lag < self.lowest_lag.0 {
            self.lowest_lag = (lag, now);
        }
        // A source can be silent despite a backlog, while it rejoins its group or other instances read their
        // assignment.
        let is_drained = lag == 0 || now - self.lowest_lag.1 >= MAX_CATCH_UP;
        let is_idle = now - self.idle_since >= IDLE_PERIOD && is_drained;
        self.is_complete |= is_idle || (has_waited && received >= self.target);
        self.is_complete
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn live() -> ConsumerStatus {
        ConsumerStatus { running: true, source_connected: true, caught_up: true, ..ConsumerStatus::default() }
    }

    #[test]
    fn deadlines_wait_until_the_consumer_has_caught_up() {
        let start = Instant::now();
        let mut catch_up = CatchUp::new(start);
        let mut check = |second, caught_up| {
            catch_up.is_complete(&ConsumerStatus { caught_up, ..live() }, start + Duration::from_secs(second))
        };
        assert!(!check(100, false) && !check(101, true));
        assert!(check(102, true) && !check(103, false));
    }

    #[test]
    fn deadlines_wait_for_queued_replies_after_a_start_or_outage() {
        let start = Instant::now();
        let mut catch_up = CatchUp::new(start);
        let mut check = |second, source_unavailable, applied| {
            let status = ConsumerStatus { source_unavailable, applied, ..live() };
            catch_up.is_complete(&status, start + Duration::from_secs(second))
        };
        assert!(!check(1, false, 5) && !check(2, false, 9) && !check(3, false, 9));
        assert!(check(4, false, 9) && check(5, false, 20));
        assert!(!check(100, true, 20) && !check(200, true, 20));
        assert!((201..230).all(|second| !check(second, false, second)));
        assert!(check(230, false, 230));
    }

    #[test]
    fn deadlines_wait_for_the_backlog_of_a_pause() {
        let start = Instant::now();
        let mut catch_up = CatchUp::new(start);
        let mut check = |second, paused, applied, lag| {
            let status = ConsumerStatus { paused, applied, lag: Some(lag), ..live() };
            catch_up.is_complete(&status, start + Duration::from_secs(second))
        };
        assert!(!check(5, true, 0, 100) && !check(10, true, 0, 100) && !check(20, false, 0, 100));
        assert!((1..100).all(|read| !check(20 + read, false, read, 100 - read)));
        assert!(check(120, false, 100, 7));
    }

    #[test]
    fn deadlines_wait_while_another_instance_reads_the_backlog() {
        let start = Instant::now();
        let mut catch_up = CatchUp::new(start);
        let mut check = |second, lag| {
            catch_up.is_complete(&ConsumerStatus { lag: Some(lag), ..live() }, start + Duration::from_secs(second))
        };
        // The lag is measured every ten seconds.
        assert!((0..100).all(|second| !check(second, 101 - second / 10 * 10)));
        // A lag that never reaches zero, such as that of a transaction marker, delays deadlines for a limited time.
        assert!(!check(100, 1) && check(130, 1));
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
