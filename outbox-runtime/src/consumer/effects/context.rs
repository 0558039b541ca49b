//! Journals the steps of one event.
//!
//! A process can crash between a call and the record of its result. Each step therefore has a deterministic idempotency
//! key, which is the same when the call is repeated. The closure's value reaches the handler in memory, and after a
//! failure it is recomputed from the journal.
//!
//! No lock is held while the closure runs, so a repair can change the event, or an erasure can clear a step that the
//! closure has used. In both cases the second transaction discards the value.
//!
//! A closure can stop polling one step while it awaits another. A step therefore writes its journal in a separate task,
//! so that it does not keep a connection meanwhile.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tokio::{
    sync::watch,
    task::JoinError,
    time::{self, Instant},
};
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument as _;
use uuid::Uuid;

use crate::{
    consumer::{
        base::{
            calls::CallGuard,
            effect_error::{CallError, EffectError},
            error::HandlerError,
            types::{Abort, AttemptError, key_of},
        },
        instance::{
            retry::{rejection_backoff, try_with_retry},
            shared::Instance,
        },
    },
    db::{StoreError, is_invalid_data},
    event::{ERASED_TEXT, Envelope},
    store::inbox::effects::{EffectJournal, EffectState, NewCall, StepResponse},
    telemetry::chain,
};

/// How many times the database may reject a response before the success is recorded without it.
const MAX_RESPONSE_REJECTIONS: u32 = 10;

/// How often a step checks on another instance's call while other steps of its event are running.
const CALL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The evidence that a step needs before it takes over an unfinished call. The call's timeout always suffices.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Takeover {
    /// The caller's heartbeat has expired, even if a liveness probe has shortened it. A wrong guess repeats no effect.
    OnExpiry,
    /// The caller has stopped, or has sent no heartbeat for a whole lease.
    AfterLease,
    /// The request of a dead process can still be in flight, and a lookup would miss it.
    AfterTimeout,
}

pub(super) enum StepStart {
    AlreadySucceeded(StepResponse),
    Claimed(Claim),
}

/// A journaled intent to make a call.
pub(super) struct Claim {
    call_id: Uuid,
    pub(super) deadline: Instant,
    /// Whether an earlier call may have taken effect.
    pub(super) is_in_doubt: bool,
    #[cfg(feature = "testing")]
    takeover: Takeover,
    _running: CallGuard,
}

/// Counts a step until it is dropped. A running step pauses the handler timeout.
#[must_use]
pub(super) struct StepGuard<'a>(&'a watch::Sender<usize>);

impl<'a> StepGuard<'a> {
    fn new(steps: &'a watch::Sender<usize>) -> Self {
        steps.send_modify(|steps| *steps += 1);
        Self(steps)
    }
}

impl Drop for StepGuard<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|steps| *steps -= 1);
    }
}

/// The state shared by all steps during one attempt of an event.
#[derive(derive_more::Debug)]
pub(crate) struct EffectContext {
    #[debug(skip)]
    instance: Arc<Instance>,
    #[debug(skip)]
    event: Arc<Envelope>,
    journal: EffectJournal,
    used_names: Mutex<HashSet<String>>,
    /// The steps whose response or error a closure may have received.
    observed_steps: Mutex<Vec<String>>,
    running_steps: watch::Sender<usize>,
    /// The number of running steps that wait for another instance's call.
    waiting_steps: watch::Sender<usize>,
    /// The cause of the first [`EffectError::Interrupted`].
    interruption: Mutex<Option<AttemptError>>,
}

impl EffectContext {
    pub(crate) fn new(instance: Arc<Instance>, event: Arc<Envelope>) -> Self {
        let journal = instance.store.effects(event.context.event_id);
        let running_steps = watch::Sender::new(0);
        Self {
            instance,
            event,
            journal,
            used_names: Mutex::default(),
            observed_steps: Mutex::default(),
            running_steps,
            waiting_steps: watch::Sender::new(0),
            interruption: Mutex::default(),
        }
    }

    pub(super) fn handler_timeout(&self) -> Duration {
        self.instance.config.handler_timeout
    }

    /// Completes when the time spent outside steps reaches the handler timeout.
    ///
    /// A step has its own timeout. Cancelling it while it records a success would repeat the call.
    pub(crate) async fn expired(&self) {
        let mut steps = self.running_steps.subscribe();
        let mut remaining = self.handler_timeout();
        loop {
            // Waiting cannot fail, because `self` owns the sender.
            drop(steps.wait_for(|steps| *steps == 0).await);
            let resumed_at = Instant::now();
            drop(time::timeout(remaining, steps.wait_for(|steps| *steps > 0)).await);
            remaining = remaining.saturating_sub(resumed_at.elapsed());
            if remaining.is_zero() && *steps.borrow() == 0 {
                return;
            }
        }
    }

    pub(super) fn step_guard(&self) -> StepGuard<'_> {
        StepGuard::new(&self.running_steps)
    }

    pub(crate) fn take_interruption(&self) -> Option<AttemptError> {
        self.interruption.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    pub(crate) fn observed_steps(&self) -> Vec<String> {
        self.observed_steps.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn key(&self, step: &str) -> Uuid {
        idempotency_key(self.event.context.event_id, step, &self.instance.name)
    }

    /// Records that a call is about to be made, unless the step has already succeeded.
    pub(super) fn start<'a>(
        self: &'a Arc<Self>,
        step: &'a str,
        timeout: Duration,
        takeover: Takeover,
    ) -> BoxFuture<'a, Result<StepStart, EffectError>> {
        Box::pin(async move {
            self.reserve_name(step)?;
            let call = NewCall { id: Uuid::now_v7(), timeout };
            let start = self.in_task(step, move |context, step| Box::pin(context.claim(step, call, takeover))).await?;
            if let StepStart::Claimed(Claim { is_in_doubt, .. }) = start
                && self.instance.is_supersedable(&self.event)
            {
                self.in_task(step, move |context, step| {
                    Box::pin(context.end_if_superseded(step, call.id, is_in_doubt))
                })
                .await?;
            }
            if !matches!(start, StepStart::AlreadySucceeded(Err(_))) {
                self.observed_steps.lock().unwrap_or_else(PoisonError::into_inner).push(step.to_owned());
            }
            // Releasing the connection may have woken a task that only this thread can run, and the call may block it.
            tokio::task::yield_now().await;
            Ok(start)
        })
    }

    async fn claim(&self, step: &str, call: NewCall, takeover: Takeover) -> Result<StepStart, EffectError> {
        let db = &self.instance.db;
        let journal = &self.journal;
        let NewCall { id: call_id, timeout, .. } = call;
        let claimed = |deadline, is_in_doubt| {
            StepStart::Claimed(Claim {
                call_id,
                deadline,
                is_in_doubt,
                #[cfg(feature = "testing")]
                takeover,
                _running: self.instance.calls.start(deadline),
            })
        };
        let mut waiting = None;
        // Each write computes a new deadline, because an outage may outlast the timeout. It does so before the database
        // reads its clock, so that the call is cancelled before other instances see the claim expire.
        loop {
            let insert = || async move {
                let deadline = Instant::now() + timeout;
                Ok(journal.start(db, step, call, &self.event.context).await?.then_some(deadline))
            };
            if let Some(deadline) = self.with_retry(step, insert).await? {
                return Ok(claimed(deadline, false));
            }
            let queried_at = Instant::now();
            let Some(row) = self.with_retry(step, || journal.get(db, step)).await? else { continue };
            if row.state == EffectState::Succeeded {
                return Ok(StepStart::AlreadySucceeded(row.response));
            }
            if row.call_id == call_id && !row.busy_for.is_zero() {
                // An earlier write committed although it returned an error, so part of the timeout has elapsed.
                let deadline = queried_at + row.busy_for;
                return Ok(claimed(deadline, row.attempts > 1));
            }
            if row.state == EffectState::Started
                && !row.busy_for.is_zero()
                && !self.may_take_over(step, row.instance_id, takeover).await?
            {
                waiting.get_or_insert_with(|| StepGuard::new(&self.waiting_steps));
                // An interruption frees the job's slot, but could cancel the call of a concurrent step.
                if *self.waiting_steps.borrow() >= *self.running_steps.borrow() {
                    return Err(self.interrupt(step, AttemptError::Contended(row.busy_for)));
                }
                let slept = self.instance.sleep(CALL_POLL_INTERVAL).await;
                slept.map_err(|abort| self.interrupt(step, AttemptError::Abort(abort)))?;
                continue;
            }
            waiting = None;
            let restart = || async move {
                let deadline = Instant::now() + timeout;
                Ok(journal.restart(db, step, call, row.call_id).await?.then_some(deadline))
            };
            if let Some(deadline) = self.with_retry(step, restart).await? {
                let is_in_doubt = row.state != EffectState::Failed;
                return Ok(claimed(deadline, is_in_doubt));
            }
        }
    }

    /// Withdraws a journaled call and ends the attempt, if another instance has superseded the event between two steps.
    async fn end_if_superseded(&self, step: &str, call_id: Uuid, is_in_doubt: bool) -> Result<(), EffectError> {
        let Instance { db, store, .. } = &*self.instance;
        if !self.with_retry(step, || store.occurrences.is_superseded(db, &self.event.context)).await? {
            return Ok(());
        }
        let state = if is_in_doubt { EffectState::Unknown } else { EffectState::Failed };
        let reason = "a newer occurrence superseded the event before this call";
        self.with_retry(step, || self.journal.record_failure(db, step, call_id, state, reason)).await?;
        Err(self.interrupt(step, AttemptError::Contended(Duration::ZERO)))
    }

    /// Returns whether the instance that has started a call can no longer finish it.
    async fn may_take_over(&self, step: &str, caller: Uuid, takeover: Takeover) -> Result<bool, EffectError> {
        let Instance { db, config, store, presence, .. } = &*self.instance;
        // This instance's own call belongs to an attempt that has been cancelled.
        if takeover == Takeover::AfterTimeout || caller == store.heartbeat.id() {
            return Ok(takeover == Takeover::OnExpiry);
        }
        let Some(caller) = self.with_retry(step, || store.heartbeat.caller(db, caller)).await? else { return Ok(true) };
        let is_silent = caller.is_expired && (takeover == Takeover::OnExpiry || caller.silence >= config.lease);
        Ok(caller.is_stopped || (is_silent && presence.is_steady(Instant::now())))
    }

    /// Records a successful call and returns the response as stored.
    ///
    /// Retries until shutdown, because an unrecorded call would be repeated. Discards the response if the database does
    /// not accept it.
    pub(super) fn record_success<'a>(
        self: &'a Arc<Self>,
        step: &'a str,
        response: StepResponse,
    ) -> BoxFuture<'a, Result<StepResponse, EffectError>> {
        Box::pin(async move {
            self.in_task(step, move |context, step| Box::pin(context.store_response(step, response))).await
        })
    }

    async fn store_response(&self, step: &str, mut response: StepResponse) -> Result<StepResponse, EffectError> {
        let db = &self.instance.db;
        let journal = &self.journal;
        let mut delays = rejection_backoff();
        let mut rejections = 0;
        loop {
            let error = match try_with_retry(&self.instance, || journal.record_success(db, step, &response)).await {
                Ok(Ok(())) => {
                    self.instance.status.record_effect(EffectState::Succeeded);
                    return Ok(response);
                }
                Ok(Err(error)) => error,
                Err(abort) => return Err(self.interrupt(step, AttemptError::Abort(abort))),
            };
            rejections += 1;
            // Other errors, such as a statement timeout, may be unrelated to the response.
            let is_invalid = error.database_error().is_some_and(is_invalid_data);
            if response.is_ok() && (is_invalid || rejections == MAX_RESPONSE_REJECTIONS) {
                response = Err(format!("rejected by the database: {}", chain(&error)));
                continue;
            }
            self.instance.status.record_write_error(&key_of(&self.event), &error);
            self.instance
                .sleep(delays.next())
                .await
                .map_err(|abort| self.interrupt(step, AttemptError::Abort(abort)))?;
        }
    }

    pub(super) fn record_failure<'a>(
        self: &'a Arc<Self>,
        step: &'a str,
        claim: &'a Claim,
        error: &'a CallError,
    ) -> BoxFuture<'a, Result<(), EffectError>> {
        Box::pin(async move {
            let call_id = claim.call_id;
            let state = if error.is_rejection() { EffectState::Failed } else { EffectState::Unknown };
            let message = error.describe();
            self.in_task(step, move |context, step| {
                Box::pin(async move {
                    let db = &context.instance.db;
                    context
                        .with_retry(step, || context.journal.record_failure(db, step, call_id, state, &message))
                        .await
                })
            })
            .await?;
            self.instance.status.record_effect(state);
            Ok(())
        })
    }

    /// Lets the test that runs the consumer, if any, replace a call with a failure.
    #[cfg(feature = "testing")]
    pub(super) fn intercept<T, F>(&self, step: &str, call: F) -> impl Future<Output = Result<T, CallError>> + use<T, F>
    where
        F: Future<Output = Result<T, CallError>>,
    {
        use futures_util::future::{Either, err};

        if self.instance.probe.fail_step(&self.event, step) {
            // An application may treat a rejection as final, so the outcome is unknown.
            Either::Left(err::<T, CallError>("the test has failed the call".into()))
        } else {
            Either::Right(crate::consumer::base::probe::in_step(step, call))
        }
    }

    /// Reports a call to the test that runs the consumer, if any. The test may lose the response of a repeatable call.
    #[cfg(feature = "testing")]
    pub(super) fn observe<T>(&self, step: &str, claim: &Claim, result: Result<T, CallError>) -> Result<T, CallError> {
        // `at_least_once` accepts a repeated effect, which a test could not tell from a mistake.
        let is_repeatable = claim.takeover != Takeover::AfterLease;
        if result.is_ok() && is_repeatable && self.instance.probe.lose_response(&self.event, step) {
            return Err("the test has lost the response".into());
        }
        let error = result.as_ref().err().map(CallError::describe);
        self.instance.probe.record_call(&self.event, step, error);
        result
    }

    /// Delays a failed step of a test until the concurrent steps have ended or failed too. Otherwise `try_join!` would
    /// cancel them at a point that depends on timing.
    #[cfg(feature = "testing")]
    pub(super) async fn await_other_steps(&self) {
        // The closure may have stopped polling another step.
        const LIMIT: Duration = Duration::from_secs(5);
        if self.instance.probe.is_active() {
            let mut steps = self.running_steps.subscribe();
            let _waiting = StepGuard::new(&self.waiting_steps);
            let others_ended = steps.wait_for(|running| *running <= *self.waiting_steps.borrow());
            drop(time::timeout(LIMIT, others_ended).await);
        }
    }

    /// Returns whether the event can be applied although a closure has returned `error`: the closure needs a response
    /// that was erased, and no call is unfinished.
    pub(crate) async fn ends_at_erased_response(&self, error: &HandlerError) -> bool {
        let Some(step) = erased_step(error) else { return false };
        let db = &self.instance.db;
        let journal = &self.journal;
        let is_complete = self.with_retry(step, || journal.is_complete(db)).await.unwrap_or(false);
        if is_complete {
            let consumer = &*self.instance.name;
            let event_id = self.event.context.event_id;
            tracing::warn!(consumer, %event_id, step, "step response was erased; omitting the rest of its closure");
        }
        is_complete
    }

    fn reserve_name(&self, step: &str) -> Result<(), EffectError> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.:".contains(c);
        let reason = if step.is_empty() || step.len() > 64 || !step.chars().all(is_allowed) {
            "expected 1 to 64 characters from a-z, A-Z, 0-9, `-`, `_`, `.` and `:`"
        } else if !self.used_names.lock().unwrap_or_else(PoisonError::into_inner).insert(step.to_owned()) {
            "already used by another step of this event"
        } else {
            return Ok(());
        };
        Err(EffectError::InvalidName { step: step.to_owned(), reason })
    }

    /// Runs `operation` in a task, which is cancelled with the returned future.
    ///
    /// A closure can stop polling one step while it awaits another, as a loop over a buffered stream does. The first
    /// step would otherwise keep its connection, or its place in the queue for one, and block the second forever.
    async fn in_task<T, F>(self: &Arc<Self>, step: &str, operation: F) -> Result<T, EffectError>
    where
        T: Send + 'static,
        F: for<'a> FnOnce(&'a Self, &'a str) -> BoxFuture<'a, Result<T, EffectError>> + Send + 'static,
    {
        let context = Arc::clone(self);
        let name = step.to_owned();
        let task = crate::task::spawn(async move { operation(&context, &name).await }.in_current_span());
        match AbortOnDropHandle::new(task).await.map_err(JoinError::try_into_panic) {
            Ok(result) => result,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            Err(Err(_)) => Err(self.interrupt(step, AttemptError::Abort(Abort::Shutdown))),
        }
    }

    /// Runs `operation`, retrying conflicts and outages. Any other error interrupts the attempt.
    async fn with_retry<T: Send, F>(&self, step: &str, operation: impl Fn() -> F + Sync) -> Result<T, EffectError>
    where
        F: Future<Output = Result<T, StoreError>> + Send,
    {
        match try_with_retry(&self.instance, operation).await {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(error)) => Err(self.interrupt(step, AttemptError::Store(error))),
            Err(abort) => Err(self.interrupt(step, AttemptError::Abort(abort))),
        }
    }

    fn interrupt(&self, step: &str, cause: AttemptError) -> EffectError {
        self.interruption.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(cause);
        EffectError::Interrupted { step: step.to_owned() }
    }
}

/// Returns the name of the step whose erased response has caused `error`.
fn erased_step(error: &HandlerError) -> Option<&str> {
    error.chain().find_map(|cause| match cause.downcast_ref::<EffectError>()? {
        EffectError::ResponseNotStored { step, reason } if reason == ERASED_TEXT => Some(step.as_str()),
        _ => None,
    })
}

/// Derives a step's key. Changing the result would repeat calls, such as payments, after an upgrade.
fn idempotency_key(event_id: Uuid, step: &str, consumer: &str) -> Uuid {
    Uuid::new_v5(&event_id, format!("{step}/{consumer}").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values come from Python: `uuid.uuid5(event_id, "charge/billing")`.
    #[test]
    fn idempotency_keys_are_stable() {
        let event_id = Uuid::from_u128(0x0193_d7f0_0000_7000_8000_0000_0000_0001);
        let key = idempotency_key(event_id, "charge", "billing").to_string();
        assert_eq!(key, "1831effb-a4de-5100-8a70-dbf827e51009");
    }
}
