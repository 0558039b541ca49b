//! A publisher that remembers.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, PoisonError},
};

use tokio::sync::watch;
use uuid::Uuid;

use crate::{
    event::Envelope,
    transport::{PublishError, Publisher},
};

/// Takes every event and remembers it, in the order in which they came; clones share what they remember.
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// use outbox_runtime::{BoxError, Relay, testing::RecordingPublisher};
///
/// async fn an_order_is_told_to_others(db: sea_orm::DatabaseConnection) -> Result<(), BoxError> {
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
pub struct RecordingPublisher {
    log: watch::Sender<Vec<Envelope>>,
    answers: Arc<Mutex<VecDeque<PublishError>>>,
}

impl RecordingPublisher {
    /// One that remembers nothing yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// Has the next event, or the one after those that were told so before, refused with this error.
    ///
    /// ```
    /// use outbox_runtime::{PublishError, testing::RecordingPublisher};
    ///
    /// let publisher = RecordingPublisher::new();
    /// publisher.refuse_next(PublishError::rejected("no such product"));
    /// ```
    pub fn refuse_next(&self, error: PublishError) {
        self.answers.lock().unwrap_or_else(PoisonError::into_inner).push_back(error);
    }

    /// Remembers an event that another publisher has taken.
    pub fn record(&self, event: &Envelope) {
        self.log.send_modify(|log| log.push(event.clone()));
    }

    /// What was taken so far. An event that was sent twice is there twice.
    pub fn log(&self) -> Vec<Envelope> {
        self.log.borrow().clone()
    }

    /// The ids of what was taken so far.
    pub fn ids(&self) -> Vec<Uuid> {
        self.log.borrow().iter().map(|event| event.context.event_id).collect()
    }

    /// The sequences of one aggregate's events, in the order in which they came.
    pub fn sequences(&self, aggregate_id: &str) -> Vec<i64> {
        let log = self.log.borrow();
        let of_it = log.iter().filter(|event| event.context.aggregate_id == aggregate_id);
        of_it.map(|event| event.context.aggregate_sequence).collect()
    }

    /// Returns when at least so many events were taken since the beginning. It has no time limit.
    pub async fn wait_for(&self, events: usize) {
        // The sender is here.
        let _ = self.log.subscribe().wait_for(|log| log.len() >= events).await;
    }
}

impl Publisher for RecordingPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        if let Some(error) = self.answers.lock().unwrap_or_else(PoisonError::into_inner).pop_front() {
            return Err(error);
        }
        self.record(event);
        Ok(())
    }
}
