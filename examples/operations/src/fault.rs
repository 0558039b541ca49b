//! An in-memory broker with fault injection.

use std::time::Duration;

use clap::ValueEnum;
use outbox_runtime::{prelude::*, transport::Incoming};
use tokio::sync::{mpsc, oneshot};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Fault {
    /// Stop the relay so that no events are published
    Relay,
    /// Make the broker permanently reject the first event
    Quarantine,
    /// Produce events faster than the broker accepts them
    Backlog,
}

/// A stand-in for a real broker that delivers events in memory.
pub struct Broker {
    pub consumer: mpsc::Sender<Incoming>,
    pub fault: Option<Fault>,
}

/// The broker rejects events with this destination.
pub const INVALID_TOWN: &str = "Nowhere";

impl Publisher for Broker {
    fn max_in_flight(&self) -> Option<usize> {
        Some(32)
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }

    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        if self.fault == Some(Fault::Backlog) {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        if event.payload.get("town").is_some_and(|town| town == INVALID_TOWN) {
            return Err(PublishError::rejected("unknown town"));
        }
        // The channel stores nothing, so the event counts as published only once the consumer has acknowledged it.
        let (acknowledge, acknowledged) = oneshot::channel();
        let incoming = Incoming::new(event.clone(), async move || {
            let _ = acknowledge.send(());
            Ok(())
        });
        self.consumer.send(incoming).await.map_err(|_| PublishError::unavailable("the consumer has stopped"))?;
        acknowledged.await.map_err(PublishError::unavailable)
    }
}
