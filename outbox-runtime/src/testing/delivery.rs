//! Builds the metadata that a handler receives.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use sea_orm::sea_query::ValueTuple;
use uuid::Uuid;

use crate::{
    aggregate::key,
    clock,
    consumer::Delivery,
    event::{Envelope, Payload},
};

/// Builds a [`Delivery`], so that a test can call a handler directly. [`transact`](crate::transact) supplies the `Tx`.
///
/// ```
/// # use doc_fixtures::{Order, OrderEvent, order};
/// use outbox_runtime::testing::DeliveryBuilder;
///
/// # fn main() -> anyhow::Result<()> {
/// let delivery = DeliveryBuilder::new::<order::OrderPlaced>("order", 7).attempt(2).build()?;
/// assert_eq!((delivery.event_type(), delivery.aggregate_id()), ("order.placed", "7"));
/// assert_eq!(delivery.attempt(), 2);
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use]
pub struct DeliveryBuilder {
    event: Envelope,
    aggregate_type: &'static str,
    key: ValueTuple,
    consumer: String,
    attempt: u32,
}

impl DeliveryBuilder {
    /// Starts the delivery of an event `E` from the aggregate with this `name` and primary `key`. A composite key is a
    /// tuple.
    pub fn new<E: Payload>(name: &'static str, key: impl Into<ValueTuple>) -> Self {
        let mut event = Envelope::new(E::TYPE, E::VERSION, serde_json::Value::Null);
        event.context.event_id = Uuid::now_v7();
        event.context.aggregate_sequence = 1;
        event.context.occurred_at = clock::now();
        Self { event, aggregate_type: name, key: key.into(), consumer: "test".into(), attempt: 1 }
    }

    /// Sets the event's ID. Defaults to a new UUID.
    pub fn event_id(mut self, event_id: Uuid) -> Self {
        self.event.context.event_id = event_id;
        self
    }

    /// Sets the event's sequence within its aggregate. Defaults to 1.
    pub fn aggregate_sequence(mut self, sequence: i64) -> Self {
        self.event.context.aggregate_sequence = sequence;
        self
    }

    /// Sets the time of `emit`. Defaults to now.
    pub fn occurred_at(mut self, instant: DateTime<Utc>) -> Self {
        self.event.context.occurred_at = instant;
        self
    }

    /// Adds a header. Set [`ERASED_HEADER`](crate::event::ERASED_HEADER) to `true` for an erased event.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.event.context.headers.insert(name.into(), value.into());
        self
    }

    /// Sets the consumer's name. Defaults to `test`.
    pub fn consumer(mut self, name: impl Into<String>) -> Self {
        self.consumer = name.into();
        self
    }

    /// Sets the attempt number. Defaults to 1.
    pub fn attempt(mut self, attempt: u32) -> Self {
        self.attempt = attempt;
        self
    }

    /// Returns the delivery.
    ///
    /// # Errors
    ///
    /// Returns an error if the key cannot be encoded as an aggregate ID.
    pub fn build(self) -> anyhow::Result<Delivery> {
        let mut event = self.event;
        self.aggregate_type.clone_into(&mut event.context.aggregate_type);
        event.context.aggregate_id = key::encode(self.aggregate_type, self.key)?;
        Ok(Delivery::new(Arc::new(event), Arc::from(self.consumer), self.attempt))
    }
}
