//! Applies a projection's past events inside the transaction that has cleared its tables and its inbox.
//!
//! The steps are those of a batch for an event that continues its sequence, and those of `processor` for any other. A
//! projection has no effects or sagas, and the first failure ends the transaction, so nothing is retried here.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use sea_orm::{DbErr, TransactionSession as _};
use tokio::time::Instant;
use tracing::Instrument as _;
use uuid::Uuid;

use super::{
    erasure::rejection,
    inbox::{InboxTx, Plan, ReadyEvent, Recorded},
    processor::{Processor, SpecialCase},
};
use crate::{
    consumer::{
        base::{
            arrival,
            config::MAX_BATCH_SIZE,
            outcome::EffectOutcomes,
            types::{
                Abort, AggregateKey, AttemptError, AttemptInfo, Continuity, Failure, Outcome, PriorAttempt, WorkItem,
                key_of,
            },
        },
        instance::shared::Instance,
    },
    db::Tx,
    event::Envelope,
    telemetry::span,
};

pub(crate) struct Refill<'a> {
    processor: &'a Processor,
    instance: &'a Instance,
    tx: &'a Tx,
    /// The event that has failed in an earlier refill, and the number of this attempt.
    retried: Option<(Uuid, u32)>,
    /// The position of each sequence, or `None` once one of its events has been applied singly.
    positions: HashMap<AggregateKey, Option<i64>>,
    finished: usize,
    outcomes: Vec<Outcome>,
}

impl<'a> Refill<'a> {
    pub(crate) fn new(processor: &'a Processor, tx: &'a Tx, retried: Option<(Uuid, u32)>) -> Self {
        let instance = processor.instance();
        Self { processor, instance, tx, retried, positions: HashMap::new(), finished: 0, outcomes: Vec::new() }
    }

    /// Returns how many events precede the one at which [`run`](Self::run) has failed.
    pub(crate) fn finished(&self) -> usize {
        self.finished
    }

    pub(crate) fn into_outcomes(self) -> Vec<Outcome> {
        self.outcomes
    }

    /// Applies `events` in order. After an error, the transaction must roll back.
    pub(crate) async fn run(&mut self, events: &[Arc<Envelope>]) -> Result<(), AttemptError> {
        while let Some(first) = events.get(self.finished) {
            let (batch, unhandled) = self.next_batch(events.get(self.finished..).unwrap_or_default());
            if batch.is_empty() {
                Box::pin(self.apply_singly(first)).await?;
            } else {
                Box::pin(self.apply_batch(batch, &unhandled)).await?;
            }
        }
        Ok(())
    }

    /// Returns the leading events that need no decision, and the IDs of those without a handler.
    fn next_batch(&mut self, events: &[Arc<Envelope>]) -> (Vec<Arc<Envelope>>, HashSet<Uuid>) {
        let (mut batch, mut unhandled) = (Vec::new(), HashSet::new());
        for event in events.iter().take(MAX_BATCH_SIZE) {
            let cases = self.processor.special_cases(event);
            let is_plain = cases.iter().all(|case| matches!(case, SpecialCase::UnknownType | SpecialCase::Unhandled));
            let sequence = event.context.aggregate_sequence;
            match self.positions.entry(key_of(event)).or_insert(Some(0)) {
                Some(position) if is_plain && arrival::is_next(*position, sequence) => *position = sequence,
                _ => break,
            }
            if cases.iter().any(|case| matches!(case, SpecialCase::Unhandled)) {
                unhandled.insert(event.context.event_id);
            }
            batch.push(Arc::clone(event));
        }
        (batch, unhandled)
    }

    async fn apply_batch(&mut self, batch: Vec<Arc<Envelope>>, unhandled: &HashSet<Uuid>) -> Result<(), AttemptError> {
        let size = batch.len();
        let mut groups = [batch];
        InboxTx::new(self.instance, self.tx).record_batch(&mut groups, unhandled).await?;
        let [batch] = groups;
        if batch.len() != size {
            return Err(DbErr::Custom("the inbox has changed during the rebuild".into()).into());
        }
        let started_at = Instant::now();
        for event in &batch {
            let outcome = self.handle(self.tx, event, false, Continuity::Next).await?;
            self.outcomes.push(outcome);
            self.finished += 1;
        }
        self.instance.default_batches().record_speed(size, started_at.elapsed());
        Ok(())
    }

    /// Applies or parks one event, and then applies the parked events that have waited for it.
    async fn apply_singly(&mut self, event: &Arc<Envelope>) -> Result<(), AttemptError> {
        self.positions.insert(key_of(event), None);
        let mut next = Some(WorkItem::Delivery(Arc::clone(event)));
        while let Some(item) = next.take() {
            let prior = PriorAttempt::None;
            let plan = InboxTx::new(self.instance, self.tx).plan(&item, &prior, false).await?;
            let outcome = match plan {
                Plan::Commit(Outcome::Parked { reason, .. }) if reason.is_own_problem() => {
                    let problem = format!("the event would be parked as `{}`", reason.into_str());
                    return Err(self.failed(event, Failure::Unreadable(problem)));
                }
                Plan::Commit(outcome) => outcome,
                Plan::Apply(ready) => self.apply(&ready).await?,
                Plan::Retry(retry) => self.apply(&retry.ready).await?,
                // Only the deliveries of a broker need this.
                Plan::ReadLog(_) | Plan::GiveUp(_) => return Err(AttemptError::Abort(Abort::Superseded)),
            };
            next = outcome.has_more_due().then(|| WorkItem::Parked(item.key()));
            self.outcomes.push(outcome);
        }
        self.finished += 1;
        Ok(())
    }

    async fn apply(&self, ready: &ReadyEvent) -> Result<Outcome, AttemptError> {
        let Self { processor, instance, tx, .. } = *self;
        let Recorded { is_duplicate, more_due } = InboxTx::new(instance, tx).record(ready).await?;
        if is_duplicate {
            return Ok(Outcome::Duplicate { more_due });
        }
        let event = &ready.event;
        let event_id = event.context.event_id;
        for case in processor.special_cases(event) {
            match case {
                SpecialCase::Refused(failure) => return Err(self.failed(event, failure)),
                SpecialCase::Blocking => {
                    processor.watchdog().forget(event_id);
                    let problem = "the handler blocked its thread for longer than `handler_timeout`";
                    return Err(self.failed(event, Failure::Unreadable(problem.into())));
                }
                SpecialCase::Unhandled => {
                    instance.store.processed.mark_unhandled(tx, &event.event_type, event_id).await?;
                }
                SpecialCase::Erasure => {
                    instance.store.erasures.apply(tx, event).await?;
                }
                // The types in the stored record are those that the reset replaces, so an unknown one need not wait.
                _ => {}
            }
        }
        if event.is_erased() {
            return self.handle_erased(ready, more_due).await;
        }
        self.handle(tx, event, more_due, ready.continuity(instance)).await
    }

    /// Omits an erased event that can no longer be decoded. Another handler may have written its rows by then.
    async fn handle_erased(&self, ready: &ReadyEvent, more_due: bool) -> Result<Outcome, AttemptError> {
        let continuity = ready.continuity(self.instance);
        let savepoint = self.tx.savepoint().await?;
        let result = self.handle(&savepoint, &ready.event, more_due, continuity).await;
        let failed = match result {
            Ok(outcome) => {
                savepoint.commit().await?;
                return Ok(outcome);
            }
            Err(AttemptError::Failed(failed)) if matches!(failed.failure, Failure::Decode(_)) => failed,
            Err(error) => return Err(error),
        };
        savepoint.rollback().await?;
        if rejection(self.instance, self.tx, &failed).await?.is_none() {
            return Err(AttemptError::Failed(failed));
        }
        InboxTx::new(self.instance, self.tx).omit(ready, Some(&failed.failure)).await?;
        Ok(Outcome::Applied { info: failed.info, more_due, continuity })
    }

    async fn handle(
        &self,
        tx: &Tx,
        event: &Arc<Envelope>,
        more_due: bool,
        continuity: Continuity,
    ) -> Result<Outcome, AttemptError> {
        let Instance { name, shutdown, .. } = self.instance;
        if shutdown.is_cancelled() {
            return Err(AttemptError::Abort(Abort::Shutdown));
        }
        let attempt = self.attempt(event);
        let delivery = self.instance.delivery(Arc::clone(event), attempt);
        let span = span::deliver(&event.context, &event.event_type, attempt, name);
        tx.share();
        let handlers = self.processor.handle(tx, &delivery, EffectOutcomes::default(), more_due, continuity);
        let result = Box::pin(handlers.instrument(span.clone())).await;
        tx.unshare();
        if tx.saw_unshareable_statement() {
            // The refusal may have kept a handler from releasing a session lock.
            self.tx.discard_connection();
            self.instance.default_batches().disable();
            return Err(AttemptError::Abort(Abort::Superseded));
        }
        if let Err(AttemptError::Failed(failed)) = &result {
            span::fail(&span, failed.failure.error_type());
        }
        let outcome = result?;
        // The handler may have ignored a failed statement, or left a root unsaved.
        tx.check_committable().await.map_err(|error| self.failed(event, Failure::Handler(Box::new(error))))?;
        Ok(outcome)
    }

    fn attempt(&self, event: &Envelope) -> u32 {
        self.retried.filter(|(id, _)| *id == event.context.event_id).map_or(1, |(_, attempt)| attempt)
    }

    fn failed(&self, event: &Arc<Envelope>, failure: Failure) -> AttemptError {
        AttemptError::failed(AttemptInfo::new(event, self.attempt(event)), failure)
    }
}
