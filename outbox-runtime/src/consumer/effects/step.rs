//! The API for making journaled external calls.

use std::{sync::Arc, time::Duration};

use serde::{Serialize, de::DeserializeOwned};
use tokio::time::timeout_at;
use tracing::Instrument as _;
use uuid::Uuid;

use super::context::{Claim, EffectContext, StepStart, Takeover};
use crate::{
    consumer::base::{
        effect_error::{CallError, EffectError},
        error::safe,
    },
    event::ERASED_TEXT,
    store::inbox::effects::StepResponse,
    telemetry::{chain, span},
};

/// The maximum size of an effect's response as JSON, in bytes. A larger response is discarded, but the call still
/// counts as successful.
pub const MAX_EFFECT_RESPONSE: usize = 64 * 1024;

const MIN_DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_TIMEOUT: Duration = Duration::from_hours(24);

/// Makes the external calls of one event. Passed to the closure of
/// [`ConsumerBuilder::effects`](crate::consumer::ConsumerBuilder::effects) or
/// [`on_with_effects`](crate::consumer::ConsumerBuilder::on_with_effects).
///
/// Each call is a named *step*, which is recorded in `outbox_consumer_effects` before it starts and after it ends. A
/// step that has succeeded returns its stored response instead of running again. A crash or timeout can leave the
/// outcome unknown, so choose the method that fits the remote service:
///
/// | The service supports | Method | After an unknown outcome |
/// | --- | --- | --- |
/// | Idempotency keys | [`idempotent`](Self::idempotent) | Calls again with the same key |
/// | Lookup by key | [`reconciled`](Self::reconciled) | Calls again only if the lookup finds nothing |
/// | Neither | [`at_least_once`](Self::at_least_once) | Calls again, possibly repeating the effect |
///
/// Responses are stored as JSON of up to [`MAX_EFFECT_RESPONSE`] bytes. Return a final negative result, such as a
/// declined card, as `Ok`, so that it is stored instead of retried.
///
/// A manual retry uses the same keys. Replacing the event's payload neither undoes nor repeats a successful step. The
/// rows expire with their event's inbox row, and those of unfinished steps have a `state` other than `succeeded`.
///
/// # Step names
///
/// A name consists of 1 to 64 ASCII letters, digits, `-`, `_`, `.` or `:`. It must be unique for the event across all
/// effects closures of the consumer, and must not change while events may still be retried.
///
/// In a loop, name each step after its item's ID. If the list changes before a retry, a position would refer to another
/// item, whose call would then be skipped.
///
/// ```
/// use outbox_runtime::{HandlerError, consumer::effects::Effects};
///
/// async fn notify(effects: &Effects, users: &[User]) -> Result<(), HandlerError> {
///     for user in users {
///         effects.idempotent(&format!("mail-{}", user.id), async |key| Ok(send(key, &user.address).await?)).await?;
///     }
///     Ok(())
/// }
/// # struct User { id: i64, address: String }
/// # async fn send(_: uuid::Uuid, _: &str) -> Result<(), std::io::Error> { Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[doc(alias("side effect", "activity"))]
pub struct Effects {
    context: Arc<EffectContext>,
    timeout: Duration,
}

impl Effects {
    pub(crate) fn new(context: Arc<EffectContext>) -> Self {
        let timeout = context.handler_timeout().max(MIN_DEFAULT_TIMEOUT);
        Self { context, timeout }
    }

    /// Returns a copy with a different timeout per step. Defaults to the larger of 30 seconds and the consumer's
    /// [`handler_timeout`](crate::consumer::ConsumerBuilder::handler_timeout), and is capped at one day.
    ///
    /// A call that times out is cancelled and fails with [`EffectError::Unknown`].
    pub fn timeout(&self, timeout: Duration) -> Self {
        Self { timeout: timeout.min(MAX_TIMEOUT), ..self.clone() }
    }

    /// Returns a step's idempotency key, which is stable across attempts, restarts and library versions.
    ///
    /// The key is a version 5 UUID with the event ID as its namespace and `{step}/{consumer}` as its name.
    pub fn key(&self, step: &str) -> Uuid {
        self.context.key(step)
    }

    /// Calls a service that deduplicates requests by the [key](Self::key) passed to `call`.
    ///
    /// The service must return the original response for a repeated key. It must retain keys through all retries, which
    /// last about twelve hours by default. **A pause, an outage or a quarantine can outlast a key**, and the effect
    /// then happens again. Use [`reconciled`](Self::reconciled) if that is not acceptable.
    ///
    /// If another instance is making the call, the event waits until that call ends or times out, or until the
    /// instance's heartbeat [expires](crate::consumer::ConsumerBuilder::lease).
    ///
    /// # Errors
    ///
    /// See [`EffectError`].
    pub async fn idempotent<T, C>(&self, step: &str, call: C) -> Result<T, EffectError>
    where
        T: Serialize + DeserializeOwned,
        C: AsyncFnOnce(Uuid) -> Result<T, CallError>,
    {
        let _step = self.context.step_guard();
        match self.context.start(step, self.timeout, Takeover::OnExpiry).await? {
            StepStart::AlreadySucceeded(stored) => decode_response(step, &stored),
            StepStart::Claimed(claim) => self.execute(step, &claim, async { call(self.key(step)).await }).await,
        }
    }

    /// Calls a service that can look up an earlier request by its [key](Self::key).
    ///
    /// If an earlier call has an unknown outcome, `status` runs first. It must return that call's response, `None` if
    /// the service never received it, or an error if the outcome is still unknown. Only `None` repeats the call.
    ///
    /// If another instance is making the call, the event waits until that call ends or times out. It does so even if
    /// that instance has died, because `status` could miss a request that is still in flight.
    ///
    /// ```
    /// use outbox_runtime::consumer::effects::{CallError, EffectError, Effects};
    ///
    /// async fn ship(effects: &Effects) -> Result<String, EffectError> {
    ///     effects.reconciled("ship", async |key| find(key).await, async |key| book(key).await).await
    /// }
    /// # async fn find(_: uuid::Uuid) -> Result<Option<String>, CallError> { Ok(None) }
    /// # async fn book(key: uuid::Uuid) -> Result<String, CallError> { Ok(key.to_string()) }
    /// ```
    ///
    /// # Errors
    ///
    /// See [`EffectError`].
    pub async fn reconciled<T, S, C>(&self, step: &str, status: S, call: C) -> Result<T, EffectError>
    where
        T: Serialize + DeserializeOwned,
        S: AsyncFnOnce(Uuid) -> Result<Option<T>, CallError>,
        C: AsyncFnOnce(Uuid) -> Result<T, CallError>,
    {
        let _step = self.context.step_guard();
        let claim = match self.context.start(step, self.timeout, Takeover::AfterTimeout).await? {
            StepStart::AlreadySucceeded(stored) => return decode_response(step, &stored),
            StepStart::Claimed(claim) => claim,
        };
        let key = self.key(step);
        let lookup_or_call = async {
            // A rejected lookup leaves the outcome of the earlier call unknown.
            if claim.is_in_doubt
                && let Some(response) = status(key).await.map_err(|error| CallError::from(error.into_source()))?
            {
                return Ok(response);
            }
            call(key).await
        };
        self.execute(step, &claim, lookup_or_call).await
    }

    /// Calls a service that cannot deduplicate requests, so the effect **may happen more than once**.
    ///
    /// The call is repeated unless its success was recorded. A crash, a timeout, a lost connection or a shutdown during
    /// a database outage can prevent that. If the service acts but keeps timing out, **every attempt** repeats the effect.
    ///
    /// If another instance is making the call, the event waits until that call ends or times out, or until the
    /// instance has stopped or has sent no heartbeat for a whole [lease](crate::consumer::ConsumerBuilder::lease).
    ///
    /// # Errors
    ///
    /// See [`EffectError`].
    pub async fn at_least_once<T, C>(&self, step: &str, call: C) -> Result<T, EffectError>
    where
        T: Serialize + DeserializeOwned,
        C: AsyncFnOnce() -> Result<T, CallError>,
    {
        let _step = self.context.step_guard();
        match self.context.start(step, self.timeout, Takeover::AfterLease).await? {
            StepStart::AlreadySucceeded(stored) => decode_response(step, &stored),
            StepStart::Claimed(claim) => self.execute(step, &claim, async { call().await }).await,
        }
    }

    /// Awaits the call and records its outcome.
    async fn execute<T: Serialize + DeserializeOwned>(
        &self,
        step: &str,
        claim: &Claim,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, EffectError> {
        let span = span::effect(step);
        // A test may drop `call`, so it must not invoke the application's closure before it is polled.
        #[cfg(feature = "testing")]
        let call = self.context.intercept(step, call);
        let finished = timeout_at(claim.deadline, call).instrument(span.clone()).await;
        let result = finished.unwrap_or_else(|_| Err(timed_out(self.timeout)));
        #[cfg(feature = "testing")]
        let result = self.context.observe(step, claim, result);
        let error = match result {
            Ok(response) => {
                let stored = self.context.record_success(step, encode_response(&response)).await?;
                // Decode the stored form, so that this attempt and later ones return the same result.
                return decode_response(step, &stored);
            }
            Err(error) => error,
        };
        span::fail(&span, if error.is_rejection() { "rejected" } else { "unknown" });
        self.context.record_failure(step, claim, &error).await?;
        #[cfg(feature = "testing")]
        self.context.await_other_steps().await;
        let step = step.to_owned();
        let is_rejection = error.is_rejection();
        let source = error.into_source();
        Err(if is_rejection { EffectError::Rejected { step, source } } else { EffectError::Unknown { step, source } })
    }
}

fn timed_out(limit: Duration) -> CallError {
    safe(format_args!(
        "call timed out after {limit:?}; the limit is `Effects::timeout`, which defaults to the larger of \
         {MIN_DEFAULT_TIMEOUT:?} and `handler_timeout`"
    ))
    .into()
}

fn encode_response(response: &impl Serialize) -> StepResponse {
    let json = serde_json::to_string(response).map_err(|error| chain(&error))?;
    if json.len() > MAX_EFFECT_RESPONSE {
        return Err(format!("{} bytes of JSON exceed the limit of {MAX_EFFECT_RESPONSE}", json.len()));
    }
    Ok(json)
}

fn decode_response<T: DeserializeOwned>(step: &str, stored: &StepResponse) -> Result<T, EffectError> {
    match stored {
        Ok(json) => {
            serde_json::from_str(json).map_err(|source| EffectError::InvalidResponse { step: step.to_owned(), source })
        }
        Err(reason) => {
            // An erased response is still valid as `()` or `None`.
            let erased = if reason == ERASED_TEXT { serde_json::from_str("null").ok() } else { None };
            erased.ok_or_else(|| EffectError::ResponseNotStored { step: step.to_owned(), reason: reason.clone() })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_size_limit_is_inclusive() {
        let encode = |length: usize| encode_response(&"x".repeat(length - 2));
        assert_eq!(encode(MAX_EFFECT_RESPONSE).map(|json| json.len()), Ok(MAX_EFFECT_RESPONSE));
        assert!(encode(MAX_EFFECT_RESPONSE + 1).is_err_and(|reason| reason.contains("65537 bytes")));
    }
}
