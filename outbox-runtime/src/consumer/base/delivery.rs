//! The event metadata passed to handlers.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use uuid::Uuid;

use super::key::{FromAggregateId, KeyError};
use crate::event::{COMMAND_HEADER, Envelope, Headers, OrderingKey, secret};

/// Metadata about the event that a handler is processing. Cheap to clone.
///
/// A handler may run several times for an event, but only one of its transactions commits. External calls cannot be
/// rolled back, so make them in [`ConsumerBuilder::effects`](crate::consumer::ConsumerBuilder::effects), or use
/// [`Delivery::event_id`] as their idempotency key.
///
/// Tests create one with `testing::DeliveryBuilder`.
#[derive(Clone, Debug)]
#[doc(alias("message context", "ConsumeContext"))]
pub struct Delivery {
    event: Arc<Envelope>,
    /// The event without its secrets, if it has any that this reader must not see.
    cleared: Option<Arc<Envelope>>,
    consumer: Arc<str>,
    attempt: u32,
}

impl Delivery {
    pub(crate) fn new(event: Arc<Envelope>, consumer: Arc<str>, attempt: u32) -> Self {
        Self { event, cleared: None, consumer, attempt }
    }

    /// Hides the event's secrets from application code.
    pub(crate) fn without_secrets(self) -> Self {
        Self { cleared: Some(Arc::new(secret::cleared(&self.event).into_owned())), ..self }
    }

    /// Returns the event without upcasting, so that [middleware](crate::consumer::ConsumerBuilder::middleware) can
    /// decode it.
    pub fn envelope(&self) -> &Envelope {
        self.cleared.as_ref().unwrap_or(&self.event)
    }

    /// Returns the event as it has arrived or is parked. Pass only the [`envelope`](Self::envelope) to handlers.
    pub(crate) fn event(&self) -> &Arc<Envelope> {
        &self.event
    }

    /// Returns whether an [erasure](crate::event::Erased) has cleared a value in the payload.
    ///
    /// If a handler rejects such an event, the consumer omits it instead of quarantining it. The consumer
    /// [chooses](crate::consumer::ConsumerBuilder::effects_for_erased_events) whether its effects run.
    ///
    /// - The event is omitted at once after a `permanent` error, if its payload does not decode, or if the database
    ///   refuses a value.
    /// - It is never omitted after `unavailable`, a timeout, an I/O error, a failed call or another database error.
    /// - After any other error or a panic, it is omitted once the last attempt has failed. A projection with
    ///   `order_by_aggregate` instead retries five times within a second. The error may have been temporary, so `outbox
    ///   verify` reports the event until you run or dismiss it, or a rebuild applies it.
    ///
    /// The same rules apply to the events between an omitted one and the erasure, because they may need its rows. A
    /// projection in the feed's order omits only a payload that does not decode, and otherwise halts.
    pub fn is_erased(&self) -> bool {
        self.event.is_erased()
    }

    /// Returns whether a field in `#[event(secret(…))]` has lost its value, because it was cleared from the log or
    /// this reader does not receive it.
    ///
    /// Every service in a program that declares a secret clears the log, even without a retention. It waits until each
    /// consumer that handles the type has applied, parked, skipped or given up the event, or for the first such
    /// consumer. If the process stops at that moment, a periodic scan clears the secret about an hour later. Unlike an
    /// erasure, clearing keeps the headers and appends no event.
    ///
    /// A parked copy, its errors and its effects' responses are cleared when the consumer finishes with the event.
    /// Until then, you can retry or skip the event, but not replace it. An error that quotes the whole value shows
    /// `[secret]` instead, but one that quotes only a part is not masked.
    pub fn is_secret_cleared(&self) -> bool {
        secret::has_lost_secret(self.headers())
    }

    /// Returns the event's ID, which is the same for every delivery and attempt.
    pub fn event_id(&self) -> Uuid {
        self.event.context.event_id
    }

    /// Returns the `name` of the aggregate that emitted the event.
    pub fn aggregate_type(&self) -> &str {
        &self.event.context.aggregate_type
    }

    /// Returns the aggregate's encoded primary key.
    pub fn aggregate_id(&self) -> &str {
        &self.event.context.aggregate_id
    }

    /// Decodes the aggregate's primary key. A composite key is a tuple. The aggregate's entity is not required.
    ///
    /// ```
    /// fn seat(delivery: &outbox_runtime::Delivery) -> Result<String, outbox_runtime::consumer::KeyError> {
    ///     let (show, number): (String, i32) = delivery.aggregate_key()?;
    ///     Ok(format!("seat {number} for {show}"))
    /// }
    /// ```
    ///
    /// With a turbofish, write `aggregate_key::<i64, _>()`.
    ///
    /// # Errors
    ///
    /// Returns a [`KeyError`] if [`Delivery::aggregate_id`] is not the encoding of a `K`.
    pub fn aggregate_key<K: FromAggregateId<Shape>, Shape>(&self) -> Result<K, KeyError> {
        K::from_aggregate_id(self.aggregate_id())
    }

    /// Returns the key of the event's sequence, which includes the ID of its producer.
    pub fn ordering_key(&self) -> OrderingKey<'_> {
        self.event.context.ordering_key()
    }

    /// Returns the event's sequence within its aggregate, starting at 1.
    pub fn aggregate_sequence(&self) -> i64 {
        self.event.context.aggregate_sequence
    }

    /// Returns the event's type as published, such as `order.paid`.
    pub fn event_type(&self) -> &str {
        &self.event.event_type
    }

    /// Returns the event's schema version before upcasting.
    pub fn schema_version(&self) -> u16 {
        self.event.schema_version
    }

    /// Returns the time of `emit`, by the producer's clock.
    pub fn occurred_at(&self) -> DateTime<Utc> {
        self.event.context.occurred_at
    }

    /// Returns the event's headers. For a [foreign event](crate::consumer::ConsumerBuilder::accept_foreign_events),
    /// these are its CloudEvents attributes, including the original `id` and `source`.
    pub fn headers(&self) -> &Headers {
        &self.envelope().context.headers
    }

    /// Returns the ID of the saga command that this event is, or results from.
    ///
    /// Store it to reply from another transaction with [`in_reply_to`](crate::in_reply_to).
    pub fn saga_command(&self) -> Option<Uuid> {
        self.headers().get(COMMAND_HEADER)?.parse().ok()
    }

    /// Returns the attempt number, starting at 1. Retries after a deadlock or serialization failure do not count, nor
    /// does the extra attempt of a [starting instance](crate::consumer::ConsumerBuilder::retries).
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Returns the consumer's name.
    pub fn consumer(&self) -> &str {
        &self.consumer
    }
}
