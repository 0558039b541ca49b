//! What a handler is told about an event beside its payload.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use serde::de::DeserializeOwned;
use uuid::Uuid;

use super::effect::{EffectError, read};
use crate::{
    event::{Headers, REPLAY_HEADER, RawEvent},
    store::inbox::effects::StoredResponse,
};

/// One delivery of one event to one consumer. Owned and cheap to clone.
///
/// A duplicate never reaches a handler, so its effects in the database need no guard. An external call (a payment,
/// an e-mail) does: make it in [`Consumer::calls`](crate::Consumer::calls). Where you make one by yourself, pass
/// [`Delivery::event_id`] as its idempotency key: it is the same on every attempt.
///
/// ```
/// use outbox_runtime::Delivery;
///
/// fn idempotency_key(delivery: &Delivery) -> String {
///     format!("{}:{}", delivery.consumer(), delivery.event_id())
/// }
/// ```
#[derive(Clone, Debug)]
pub struct Delivery {
    event: Arc<RawEvent>,
    consumer: Arc<str>,
    attempt: u32,
    /// Which of the events that the stored one was read into.
    part: i32,
    /// Of the calls that were made for it, by part and step.
    responses: Arc<[(i32, String, StoredResponse)]>,
}

impl Delivery {
    pub(super) fn new(event: Arc<RawEvent>, consumer: Arc<str>, attempt: u32) -> Self {
        Self { event, consumer, attempt, part: 0, responses: Arc::default() }
    }

    /// Gives it the responses of calls.
    pub(super) fn answer(&mut self, responses: Vec<(i32, String, StoredResponse)>) {
        self.responses = responses.into();
    }

    /// The same for one of several events that were read from the stored one.
    pub(super) fn of_part(&self, part: i32) -> Self {
        Self { part, ..self.clone() }
    }

    pub(super) fn raw(&self) -> &Arc<RawEvent> {
        &self.event
    }

    /// The response of a call that [`Consumer::calls`](crate::Consumer::calls) has made for this event, by the name of its
    /// step. `None`: there was no such call, or it did not succeed.
    ///
    /// In a replay it is what was stored when the event came for the first time.
    ///
    /// # Errors
    /// [`EffectError::Response`] if it does not fit `T`; [`EffectError::NotKept`] if the call has succeeded and its response
    /// was not kept.
    ///
    /// ```
    /// use outbox_runtime::{Delivery, HandlerError};
    ///
    /// fn receipt(delivery: &Delivery) -> Result<String, HandlerError> {
    ///     Ok(delivery.response("charge")?.ok_or("it was not charged")?)
    /// }
    /// ```
    pub fn response<T: DeserializeOwned>(&self, step: &str) -> Result<Option<T>, EffectError> {
        let of_step = |(part, name, _): &&(i32, String, StoredResponse)| *part == self.part && name == step;
        self.responses.iter().find(of_step).map(|(_, _, stored)| read(step, stored)).transpose()
    }

    /// The event's id, the same on every delivery and attempt.
    pub fn event_id(&self) -> Uuid {
        self.event.context.event_id
    }

    /// The `name` of the aggregate that emitted it.
    pub fn aggregate_type(&self) -> &str {
        &self.event.context.aggregate_type
    }

    /// The encoded primary key of the aggregate's row.
    pub fn aggregate_id(&self) -> &str {
        &self.event.context.aggregate_id
    }

    /// Position among the events of its aggregate, counted from 1.
    pub fn aggregate_sequence(&self) -> i64 {
        self.event.context.aggregate_sequence
    }

    /// The wire name of the event.
    pub fn event_type(&self) -> &str {
        &self.event.ty
    }

    /// The schema version in which it was stored; the handler gets it converted.
    pub fn schema_version(&self) -> u16 {
        self.event.version
    }

    /// The emitting program's clock at `emit`.
    pub fn occurred_at(&self) -> DateTime<Utc> {
        self.event.context.occurred_at
    }

    /// Text headers stored with the event.
    pub fn headers(&self) -> &Headers {
        &self.event.context.headers
    }

    /// The id of the replay that has sent it, if this consumer may have had it before: leave out external effects then.
    ///
    /// A replay to the broker marks all that it sends, also what this consumer has never had: nobody there knows. One into this
    /// consumer's tables ([`Replay::redeliver`](crate::replay::Replay::redeliver)) marks nothing that comes for the first time.
    pub fn replay(&self) -> Option<&str> {
        self.headers().get(REPLAY_HEADER).map(String::as_str)
    }

    /// A replay has sent it, and its external effects may have taken place. See [`Delivery::replay`].
    pub fn is_replay(&self) -> bool {
        self.replay().is_some()
    }

    /// Which attempt this is, counted from 1. Reruns after a deadlock or serialization failure do not count.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// The name of the consumer.
    pub fn consumer(&self) -> &str {
        &self.consumer
    }
}
