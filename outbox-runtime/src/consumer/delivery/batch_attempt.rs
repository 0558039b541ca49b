//! Records the events of a batch and calls their handlers, inside the batch's transaction.
//!
//! A batch holds the locks of all its events until it commits, so its handlers have a time limit. An explicit batch is
//! interrupted at that limit. A projection's default batch is only checked between two events.
//!
//! A batch handler is an ordinary handler whose calls a batch can merge. It is its consumer's only handler, so a batch
//! needs one call. That call has no single cause, so the batch fails if it stores an event. Every other path calls the
//! handler with one event, so retries and effects need no special case.

use std::sync::Arc;

use sea_orm::{ConnectionTrait as _, DbBackend, DbErr};
use tokio::time::{Instant, timeout};
use tracing::Instrument as _;

use super::{
    batch_call::BatchCall,
    batchable::{Batchable, batchable_prefixes},
    batching::time_limit,
    inbox::InboxTx,
    processor::Processor,
    timeout::holding_connection,
};
use crate::{
    consumer::{
        base::{
            delivery::Delivery,
            outcome::EffectOutcomes,
            types::{AttemptError, AttemptInfo, Continuity, Handling, Outcome},
        },
        instance::shared::Instance,
    },
    db::{PROBE, Session, Tx, without_deadlines},
    event::Envelope,
    fault::{FaultPoint, reach},
    telemetry::{propagation::without_cause, span},
};

/// Why a batch did not commit. Processing its events individually reveals the details.
pub(super) enum BatchError {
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

/// Applies the events of a batch in a transaction that the caller commits or rolls back.
pub(super) struct BatchAttempt<'a> {
    processor: &'a Processor,
    instance: &'a Instance,
}

impl<'a> BatchAttempt<'a> {
    pub(super) fn new(processor: &'a Processor) -> Self {
        Self { processor, instance: processor.instance() }
    }

    /// Applies a prefix of each group, and returns the outcomes per group.
    pub(super) async fn apply_batch(
        &self,
        tx: &Tx,
        groups: &[Vec<Arc<Envelope>>],
        is_default: bool,
    ) -> Result<Vec<Vec<Outcome>>, BatchError> {
        let began_at = Instant::now();
        let Batchable { mut prefixes, unhandled } =
            batchable_prefixes(self.processor, tx, groups).await.map_err(|_| BatchError::Failed)?;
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
                let delivery = self.instance.delivery(Arc::clone(&event), 1);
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
            let delivery = self.instance.delivery(event, 1);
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
}

/// Returns whether a batch must fail although its handler has succeeded: a root is unsaved, or the handler may have
/// ignored a conflict or refusal that only the batch has caused.
fn has_hidden_failure(tx: &Tx) -> bool {
    tx.saw_transient_failure() || tx.saw_unshareable_statement() || tx.unsaved().check().is_err()
}
