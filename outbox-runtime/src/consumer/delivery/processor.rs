//! The path of a delivery, from top to bottom.
//!
//! 1. `run_transaction` locks the aggregate and decides what to do. A duplicate or an early event ends here.
//! 2. `record_and_handle` records the event as processed. If it has effects, `attempt` rolls back and runs them, and
//!    the next attempt continues. A superseded occurrence ends here.
//! 3. `handle` calls the handlers and sagas.
//! 4. `run_transaction` commits. After a failure it rolls back, and the next transaction parks the event,
//!    or runs [`give_up`].
//!
//! A handler's error gains one fact at each level. A [`Failure`] has its cause, and a [`FailedAttempt`] adds the event
//! and the attempt. An [`AttemptError`] tells whether the handler or the database is at fault, and a [`Setback`] adds
//! whether a conflict occurred.
//!
//! `batch_attempt` takes the same steps for several events at once.
//!
//! An interrupted handler's connection is closed, because a rollback does not release session locks.

use std::sync::Arc;

use futures_util::FutureExt as _;
use sea_orm::{ConnectionTrait as _, DbErr, TransactionSession as _};
use tokio::time::{Instant, timeout};
use tracing::Instrument as _;

use super::{
    batching::{BatchLimits, BatchSize},
    dispatch::Handlers,
    erasure::{Rejection, rejection},
    first_sequence,
    gate::GATE,
    give_up,
    handler::ResetFn,
    inbox::{InboxTx, ParkedRetry, Plan, ReadyEvent, Recorded},
    sender::Sender,
    supersession::{self, SupersessionDecision},
    timeout::{holding_connection, timed_out, with_pool_hint},
    watchdog::Watchdog,
};
use crate::{
    consumer::{
        base::{
            delivery::Delivery,
            outcome::{EffectOutcome, EffectOutcomes},
            suspects::Precaution,
            types::{
                Abort, AttemptError, AttemptInfo, CompletedEffects, Continuity, FailedAttempt, Failure, Handling,
                Interest, Outcome, PriorAttempt, WorkItem,
            },
        },
        effects::EffectContext,
        history::unlinked,
        instance::{
            retry::{Retry, Setback},
            shared::Instance,
        },
    },
    db::{
        ConnectionPermit, ConnectionRef, PROBE, StoreError, Tx, TxError, copy, default_options, in_effects, is_outage,
        without_deadlines,
    },
    event::{
        ANY_EVENT_TYPE, DecodeError, Envelope, LOCAL_EVENT, SKIPPED_EVENT, UNREADABLE_EVENT, changes::CHANGED_EVENT,
        is_erasure, job::is_job, reply_to, secret,
    },
    fault::{FaultPoint, reach},
    store::inbox::{
        record::{MAX_WAIT, Record, Wait},
        secrets,
    },
    telemetry::span,
};

/// How a transaction ends, unless it fails.
enum Ending {
    Commit(Outcome),
    /// It rolls back, and the next attempt follows this work.
    Prepare(Preparation),
    /// It commits only its claim of a parked event's retry, and the next attempt follows this work.
    Claim(Preparation),
}

/// Work that an event needs first, outside any transaction.
enum Preparation {
    /// Running its external effects.
    Effects { info: AttemptInfo, delivery: Delivery },
    /// Reading the first owed number of its sequence from the log.
    ReadLog(Arc<Envelope>),
    /// Reading the newest occurrence of its schedule from the log.
    FindNewer(Arc<Envelope>),
    /// Adding its type to the record's unlogged types.
    UnloggedType(Arc<Envelope>),
    /// Storing how long to wait for a release that links its type.
    UnlinkedType(Arc<Envelope>),
}

/// A reason why an event needs more than a call of its handlers. A delivery deals with them in this order.
pub(super) enum SpecialCase {
    /// Its arrival needs a decision that a batch does not make.
    Irregular,
    /// It fails without reaching a handler.
    Refused(Failure),
    /// An earlier attempt has blocked its thread.
    Blocking,
    Suspect(Precaution),
    /// This release has no handler for it. It is parked if the consumer's record lists its type, or if a newer release
    /// may handle it. A cached record could predate the release that emitted the event.
    UnknownType,
    /// It is recorded as unhandled, for a release that adds a handler.
    Unhandled,
    /// It is erased, and would otherwise run effects or start a saga.
    OmittedEffects,
    /// Its secret is gone, so any effects are omitted, and verification reports it.
    LostSecret,
    /// Its effects run first unless they are omitted, and their handlers get the outcomes.
    Effects,
    /// It has secrets, which the errors and responses of its attempts may quote.
    Secret,
    /// It clears the inbox's copies. If it was parked, earlier events may have stored errors and responses since.
    Erasure,
}

/// Applies events with a consumer's handlers.
#[derive(Debug)]
pub(crate) struct Processor {
    instance: Arc<Instance>,
    handlers: Handlers,
    batch_size: BatchSize,
    watchdog: Arc<Watchdog>,
}

impl Processor {
    pub(crate) fn new(instance: Instance, handlers: Handlers) -> Self {
        let config = &instance.config;
        let batch_size = BatchSize::new(config.max_batch_size());
        let watchdog = Watchdog::start(instance.status.clone(), config.handler_timeout);
        Self { instance: Arc::new(instance), handlers, batch_size, watchdog }
    }

    /// Returns the current limits of a batch.
    pub(crate) fn batch_limits(&self) -> BatchLimits {
        if self.instance.config.batches_by_default() {
            return BatchLimits { min: 1, max: self.instance.default_batches().size(Instant::now()) };
        }
        self.batch_size.get(Instant::now())
    }

    pub(crate) fn instance(&self) -> &Instance {
        &self.instance
    }

    pub(crate) fn handlers(&self) -> &Handlers {
        &self.handlers
    }

    pub(super) fn batch_size(&self) -> &BatchSize {
        &self.batch_size
    }

    pub(super) fn watchdog(&self) -> &Watchdog {
        &self.watchdog
    }

    pub(crate) fn custom_reset(&self) -> Option<&ResetFn> {
        self.handlers.reset.as_ref()
    }

    /// Returns the sender of an index for the turn that begins with `record`.
    pub(crate) fn sender(&self, record: &Record) -> Option<Sender> {
        let index = self.handlers.index.clone()?;
        Some(Sender::new(index, Arc::clone(&self.instance), Arc::clone(&self.watchdog), record.clone()))
    }

    /// Runs one transaction for `item`. If that needs work outside a transaction first, does that work instead.
    ///
    /// Pass a setback to [`Retry::decide`], and continue with the same `prior` and `retry`.
    pub(crate) async fn attempt<'a>(
        &self,
        item: &WorkItem,
        prior: &mut PriorAttempt,
        retry: &mut Retry<'a>,
    ) -> Result<Outcome, Setback<'a>> {
        let is_new = matches!(prior, PriorAttempt::None);
        let connection = tokio::select! {
            biased;
            permit = retry.acquire_connection() => permit,
            () = self.instance.shutdown.cancelled(), if is_new => return Err(Abort::Shutdown.into()),
        };
        let preparation = match self.run_transaction(item, prior, connection).await? {
            Ending::Commit(outcome) => {
                if let WorkItem::Delivery(event) | WorkItem::Postponed(event) = item {
                    self.instance.config.report_secret(event);
                }
                return Ok(outcome);
            }
            Ending::Prepare(preparation) | Ending::Claim(preparation) => preparation,
        };
        match preparation {
            Preparation::ReadLog(event) => first_sequence::store(&self.instance, &event).await?,
            Preparation::FindNewer(event) => supersession::read_log(&self.instance, &event).await?,
            Preparation::UnloggedType(event) => {
                self.instance.store_unlogged_type(&event).await.map_err(AttemptError::Store)?;
            }
            Preparation::UnlinkedType(event) => {
                let _connection = self.instance.quota.acquire().await;
                unlinked::set_deadline(&self.instance, &event).await.map_err(AttemptError::Store)?;
            }
            Preparation::Effects { info, delivery } => match self.run_effects(info, &delivery).await {
                Ok(completed) => *prior = PriorAttempt::EffectsCompleted(completed),
                Err(AttemptError::Failed(failed)) => {
                    let connection = retry.acquire_connection().await;
                    return Err(self.classify_failure(failed, prior, connection).await);
                }
                Err(error) => return Err(error.into()),
            },
        }
        Err(Setback::Prepared)
    }

    /// Distinguishes the rejection of an erased aggregate's event from other failures.
    async fn classify_failure<'a>(
        &self,
        failed: FailedAttempt,
        prior: &PriorAttempt,
        connection: ConnectionPermit<'a>,
    ) -> Setback<'a> {
        let was_omitting = failed.info.event().and_then(|event| prior.rejection(event, failed.info.attempt)).is_some();
        let found = rejection(&self.instance, &ConnectionRef::pool(&self.instance.db), &failed).await;
        let error = match found {
            Ok(Some(kind)) if !was_omitting => return Setback::Erased { failed, is_final: kind == Rejection::Final },
            Ok(_) => AttemptError::Failed(failed),
            Err(error) => error.into(),
        };
        Setback::Error { error, is_transient: false, connection: Some(connection) }
    }

    async fn run_effects(&self, info: AttemptInfo, delivery: &Delivery) -> Result<CompletedEffects, AttemptError> {
        let instance = Arc::clone(&self.instance);
        let event = Arc::clone(delivery.event());
        let span = span::effects(&event.context, &event.event_type, info.attempt, &self.instance.name);
        let context = Arc::new(EffectContext::new(instance, event));
        #[cfg(feature = "testing")]
        let _shift = self.instance.probe.shift_clock();
        // Releasing the connection may have woken a task that only this thread can run, and the closure may block it.
        tokio::task::yield_now().await;
        // Boxing keeps the future of every delivery small and its type shallow.
        let effects = self.handlers.run_effects(delivery, &context).instrument(span.clone()).boxed();
        let effects = without_deadlines(in_effects(&self.instance.db, effects));
        let finished = tokio::select! {
            biased;
            result = self.watchdog.watch(Some(info.event_id), effects) => Some(result),
            () = context.expired() => None,
        };
        let result = match finished {
            Some(result) => result,
            None => Err(timed_out(&self.instance, &info, None).await),
        };
        // An interruption takes precedence, because the closure may have ignored or wrapped its error.
        if let Some(error) = context.take_interruption() {
            return Err(error);
        }
        let outcomes = result.map_err(|failure| {
            span::fail(&span, failure.error_type());
            AttemptError::failed(info, failure)
        })?;
        Ok(CompletedEffects { event: Arc::clone(delivery.event()), outcomes, observed_steps: context.observed_steps() })
    }

    async fn run_transaction<'a>(
        &self,
        item: &WorkItem,
        prior: &PriorAttempt,
        connection: ConnectionPermit<'a>,
    ) -> Result<Ending, Setback<'a>> {
        if let WorkItem::Delivery(event) | WorkItem::Postponed(event) = item
            && self.instance.lacks_unlogged_type(event)
        {
            return Ok(Ending::Prepare(Preparation::UnloggedType(Arc::clone(event))));
        }
        let db = &self.instance.db;
        let tx = match Tx::open(db, default_options(db)).await {
            Ok(tx) => tx,
            Err(error) => {
                let is_transient = error.is_transient(db);
                return Err(Setback::Error { error: error.into(), is_transient, connection: Some(connection) });
            }
        };
        let is_unhandled = matches!(item, WorkItem::Delivery(event)
            if matches!(prior, PriorAttempt::None) && self.records_as_unhandled(self.interest(event)));
        let inbox = InboxTx::new(&self.instance, &tx);
        let may_give_up = prior.failed().is_some_and(|failed| self.handlers.may_give_up(failed));
        let plan = inbox.giving_up(may_give_up).plan(item, prior, is_unhandled).await;
        let is_giving_up = matches!(plan, Ok(Plan::GiveUp(_)));
        let mut result = match plan {
            Ok(Plan::Commit(outcome)) => Ok(Ending::Commit(outcome)),
            Ok(Plan::ReadLog(event)) => Ok(Ending::Prepare(Preparation::ReadLog(event))),
            Ok(Plan::Apply(ready)) => self.apply(&tx, &ready, prior).await,
            Ok(Plan::Retry(retry)) => self.retry_parked(&tx, retry, prior).await,
            Ok(Plan::GiveUp(ready)) => give_up::run(&self.instance, &self.handlers, &self.watchdog, &tx, &ready, prior)
                .await
                .map(Ending::Commit),
            Err(error) => Err(error),
        };
        if matches!((item, &result), (WorkItem::Parked(_), Ok(Ending::Commit(_))))
            && !is_giving_up
            && self.handlers.has_effects()
            && let Err(error) = inbox.release_retry(prior).await
        {
            result = Err(error.into());
        }
        #[cfg(feature = "testing")]
        let result = match &result {
            Ok(Ending::Commit(outcome)) => self.instance.probe.veto(std::slice::from_ref(outcome)),
            _ => None,
        }
        .map_or(result, Err);
        let mut is_transient = tx.saw_transient_failure();
        let error = match result {
            Ok(Ending::Commit(outcome)) => {
                let Err(error) = tx.finish().await else { return Ok(Ending::Commit(outcome)) };
                is_transient |= error.is_transient(db);
                classify_commit_error(outcome, error, is_transient)
            }
            Ok(claim @ Ending::Claim(_)) => {
                let Err(error) = tx.finish().await else { return Ok(claim) };
                is_transient |= error.is_transient(db);
                error.into()
            }
            Ok(preparation) => {
                tx.abort().await;
                return Ok(preparation);
            }
            Err(error) => {
                let error = detect_disconnect(&tx, error).await;
                tx.abort().await;
                error
            }
        };
        let error = if is_giving_up { give_up::blame(error, prior) } else { error };
        Err(match error {
            AttemptError::Failed(failed) if !is_transient => self.classify_failure(failed, prior, connection).await,
            error => Setback::Error { error, is_transient, connection: Some(connection) },
        })
    }

    /// Applies a parked event in a savepoint, so that a failure can be recorded before the position lock is released.
    ///
    /// Otherwise another instance would find the event still due and repeat the attempt, or the failure could overwrite
    /// a concurrent repair.
    async fn retry_parked(&self, tx: &Tx, retry: ParkedRetry, prior: &PriorAttempt) -> Result<Ending, AttemptError> {
        let savepoint = tx.savepoint().await?;
        let result = self.apply(&savepoint, &retry.ready, prior).await;
        let error = match result {
            Ok(Ending::Commit(outcome)) => {
                let Err(error) = savepoint.check_committable().await else {
                    let Err(error) = savepoint.commit().await else { return Ok(Ending::Commit(outcome)) };
                    let is_transient = tx.saw_transient_failure();
                    return Err(classify_commit_error(outcome, TxError::from_commit(error), is_transient));
                };
                classify_commit_error(outcome, error, false)
            }
            Ok(Ending::Prepare(effects @ Preparation::Effects { .. })) => {
                savepoint.rollback().await?;
                InboxTx::new(&self.instance, tx).claim_retry(retry.ready.event.context.event_id).await?;
                return Ok(Ending::Claim(effects));
            }
            Ok(preparation) => return Ok(preparation),
            Err(error) => error,
        };
        let failed = match error {
            AttemptError::Failed(failed) if !savepoint.saw_transient_failure() => failed,
            error => return Err(error),
        };
        let is_usable = savepoint.rollback().await.is_ok() && tx.raw().await.is_ok();
        let gives_up = self.handlers.may_give_up(&failed) && retry.is_ended_by(&failed.failure, &self.instance);
        if !is_usable || gives_up || rejection(&self.instance, tx, &failed).await?.is_some() {
            // Roll back everything and leave the failure to the next transaction.
            return Err(AttemptError::Failed(failed));
        }
        InboxTx::new(&self.instance, tx).record_failure(retry, &failed.failure).await.map(Ending::Commit)
    }

    async fn apply(&self, tx: &Tx, ready: &ReadyEvent, prior: &PriorAttempt) -> Result<Ending, AttemptError> {
        // An operator may have parked or replaced the event.
        if self.instance.lacks_unlogged_type(&ready.event) {
            return Ok(Ending::Prepare(Preparation::UnloggedType(Arc::clone(&ready.event))));
        }
        let span = span::deliver(&ready.event.context, &ready.event.event_type, ready.attempt, &self.instance.name);
        let result = self.record_and_handle(tx, ready, prior).instrument(span.clone()).await;
        if let Err(AttemptError::Failed(failed)) = &result {
            span::fail(&span, failed.failure.error_type());
        }
        result
    }

    async fn record_and_handle(
        &self,
        tx: &Tx,
        ready: &ReadyEvent,
        prior: &PriorAttempt,
    ) -> Result<Ending, AttemptError> {
        let inbox = InboxTx::new(&self.instance, tx);
        let Recorded { is_duplicate, more_due } = inbox.record(ready).await?;
        if is_duplicate {
            return Ok(Ending::Commit(Outcome::Duplicate { more_due }));
        }
        let event = &ready.event;
        let attempt = ready.attempt;
        let failed = |failure| AttemptError::failed(AttemptInfo::new(event, attempt), failure);
        if let Some(failure) = prior.rejection(event, attempt) {
            inbox.omit(ready, Some(failure)).await?;
            let info = AttemptInfo::new(event, attempt);
            let continuity = ready.continuity(&self.instance);
            return Ok(Ending::Commit(Outcome::Applied { info, more_due, continuity }));
        }
        // An attempt whose effects have run is completed.
        if self.instance.is_supersedable(event) && prior.completed_effects(event).is_none() {
            match supersession::decide(&self.instance, tx, event).await? {
                SupersessionDecision::Attempt => {}
                SupersessionDecision::ReadLog => return Ok(Ending::Prepare(Preparation::FindNewer(Arc::clone(event)))),
                SupersessionDecision::Superseded => {
                    let info = AttemptInfo::new(event, attempt);
                    let continuity = ready.continuity(&self.instance);
                    return Ok(Ending::Commit(Outcome::Superseded { info, more_due, continuity }));
                }
            }
        }
        let Instance { name, store, .. } = &*self.instance;
        if self.instance.is_supersedable(event) {
            store.occurrences.clear_failing(tx, &event.context).await?;
        }
        let event_id = event.context.event_id;
        let delivery = self.instance.delivery(Arc::clone(event), attempt);
        let mut effects = EffectOutcomes::default();
        for case in self.special_cases(event) {
            match case {
                SpecialCase::Irregular => {}
                SpecialCase::Refused(failure) => return Err(failed(failure)),
                SpecialCase::Blocking => {
                    self.watchdog.forget(event_id);
                    let problem =
                        "the handler blocked its thread for longer than `handler_timeout`; use `spawn_blocking`";
                    return Err(failed(Failure::Unreadable(problem.into())));
                }
                SpecialCase::Suspect(precaution) => {
                    return Err(AttemptError::Suspect(AttemptInfo::new(event, attempt), precaution));
                }
                SpecialCase::UnknownType => {
                    let entry = store.registry.get(tx).await.map_err(AttemptError::Store)?;
                    if entry.record.needs_handler(&event.event_type) {
                        return Err(failed(Failure::Decode(DecodeError::UnknownType {
                            event_type: event.event_type.clone(),
                        })));
                    }
                    match entry.record.wait_at(event) {
                        Wait::Undecided => return Ok(Ending::Prepare(Preparation::UnlinkedType(Arc::clone(event)))),
                        wait if !wait.is_over(entry.now) => return Err(failed(unlinked_type(&event.event_type))),
                        _ => {}
                    }
                }
                SpecialCase::Unhandled => {
                    if !ready.is_unhandled {
                        store.processed.mark_unhandled(tx, &event.event_type, event_id).await?;
                    }
                }
                SpecialCase::OmittedEffects => inbox.omit(ready, None).await?,
                SpecialCase::LostSecret => {
                    store.processed.mark_unhandled(tx, &event.event_type, event_id).await?;
                    // An operator may have queued it again, although its handlers have run.
                    if !store.erasures.omit(tx, event, true).await? {
                        let info = AttemptInfo::new(event, attempt);
                        let continuity = ready.continuity(&self.instance);
                        return Ok(Ending::Commit(Outcome::Unhandled { info, more_due, continuity }));
                    }
                    tracing::warn!(consumer = &**name, %event_id, "event has lost its secret; omitting any effects");
                }
                SpecialCase::Secret => secrets::clear_copies(tx, name, event_id).await?,
                SpecialCase::Effects => {
                    let Some(outcomes) = self.effect_outcomes(tx, &delivery, prior).await? else {
                        let info = AttemptInfo::new(event, attempt);
                        return Ok(Ending::Prepare(Preparation::Effects { info, delivery }));
                    };
                    effects = outcomes;
                }
                SpecialCase::Erasure => {
                    store.erasures.apply(tx, event).await?;
                }
            }
        }
        let started_at = Instant::now();
        let outcome = self.handle(tx, &delivery, effects, more_due, ready.continuity(&self.instance)).await?;
        if self.instance.config.batches_by_default() && matches!(outcome, Outcome::Applied { .. }) {
            self.instance.default_batches().record_speed(1, started_at.elapsed());
        }
        Ok(Ending::Commit(outcome))
    }

    /// Returns the outcomes for the handlers, or `None` if the effects have yet to run.
    async fn effect_outcomes(
        &self,
        tx: &Tx,
        delivery: &Delivery,
        prior: &PriorAttempt,
    ) -> Result<Option<EffectOutcomes>, AttemptError> {
        let event = delivery.event();
        if self.instance.config.omits_effects(event) || self.instance.config.lacks_secret(event) {
            return Ok(Some(self.handlers.same_outcomes(&EffectOutcome::Erased)));
        }
        if copy::is_enabled() {
            return Ok(Some(self.handlers.same_outcomes(&EffectOutcome::DatabaseCopy)));
        }
        let Some(completed) = prior.completed_effects(event) else { return Ok(None) };
        // No lock was held while the closures ran, so another instance may have applied an erasure that has left the
        // event unchanged but has cleared a response. The position lock now excludes further erasures.
        let erased = self.instance.store.effects(delivery.event_id()).erased_steps(tx).await?;
        if erased.iter().any(|step| completed.observed_steps.contains(step)) {
            return Ok(Some(self.handlers.same_outcomes(&EffectOutcome::Erased)));
        }
        Ok(Some(completed.outcomes.clone()))
    }

    /// Lists the special cases of an event, for both single deliveries and batches.
    pub(super) fn special_cases(&self, event: &Envelope) -> Vec<SpecialCase> {
        let instance @ Instance { config, sagas, .. } = &*self.instance;
        // Finding the effects decodes the payload, which may be what blocks or crashes the process.
        if let Some(obstacle) = self.obstacle(event) {
            return vec![obstacle];
        }
        let has_effects = match self.handlers.has_effects_for(event) {
            Ok(has_effects) => has_effects,
            Err(failure) => return vec![SpecialCase::Refused(failure)],
        };
        let is_skipped = event.event_type == SKIPPED_EVENT;
        let interest = self.interest(event);
        let mut cases = Vec::new();
        if is_skipped
            || event.is_erased()
            || event.context.is_foreign()
            || instance.is_for_another(event)
            || instance.is_supersedable(event)
            || instance.turn_for(event.context.ordering_key()).precedes_start(event)
        {
            cases.push(SpecialCase::Irregular);
        }
        if interest != Interest::Handled
            && !is_skipped
            && event.event_type != LOCAL_EVENT
            && !config.knows_event_type(&event.event_type)
            && self.handlers.is_unknown(event)
        {
            cases.push(SpecialCase::UnknownType);
        }
        if self.records_as_unhandled(interest)
            || (interest == Interest::Inspected && is_erasure(event) && self.handlers.is_unknown(event))
        {
            cases.push(SpecialCase::Unhandled);
        }
        if config.omits_effects(event) && (has_effects || sagas.iter().any(|saga| saga.is_started_by(event))) {
            cases.push(SpecialCase::OmittedEffects);
        } else if interest == Interest::Handled && config.lacks_secret(event) {
            cases.push(SpecialCase::LostSecret);
        }
        cases.extend(has_effects.then_some(SpecialCase::Effects));
        let has_secrets = interest != Interest::Unhandled && !config.hides_secrets(event) && secret::is_secret(event);
        cases.extend(has_secrets.then_some(SpecialCase::Secret));
        cases.extend(is_erasure(event).then_some(SpecialCase::Erasure));
        cases
    }

    /// An index needs no such record, because it is filled again when it gains a type.
    fn records_as_unhandled(&self, interest: Interest) -> bool {
        interest == Interest::Unhandled && !self.instance.config.is_index()
    }

    /// Returns the special case that keeps the event from all application code, if any.
    fn obstacle(&self, event: &Envelope) -> Option<SpecialCase> {
        let config = &self.instance.config;
        let producer = &event.context.producer_id;
        let refuse = |problem| Some(SpecialCase::Refused(Failure::Unreadable(problem)));
        if event.context.is_foreign() && !config.accept_foreign_events {
            let remedy = "set `ConsumerBuilder::accept_foreign_events` and retry it";
            refuse(format!("event was not produced by an outbox; {remedy}"))
        } else if event.event_type == SKIPPED_EVENT {
            // A skip must be able to end the quarantine.
            None
        } else if !config.accepts_producer(producer) && event.event_type != UNREADABLE_EVENT {
            refuse(format!(
                "the consumer does not accept producer `{producer}`; skip the event, or add the producer to \
                 `ConsumerBuilder::accept_producers` and retry it"
            ))
        } else if !config.is_ordered()
            && !config.is_index()
            && is_saga_command(event)
            && config.event_types.contains(&*event.event_type)
        {
            let problem =
                "an unordered consumer cannot handle a saga's command, because a compensation could overtake it";
            refuse(format!("{problem}; remove `ConsumerBuilder::unordered` and retry it"))
        } else if self.watchdog.has_blocked(event.context.event_id) {
            Some(SpecialCase::Blocking)
        } else {
            self.precaution(event).map(SpecialCase::Suspect)
        }
    }

    /// Returns the precaution against a crash that the event still needs.
    pub(crate) fn precaution(&self, event: &Envelope) -> Option<Precaution> {
        let precaution = self.instance.suspects().precaution(&event.context)?;
        // Parking an unhandled event reads its omitted payload.
        let may_crash = self.interest(event) != Interest::Unhandled || event.omitted_bytes().is_some();
        (may_crash && !GATE.is_isolating(event.context.event_id)).then_some(precaution)
    }

    pub(crate) fn interest(&self, event: &Envelope) -> Interest {
        let config = &self.instance.config;
        // Asking the handlers may decode the payload, which the loop should not do for every event.
        let inspects_all = config.parks_unknown_types || config.event_types.contains(ANY_EVENT_TYPE);
        // A set without listed types may decide by the payload or the headers.
        let is_undecided = config.has_unlisted_types && event.omitted_bytes().is_some();
        let may_decode = || is_undecided || !self.handlers.is_unknown(event);
        if config.event_types.contains(event.event_type.as_str()) || (!inspects_all && may_decode()) {
            Interest::Handled
        } else if event.event_type != CHANGED_EVENT && (inspects_all || event.event_type.starts_with("outbox.")) {
            Interest::Inspected
        } else {
            Interest::Unhandled
        }
    }

    /// Calls the handlers for an event that `tx` has recorded as processed.
    pub(super) async fn handle(
        &self,
        tx: &Tx,
        delivery: &Delivery,
        effects: EffectOutcomes,
        more_due: bool,
        continuity: Continuity,
    ) -> Result<Outcome, AttemptError> {
        reach(FaultPoint::AfterInbox).await?;
        let limit = self.instance.config.handler_timeout;
        let handlers = without_deadlines(self.handlers.dispatch(&self.instance, delivery, effects, tx));
        let event = delivery.event();
        let started_at = Instant::now();
        let watched = self.watchdog.watch(Some(event.context.event_id), handlers);
        let finished = timeout(limit, holding_connection(&self.instance, watched)).await;
        if matches!(finished, Ok(Ok(Handling::Accepted) | Err(Failure::Handler(_))) | Err(_)) {
            // A catch-all handler can receive any number of types, so only declared ones become labels.
            let declared = self.instance.config.event_types.get(event.event_type.as_str());
            self.instance.status.record_handler(declared.copied().unwrap_or("(other)"), started_at);
        }
        let info = AttemptInfo::new(event, delivery.attempt());
        let Ok(result) = finished else {
            let failure = timed_out(&self.instance, &info, Some(tx)).await;
            return Err(AttemptError::failed(info, failure));
        };
        let failure = match result {
            Ok(Handling::Accepted) => return Ok(Outcome::Applied { info, more_due, continuity }),
            Ok(Handling::Skipped) => return Ok(Outcome::Unhandled { info, more_due, continuity }),
            // The library's own events never need a handler.
            Ok(Handling::UnknownType)
                if !self.instance.config.parks_unknown_types
                    || event.event_type == SKIPPED_EVENT
                    || event.event_type == LOCAL_EVENT
                    || is_job(&event.event_type)
                    || event.event_type == CHANGED_EVENT
                    || is_erasure(event) =>
            {
                return Ok(Outcome::Unhandled { info, more_due, continuity });
            }
            Ok(Handling::UnknownType) => {
                Failure::Decode(DecodeError::UnknownType { event_type: event.event_type.clone() })
            }
            Err(failure) => with_pool_hint(&self.instance, failure),
        };
        Err(AttemptError::failed(info, failure))
    }
}

fn unlinked_type(event_type: &str) -> Failure {
    let reason = format!(
        "this program does not link the event type `{event_type}`, so it waits for a newer release for up to {} \
         minutes; if no release will handle the type, declare that with `drop_event_type`",
        MAX_WAIT.num_minutes()
    );
    Failure::NeedsUpgrade { reason }
}

/// A command has its own ID in the header that links its replies to it.
fn is_saga_command(event: &Envelope) -> bool {
    reply_to(&event.context.headers) == Some(event.context.event_id)
}

/// Probes the connection after a handler error, which is opaque and may have been caused by an outage.
async fn detect_disconnect(tx: &Tx, error: AttemptError) -> AttemptError {
    match error {
        AttemptError::Failed(failed @ FailedAttempt { failure: Failure::Handler(_), .. }) => {
            match tx.execute_unprepared(PROBE).await {
                Err(error) if is_outage(&error) => AttemptError::Disconnected(failed, error.into()),
                _ => AttemptError::Failed(failed),
            }
        }
        other => other,
    }
}

/// Attributes a failed commit to the handler or to the database.
///
/// A handler can prevent a commit by ignoring a failed statement, violating a deferred constraint or exceeding the
/// server's idle timeout.
fn classify_commit_error(outcome: Outcome, error: TxError, is_transient: bool) -> AttemptError {
    let (Outcome::Applied { info, .. } | Outcome::GivenUp { info, .. }) = outcome else { return error.into() };
    let outage = match &error {
        TxError::Commit(_) | TxError::Rejected(_) if is_transient => return error.into(),
        TxError::Commit(DbErr::Custom(_)) => return error.into(),
        TxError::Commit(cause) | TxError::Rejected(cause) if is_outage(cause) => Some(StoreError::from(cause.clone())),
        _ => None,
    };
    let failed = FailedAttempt { info, failure: Failure::Handler(Box::new(error)) };
    match outage {
        Some(cause) => AttemptError::Disconnected(failed, cause),
        None => AttemptError::Failed(failed),
    }
}
