//! Transactions for several events: batches, and the parking of a burst.
//!
//! A batch takes the steps of `processor` for the events whose [`SpecialCase`]s allow it.
//!
//! A batch handler is an ordinary handler whose calls a batch can merge. Every other path calls it with one event, so
//! retries and effects need no special case. It is its consumer's only handler, so a batch needs one call. That call
//! has no single cause, so the batch is rolled back if it stores an event.
//!
//! Parking an event needs a decision about that one event. Batches and PostgreSQL's single-statement fast path
//! therefore accept only events that need no such decision.
//!
//! After a catch-up, the feed repeats its backlog, so whole batches consist of events that were already applied. A
//! batch in which no event is next therefore looks for duplicates.

use std::{collections::HashSet, pin::pin, sync::Arc};

use sea_orm::{ConnectionTrait as _, DbBackend, DbErr};
use tokio::time::{Instant, sleep_until, timeout};
use tracing::Instrument as _;
use uuid::Uuid;

use super::{
    batch_call::BatchCall,
    batching::time_limit,
    eligibility,
    inbox::InboxTx,
    processor::{Processor, SpecialCase},
    timeout::holding_connection,
};
use crate::{
    consumer::{
        base::{
            delivery::Delivery,
            outcome::EffectOutcomes,
            types::{Abort, AttemptError, AttemptInfo, Continuity, Handling, Interest, Outcome},
        },
        instance::shared::Instance,
    },
    db::{ConnectionPermit, PROBE, Session, StoreError, Tx, default_options, is_outage, without_deadlines},
    event::Envelope,
    fault::{FaultPoint, reach},
    store::inbox::registry::Entry,
    telemetry::{chain, propagation::without_cause, span},
};

/// Why a batch did not commit. Processing its events individually reveals the details.
enum BatchError {
    Failed,
    /// These events could share a transaction, but no group continues its sequences.
    NotNext(Vec<Vec<Arc<Envelope>>>),
    /// A statement of the batch may still be running in this session.
    TimedOut(Option<Session>),
}

impl From<DbErr> for BatchError {
    fn from(_: DbErr) -> Self {
        Self::Failed
    }
}

/// Processes several events of a consumer in one transaction.
pub(crate) struct Bulk<'a> {
    processor: &'a Processor,
    instance: &'a Instance,
}

impl<'a> Bulk<'a> {
    pub(crate) fn new(processor: &'a Processor) -> Self {
        Self { processor, instance: processor.instance() }
    }

    /// Parks the leading events of one aggregate behind its parked event, in one transaction. Returns their outcomes.
    /// The caller must process all remaining events individually, which also reveals any error.
    pub(crate) async fn park_blocked(&self, events: &[Arc<Envelope>]) -> Vec<Outcome> {
        let Ok(()) = self.store_unlogged_types(events).await else { return Vec::new() };
        let Ok(Some((_connection, tx))) = self.begin_bulk().await else { return Vec::new() };
        let Ok(outcomes) = InboxTx::new(self.instance, &tx).park_blocked(events).await else {
            tx.abort().await;
            return Vec::new();
        };
        tx.finish().await.map(|()| outcomes).unwrap_or_default()
    }

    async fn store_unlogged_types(&self, events: &[Arc<Envelope>]) -> Result<(), StoreError> {
        for event in events {
            if self.instance.lacks_unlogged_type(event) {
                self.instance.store_unlogged_type(event).await?;
            }
        }
        Ok(())
    }

    /// Begins a transaction for several events. Returns `None` on shutdown.
    async fn begin_bulk(&self) -> Result<Option<(ConnectionPermit<'_>, Tx)>, StoreError> {
        let Instance { db, quota, shutdown, .. } = self.instance;
        let connection = tokio::select! {
            biased;
            permit = quota.acquire() => permit,
            () = shutdown.cancelled() => return Ok(None),
        };
        // A pause begins at the end of the batch that held the permit, so it must be read after the wait.
        if let Some(until) = quota.batches_paused_until() {
            sleep_until(until).await;
        }
        Ok(Some((connection, Tx::open_without_calls(db, default_options(db)).await?)))
    }

    /// Applies a prefix of each group in one transaction and returns the outcomes per group. Returns no groups if the
    /// transaction failed. The caller must process all remaining events individually.
    ///
    /// Each group holds the events of one aggregate, or all events of a serial projection.
    pub(crate) async fn process_batch(&self, groups: Vec<Vec<Arc<Envelope>>>) -> Result<Vec<Vec<Outcome>>, Abort> {
        let failed = |is_connection_lost: bool| match groups.iter().flatten().next() {
            Some(first) if is_connection_lost => self.instance.return_to_cursor(first).map(|()| Vec::new()),
            _ => Ok(Vec::new()),
        };
        for events in &groups {
            let Ok(()) = self.store_unlogged_types(events).await else { return Ok(Vec::new()) };
        }
        // Events without a handler can share a transaction in any consumer.
        let is_default = self.instance.config.batches_by_default()
            && groups.iter().flatten().any(|event| self.processor.interest(event) != Interest::Unhandled);
        if is_default {
            match eligibility::check(self.instance).await {
                Ok(true) => {}
                Ok(false) => return Ok(Vec::new()),
                Err(error) => return failed(error.is_connection_lost()),
            }
        }
        let (connection, tx) = match self.begin_bulk().await {
            Ok(Some(begun)) => begun,
            Ok(None) => return Ok(Vec::new()),
            Err(error) => return failed(error.is_connection_lost()),
        };
        let began_at = Instant::now();
        let error = match self.apply_batch(&tx, &groups, is_default).await {
            #[cfg(feature = "testing")]
            Ok(outcomes) if outcomes.iter().any(|group| self.instance.probe.veto(group).is_some()) => {
                BatchError::Failed
            }
            Ok(outcomes) => {
                let committed = tx.finish().await;
                if is_default && let Some(pause) = self.instance.default_batches().pause_after(began_at.elapsed()) {
                    self.instance.quota.pause_batches(Instant::now() + pause);
                }
                return match committed {
                    Ok(()) => Ok(outcomes),
                    Err(error) => failed(StoreError::from(error).is_connection_lost()),
                };
            }
            Err(error) => error,
        };
        if tx.saw_unshareable_statement() {
            // The refusal may have kept a handler from releasing a session lock.
            tx.discard_connection();
            tx.abort().await;
            drop(connection);
            let reported = eligibility::disable(self.instance).await;
            return failed(reported.is_err_and(|error| error.is_connection_lost()));
        }
        let is_timeout = matches!(error, BatchError::TimedOut(_));
        let is_connection_lost = !is_timeout
            && self.instance.config.keeps_feed_order()
            && tx.execute_unprepared(PROBE).await.is_err_and(|error| is_outage(&error));
        if is_timeout || tx.saw_transient_failure() || tx.saw_failed_statement() {
            // The batch itself may have made a statement fail, which skips a handler's cleanup like a cancellation.
            tx.discard_connection();
            let consumer = &*self.instance.name;
            let size = groups.iter().map(Vec::len).sum::<usize>();
            if is_default {
                tracing::debug!(consumer, size, "statement in a batch failed; processing its events separately");
            } else {
                tracing::warn!(
                    consumer,
                    size,
                    is_timeout,
                    "batch timed out or a statement in it failed; limiting batches"
                );
                self.processor.batch_size().limit(if is_timeout { size / 4 } else { 1 }, Instant::now());
            }
        }
        match error {
            BatchError::TimedOut(Some(session)) => terminate(self.instance, tx, session).await,
            BatchError::NotNext(candidates) if !is_connection_lost => {
                tx.abort().await;
                drop(connection);
                return self.drop_duplicates(&candidates).await.or_else(|error| {
                    failed(matches!(error, AttemptError::Store(error) if error.is_connection_lost()))
                });
            }
            _ => tx.abort().await,
        }
        failed(is_connection_lost)
    }

    /// Returns an outcome for the leading duplicates of each group, or no groups on shutdown.
    ///
    /// A catch-up does not move the subscription, so the feed then delivers its whole backlog again.
    async fn drop_duplicates(&self, groups: &[Vec<Arc<Envelope>>]) -> Result<Vec<Vec<Outcome>>, AttemptError> {
        let Some((_connection, tx)) = self.begin_bulk().await? else { return Ok(Vec::new()) };
        let counts = InboxTx::new(self.instance, &tx).count_duplicates(groups).await;
        tx.abort().await;
        let outcomes = |count| std::iter::repeat_with(|| Outcome::DUPLICATE).take(count).collect();
        Ok(counts?.into_iter().map(outcomes).collect())
    }

    async fn apply_batch(
        &self,
        tx: &Tx,
        groups: &[Vec<Arc<Envelope>>],
        is_default: bool,
    ) -> Result<Vec<Vec<Outcome>>, BatchError> {
        let began_at = Instant::now();
        let mut prefixes = Vec::with_capacity(groups.len());
        let mut unhandled = HashSet::new();
        let mut entry = None;
        for events in groups {
            prefixes.push(self.batchable_prefix(tx, events, &mut entry, &mut unhandled).await?);
        }
        let candidates = prefixes.clone();
        InboxTx::new(self.instance, tx)
            .record_batch(&mut prefixes, &unhandled)
            .await
            .map_err(|_| BatchError::Failed)?;
        if candidates.iter().all(Vec::is_empty) {
            return Err(BatchError::Failed);
        }
        if prefixes.iter().all(Vec::is_empty) {
            return Err(BatchError::NotNext(candidates));
        }
        if is_default {
            // SQLite's write lock is already held. On a server, a slow network must not make batches smaller.
            let started_at = if tx.get_database_backend() == DbBackend::Sqlite { began_at } else { Instant::now() };
            let events = prefixes.pop().unwrap_or_default();
            return Ok(vec![self.handle_default_batch(tx, events, started_at).await?]);
        }
        let session = Session::of(tx).await?;
        let size: usize = prefixes.iter().map(Vec::len).sum();
        let limit = time_limit(session.as_ref());
        let started_at = Instant::now();
        let handlers = async {
            let outcomes = self.handle_batch(tx, prefixes).await?;
            if matches!(session, Some(Session::Postgres { .. })) {
                // Deferred triggers are subject to the limit too.
                tx.execute_unprepared("SET CONSTRAINTS ALL IMMEDIATE").await?;
            }
            Ok::<_, BatchError>(outcomes)
        };
        let finished = timeout(limit, handlers).await;
        // If this task was not polled in time, the handlers may have finished after swallowing a deadlock error.
        let Some(result) = finished.ok().filter(|_| started_at.elapsed() <= limit) else {
            return Err(BatchError::TimedOut(session));
        };
        if result.is_ok() {
            self.processor.batch_size().record_success(size, started_at.elapsed(), limit);
        } else {
            self.processor.batch_size().record_failure(size);
        }
        result
    }

    async fn handle_batch(&self, tx: &Tx, groups: Vec<Vec<Arc<Envelope>>>) -> Result<Vec<Vec<Outcome>>, BatchError> {
        let mut outcomes = Vec::with_capacity(groups.len());
        let mut batch_call = self.processor.handlers().batch_call();
        for events in groups {
            let mut group = Vec::with_capacity(events.len());
            for event in events {
                let delivery = Delivery::new(Arc::clone(&event), Arc::clone(&self.instance.name), 1);
                if let Some(call) = &mut batch_call
                    && self.processor.handlers().collect(call, &delivery).map_err(|_| BatchError::Failed)?
                        == Handling::Accepted
                {
                    let info = AttemptInfo::new(&event, 1);
                    group.push(Outcome::Applied { info, more_due: false, continuity: Continuity::Next });
                    continue;
                }
                group.push(self.handle_in_batch(tx, &delivery).await.ok_or(BatchError::Failed)?);
            }
            outcomes.push(group);
        }
        if let Some(call) = &mut batch_call {
            self.call_batch_handler(tx, call).await?;
        }
        Ok(outcomes)
    }

    /// Handles the only group of a serial projection. The time limit never interrupts a handler, so the connection
    /// stays usable.
    async fn handle_default_batch(
        &self,
        tx: &Tx,
        events: Vec<Arc<Envelope>>,
        started_at: Instant,
    ) -> Result<Vec<Outcome>, BatchError> {
        let limit = self.instance.default_batches().time_limit();
        // The result of a `TestService` must not depend on real time.
        #[cfg(feature = "testing")]
        let limit = if self.instance.probe.is_active() { std::time::Duration::MAX } else { limit };
        let size = events.len();
        let mut outcomes = Vec::with_capacity(size);
        tx.share();
        for event in events {
            if started_at.elapsed() > limit {
                let consumer = &*self.instance.name;
                tracing::debug!(consumer, size, "batch is too slow; processing its events separately");
                break;
            }
            let delivery = Delivery::new(event, Arc::clone(&self.instance.name), 1);
            let Some(outcome) = self.handle_in_batch(tx, &delivery).await else {
                self.instance.default_batches().record_failure();
                return Err(BatchError::Failed);
            };
            outcomes.push(outcome);
        }
        self.instance.default_batches().record_speed(outcomes.len(), started_at.elapsed());
        if outcomes.len() == size { Ok(outcomes) } else { Err(BatchError::Failed) }
    }

    /// Returns `None` if the batch must roll back.
    async fn handle_in_batch(&self, tx: &Tx, delivery: &Delivery) -> Option<Outcome> {
        let event = delivery.event();
        let span = span::deliver(&event.context, &event.event_type, 1, &self.instance.name);
        let outcome = self
            .processor
            .handle(tx, delivery, EffectOutcomes::default(), false, Continuity::Next)
            .instrument(span.clone())
            .await;
        if let Err(AttemptError::Failed(failed)) = &outcome {
            span::fail(&span, failed.failure.error_type());
        }
        outcome.ok().filter(|_| !has_hidden_failure(tx))
    }

    /// Passes the collected events to the batch handler, unless there are none.
    async fn call_batch_handler(&self, tx: &Tx, call: &mut BatchCall) -> Result<(), BatchError> {
        let consumer = &*self.instance.name;
        let size = call.count();
        if size == 0 {
            return Ok(());
        }
        reach(FaultPoint::AfterInbox).await?;
        let span = call.span(consumer);
        let started_at = Instant::now();
        let watched = self.processor.watchdog().watch(None, without_deadlines(call.run(tx)));
        let running = timeout(self.instance.config.handler_timeout, holding_connection(self.instance, watched));
        let (finished, has_emitted) = without_cause(running).instrument(span.clone()).await;
        self.instance.status.record_handler("(batch)", started_at);
        match &finished {
            Ok(Ok(())) => {}
            Ok(Err(failure)) => span::fail(&span, failure.error_type()),
            Err(_) => span::fail(&span, "timeout"),
        }
        let Ok(result) = finished else {
            // Wait for a running statement here, where the batch's time limit still applies.
            tx.execute_unprepared(PROBE).await?;
            return Err(BatchError::TimedOut(None));
        };
        if has_emitted {
            tracing::warn!(consumer, size, "batch handler emitted an event, which needs one cause; pausing batching");
            self.processor.batch_size().limit(1, Instant::now());
        } else if result.is_err() {
            // The error may quote a redacted field. It is stored if an event also fails separately.
            tracing::warn!(consumer, size, "batch handler failed; processing its events separately");
        } else if !has_hidden_failure(tx) {
            return Ok(());
        }
        Err(BatchError::Failed)
    }

    /// Returns the leading events whose special cases a batch supports, and adds the ones without a handler to
    /// `unhandled`. Reads `entry` when it is first needed.
    async fn batchable_prefix(
        &self,
        tx: &Tx,
        events: &[Arc<Envelope>],
        entry: &mut Option<Entry>,
        unhandled: &mut HashSet<Uuid>,
    ) -> Result<Vec<Arc<Envelope>>, BatchError> {
        let mut prefix = Vec::with_capacity(events.len());
        for event in events {
            for case in self.processor.special_cases(event) {
                match case {
                    SpecialCase::UnknownType => {
                        if entry.is_none() {
                            *entry = Some(self.instance.store.registry.get(tx).await.map_err(|_| BatchError::Failed)?);
                        }
                        if entry.as_ref().is_some_and(|Entry { record, now, .. }| {
                            record.needs_handler(&event.event_type) || !record.wait_at(event).is_over(*now)
                        }) {
                            return Ok(prefix);
                        }
                    }
                    SpecialCase::Unhandled => {
                        unhandled.insert(event.context.event_id);
                    }
                    _ => return Ok(prefix),
                }
            }
            prefix.push(Arc::clone(event));
        }
        Ok(prefix)
    }
}

/// Returns whether a batch must fail although its handler has succeeded: a root is unsaved, or the handler may have
/// ignored a conflict or refusal that only the batch has caused.
fn has_hidden_failure(tx: &Tx) -> bool {
    tx.saw_transient_failure() || tx.saw_unshareable_statement() || tx.unsaved().check().is_err()
}

/// Rolls back a batch without waiting for its running statement, unless its session cannot be terminated.
async fn terminate(instance: &Instance, tx: Tx, session: Session) {
    let mut rollback = pin!(tx.abort());
    let result = tokio::select! {
        () = &mut rollback => return,
        result = session.terminate(&instance.db) => result,
    };
    if let Err(error) = result {
        let consumer = &*instance.name;
        let error = chain(&error);
        tracing::debug!(consumer, error, "failed to terminate the session of a batch; waiting for its statement");
    }
    rollback.await;
}
