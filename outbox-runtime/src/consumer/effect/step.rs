//! One step: its key, and the call that is made once in effect.

use std::{sync::Arc, time::Duration};

use serde::{Serialize, de::DeserializeOwned};
use tokio::time::Instant;
use uuid::{Builder, Uuid};

use super::{CallError, EffectError, Pass};
use crate::{
    consumer::retry::{in_time, refusals},
    db::is_invalid_data,
    event::BoxError,
    store::inbox::effects::{EffectState, StoredResponse},
    telemetry::chain,
};

/// How many bytes of JSON the response of a call may have: 64 KiB. Of a longer one only the success is kept.
pub const MAX_RESPONSE: usize = 64 * 1024;

/// Makes the calls for one event, each a step with a name of its own, in [`Consumer::calls`](crate::Consumer::calls).
///
/// That the call is about to be made is committed before it, and what has become of it right after it, in the consumer's
/// database (`consumer_effects`). A step that has succeeded is never called again: it returns the stored response. What
/// a repeat can do after a crash or a lost answer depends on the destination, so there are three ways to call:
///
/// | the destination | |
/// | --- | --- |
/// | knows idempotency keys | [`idempotent`](Self::idempotent): called again with the same key |
/// | can be asked what became of a key | [`reconciled`](Self::reconciled): asked first, and called only if it has never heard of it |
/// | neither | [`at_least_once`](Self::at_least_once): called again |
///
/// The response is whatever the call returns, as JSON of at most [`MAX_RESPONSE`] bytes. A `no` that you can live with (a
/// declined card that makes the order a case for somebody) is a response too: return it as `Ok`, and it is kept and not asked
/// for again.
///
/// Names have 1 to 64 letters, digits, `-`, `_`, `.` or `:`. They must stay the same while events are under way, and differ
/// within one event, also between several `calls` of a consumer: in a loop, number them.
///
/// ```
/// use outbox_runtime::{Effects, HandlerError};
///
/// async fn notify(effects: &Effects, addresses: &[String]) -> Result<(), HandlerError> {
///     for (nth, address) in addresses.iter().enumerate() {
///         let sent: u32 = effects.idempotent(&format!("mail-{nth}"), async |key| Ok(send(key, address).await?)).await?;
///         assert!(sent > 0);
///     }
///     Ok(())
/// }
/// # async fn send(_: uuid::Uuid, _: &str) -> Result<u32, std::io::Error> { Ok(1) }
/// ```
#[derive(Clone, Debug)]
pub struct Effects {
    pass: Arc<Pass>,
    part: i32,
    longest: Duration,
}

/// Where a step stands before its call.
enum Step {
    Ended(StoredResponse),
    Ours(Ours),
}

/// How often the database may refuse a response before it is given up; the last of these waits takes half a minute.
const PATIENCE: u32 = 10;

/// The longest time-out of a call.
const LONGEST: Duration = Duration::from_hours(24);

/// A call that is ours to make.
struct Ours {
    id: Uuid,
    until: Instant,
    /// It may have been made before.
    is_doubtful: bool,
}

impl Effects {
    pub(super) fn new(pass: Arc<Pass>, part: i32) -> Self {
        Self { pass, part, longest: Duration::from_secs(30) }
    }

    /// The same with another time-out for its calls; 30 seconds unless told, a day at most. A call that takes longer is dropped, and it is
    /// [not known](EffectError::Unknown) whether it took place.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// async fn ping(effects: outbox_runtime::Effects) -> Result<(), outbox_runtime::EffectError> {
    ///     effects.timeout(Duration::from_secs(5)).at_least_once("ping", async || Ok(())).await
    /// }
    /// ```
    pub fn timeout(&self, longest: Duration) -> Self {
        Self { longest: longest.min(LONGEST), ..self.clone() }
    }

    /// The idempotency key of a step: the same for ever, for this event, this consumer and this step.
    ///
    /// It is the UUID of version 5 in the namespace of the event's id, of the name `part/step/consumer`. The part is 0, or
    /// the number from 0 of the one among several events that a stored one was read into.
    ///
    /// ```
    /// fn log(effects: &outbox_runtime::Effects) {
    ///     println!("the gateway knows this payment as {}", effects.key("charge"));
    /// }
    /// ```
    pub fn key(&self, step: &str) -> Uuid {
        key(self.pass.event_id, self.part, step, &self.pass.consumer)
    }

    /// Calls a destination that honours idempotency keys: of two calls with one key only the first takes place, and both get
    /// the same answer. The key must be honoured for as long as a repeat may come: through all retries, and until a
    /// quarantined event is repaired.
    ///
    /// # Errors
    /// See [`EffectError`].
    ///
    /// ```
    /// use outbox_runtime::{EffectError, Effects};
    ///
    /// async fn charge(effects: &Effects, cents: i64) -> Result<String, EffectError> {
    ///     effects
    ///         .idempotent("charge", async |key| {
    ///             // … POST with the header `Idempotency-Key: {key}` …
    ///             Ok(format!("{cents} under {key}"))
    ///         })
    ///         .await
    /// }
    /// ```
    pub async fn idempotent<T, C>(&self, step: &str, call: C) -> Result<T, EffectError>
    where
        T: Serialize + DeserializeOwned,
        C: AsyncFnOnce(Uuid) -> Result<T, CallError>,
    {
        match self.begin(step, false).await? {
            Step::Ended(stored) => read(step, &stored),
            Step::Ours(ours) => self.end(step, &ours, call(self.key(step))).await,
        }
    }

    /// Calls a destination that can be asked for what it was told under a key. After a call of which no answer is known,
    /// `status` is asked first: `Some` is the response of that call, `None` means that the destination has never heard of
    /// it, and only then is it called again. If it cannot tell yet, `status` returns an error.
    ///
    /// While a call may be under way in another run, this one waits, until that call's time-out at the longest.
    ///
    /// # Errors
    /// See [`EffectError`].
    ///
    /// ```
    /// use outbox_runtime::{CallError, EffectError, Effects};
    ///
    /// async fn ship(effects: &Effects) -> Result<String, EffectError> {
    ///     effects.reconciled("ship", async |key| find(key).await, async |key| book(key).await).await
    /// }
    /// # async fn find(_: uuid::Uuid) -> Result<Option<String>, CallError> { Ok(None) }
    /// # async fn book(key: uuid::Uuid) -> Result<String, CallError> { Ok(key.to_string()) }
    /// ```
    pub async fn reconciled<T, S, C>(&self, step: &str, status: S, call: C) -> Result<T, EffectError>
    where
        T: Serialize + DeserializeOwned,
        S: AsyncFnOnce(Uuid) -> Result<Option<T>, CallError>,
        C: AsyncFnOnce(Uuid) -> Result<T, CallError>,
    {
        let ours = match self.begin(step, true).await? {
            Step::Ended(stored) => return read(step, &stored),
            Step::Ours(ours) => ours,
        };
        let key = self.key(step);
        let asked_first = async {
            if ours.is_doubtful
                // A question that is refused says nothing of the call.
                && let Some(response) = status(key).await.map_err(|error| CallError::from(error.source))?
            {
                return Ok(response);
            }
            call(key).await
        };
        self.end(step, &ours, asked_first).await
    }

    /// Calls a destination that knows no keys. It **may happen twice**: after a call of which no answer is known (a crash, a
    /// time-out, a lost connection, a run that ends while the database is away) it is called again. A call that is known to have
    /// succeeded is never repeated.
    ///
    /// While a call may be under way in another run, this one waits, until that call's time-out at the longest.
    ///
    /// # Errors
    /// See [`EffectError`].
    ///
    /// ```
    /// async fn mail(effects: &outbox_runtime::Effects) -> Result<(), outbox_runtime::EffectError> {
    ///     effects.at_least_once("mail", async || Ok(send().await?)).await
    /// }
    /// # async fn send() -> Result<(), std::io::Error> { Ok(()) }
    /// ```
    pub async fn at_least_once<T, C>(&self, step: &str, call: C) -> Result<T, EffectError>
    where
        T: Serialize + DeserializeOwned,
        C: AsyncFnOnce() -> Result<T, CallError>,
    {
        match self.begin(step, true).await? {
            Step::Ended(stored) => read(step, &stored),
            Step::Ours(ours) => self.end(step, &ours, call()).await,
        }
    }

    /// Writes that the call is about to be made. `alone`: nobody else may be making it.
    async fn begin(&self, step: &str, alone: bool) -> Result<Step, EffectError> {
        self.pass.enter(self.part, step)?;
        let (Pass { db, log, .. }, place, longest) = (&*self.pass, (self.part, step), self.longest);
        let id = Uuid::now_v7();
        loop {
            let begun = || async move {
                let until = before(longest);
                Ok(log.start(db, place, id, longest).await?.then_some(until))
            };
            if let Some(until) = self.pass.surely(step, begun).await? {
                return Ok(Step::Ours(Ours { id, until, is_doubtful: false }));
            }
            let asked = Instant::now();
            let Some(found) = self.pass.surely(step, || log.get(db, place)).await? else { continue };
            if found.state == EffectState::Succeeded {
                return Ok(Step::Ended(found.response));
            }
            if found.call_id == id && !found.busy_for.is_zero() {
                // Written, and the answer to that was lost: the time has run since.
                let until = asked + found.busy_for;
                return Ok(Step::Ours(Ours { id, until, is_doubtful: found.attempts > 1 }));
            }
            if alone && found.state == EffectState::Started && !found.busy_for.is_zero() {
                return Err(self.pass.busy(step, found.busy_for));
            }
            let repeated = || async move {
                let until = before(longest);
                Ok(log.restart(db, place, id, longest, found.call_id).await?.then_some(until))
            };
            if let Some(until) = self.pass.surely(step, repeated).await? {
                return Ok(Step::Ours(Ours { id, until, is_doubtful: found.state != EffectState::Failed }));
            }
        }
    }

    /// Makes the call and writes what has become of it.
    async fn end<T: Serialize + DeserializeOwned>(
        &self,
        step: &str,
        ours: &Ours,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, EffectError> {
        let (Pass { db, log, .. }, place) = (&*self.pass, (self.part, step));
        let error = match in_time(ours.until, call).await {
            Some(Ok(response)) => {
                // As it is read later, so that a repeat makes no difference.
                return read(step, &self.keep(step, write(&response)).await?);
            }
            Some(Err(error)) => error,
            None => format!("no answer within {:?}", self.longest).into(),
        };
        let (state, text) =
            (if error.is_refusal() { EffectState::Failed } else { EffectState::Unknown }, chain(&*error.source));
        self.pass.surely(step, || log.record_failure(db, place, ours.id, state, &text)).await?;
        let (step, is_refusal) = (step.to_owned(), error.is_refusal());
        let source: BoxError = error.source;
        Err(if is_refusal { EffectError::Refused { step, source } } else { EffectError::Unknown { step, source } })
    }

    /// Writes that the call has succeeded, however long that takes: it would be made again. If the database will not have the
    /// response, the success counts alone.
    async fn keep(&self, step: &str, mut response: StoredResponse) -> Result<StoredResponse, EffectError> {
        let (Pass { db, log, .. }, place) = (&*self.pass, (self.part, step));
        let (mut delays, mut refused) = (refusals(), 0);
        loop {
            let refusal = match self.pass.once_answered(step, || log.record_success(db, place, &response)).await? {
                Ok(()) => return Ok(response),
                Err(refusal) => refusal,
            };
            refused += 1;
            // A time-out, say, is not about the response.
            if response.is_ok() && (refused == PATIENCE || refusal.database_error().is_some_and(is_invalid_data)) {
                response = Err(format!("the database refused it: {}", chain(&refusal)));
                continue;
            }
            self.pass.try_again(step, &refusal, delays.next()).await?;
        }
    }
}

/// The end of a call that is written now. To be taken for each try: the database may have been away for longer than the call may take.
/// And before the database reads its clock, so that nobody else begins while the call is still made.
fn before(longest: Duration) -> Instant {
    Instant::now() + longest
}

/// A response as it is stored, or why it cannot be.
fn write(response: &impl Serialize) -> StoredResponse {
    let text = serde_json::to_string(response).map_err(|error| chain(&error))?;
    if text.len() > MAX_RESPONSE {
        return Err(format!("it has {} bytes of JSON, and {MAX_RESPONSE} are kept at most", text.len()));
    }
    Ok(text)
}

/// A response as it was stored.
pub(in crate::consumer) fn read<T: DeserializeOwned>(step: &str, stored: &StoredResponse) -> Result<T, EffectError> {
    match stored {
        Ok(text) => {
            serde_json::from_str(text).map_err(|source| EffectError::Response { step: step.to_owned(), source })
        }
        Err(why) => Err(EffectError::NotKept { step: step.to_owned(), why: why.clone() }),
    }
}

fn key(event_id: Uuid, part: i32, step: &str, consumer: &str) -> Uuid {
    let mut hash = sha1_smol::Sha1::from(event_id.as_bytes());
    hash.update(format!("{part}/{step}/{consumer}").as_bytes());
    let [bytes @ .., _, _, _, _] = hash.digest().bytes();
    Builder::from_sha1_bytes(bytes).into_uuid()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Computed by Python: `uuid.uuid5(event_id, "0/charge/billing")`. A key that changes is a second payment.
    #[test]
    fn keys_stay_the_same_for_ever() {
        let event_id = Uuid::from_u128(0x0193_d7f0_0000_7000_8000_0000_0000_0001);
        assert_eq!(key(event_id, 0, "charge", "billing").to_string(), "6ed7dacd-e91f-529d-97af-ad4e170d15ad");
        assert_eq!(key(event_id, 1, "charge", "billing").to_string(), "d4863df4-6cab-5911-9373-e54da07c93ad");
    }

    #[test]
    fn responses_are_kept_up_to_their_last_byte() {
        let of = |length: usize| write(&"x".repeat(length - 2));
        assert_eq!(of(MAX_RESPONSE).map(|text| text.len()), Ok(MAX_RESPONSE));
        assert!(of(MAX_RESPONSE + 1).is_err_and(|why| why.contains("65537 bytes")));
    }
}
