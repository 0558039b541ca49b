//! An in-memory publisher for tests.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, PoisonError},
};

use tokio::sync::watch;
use uuid::Uuid;

use crate::{
    event::Envelope,
    transport::{Destination, PublishError, Publisher},
};

/// A publisher that records events in the order it receives them. Clones share the same log. Requires the `relay`
/// feature.
///
/// ```
/// # use doc_fixtures::{Order, OrderEvent, order};
/// use outbox_runtime::{Relay, testing::RecordingPublisher};
///
/// async fn placed_order_is_published(db: sea_orm::DatabaseConnection) -> anyhow::Result<()> {
///     let publisher = RecordingPublisher::new();
///     let relay = Relay::builder(db.clone(), publisher.clone()).start().await?;
///     let order = Order::place(4_200).save(&db).await?;
///     publisher.wait_for(1).await;
///     assert_eq!(publisher.log()[0].event_type, "order.placed");
///     Ok(relay.stop().await?)
/// }
/// # fn main() {}
/// ```
#[derive(Clone, Debug, Default)]
#[doc(alias("mock", "fake", "spy"))]
pub struct RecordingPublisher {
    log: watch::Sender<Vec<Envelope>>,
    queued_errors: Arc<Mutex<VecDeque<PublishError>>>,
}

impl RecordingPublisher {
    /// Creates a publisher with an empty log.
    pub fn new() -> Self {
        Self::default()
    }

    /// Makes the next publish attempt fail with `error`. Repeated calls queue errors for consecutive attempts.
    pub fn fail_next(&self, error: PublishError) {
        self.queued_errors.lock().unwrap_or_else(PoisonError::into_inner).push_back(error);
    }

    /// Appends `event` to the log without consuming a queued error. Useful when wrapping another publisher.
    pub fn record(&self, event: &Envelope) {
        self.log.send_modify(|log| log.push(event.clone()));
    }

    /// Returns the recorded events, including duplicates.
    pub fn log(&self) -> Vec<Envelope> {
        self.log.borrow().clone()
    }

    /// Returns the IDs of the recorded events.
    pub fn ids(&self) -> Vec<Uuid> {
        self.log.borrow().iter().map(|event| event.context.event_id).collect()
    }

    /// Returns the sequence numbers of one aggregate's events, in the order they were recorded.
    pub fn sequences(&self, aggregate_id: &str) -> Vec<i64> {
        let log = self.log.borrow();
        let events = log.iter().filter(|event| event.context.aggregate_id == aggregate_id);
        events.map(|event| event.context.aggregate_sequence).collect()
    }

    /// Waits until the log contains at least `count` events. Never times out.
    pub async fn wait_for(&self, count: usize) {
        // Cannot fail, because `self` owns the sender.
        let _ = self.log.subscribe().wait_for(|log| log.len() >= count).await;
    }
}

impl Publisher for RecordingPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        if let Some(error) = self.queued_errors.lock().unwrap_or_else(PoisonError::into_inner).pop_front() {
            return Err(error);
        }
        self.record(event);
        Ok(())
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}
