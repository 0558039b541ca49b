//! Publishers that record events, fail on demand or block until released.

use std::sync::Arc;

pub use outbox_runtime::testing::RecordingPublisher as Recorder;
use outbox_runtime::{
    Envelope,
    transport::{Destination, PublishError, Publisher},
};
use tokio::sync::{Semaphore, watch};

/// Records the events for which `decide` returns `Ok`, and returns its error for the others.
#[derive(Clone)]
pub struct Failing<F> {
    pub recorder: Recorder,
    pub decide: F,
}

impl<F> Publisher for Failing<F>
where
    F: Fn(&Envelope) -> Result<(), PublishError> + Send + Sync + 'static,
{
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        (self.decide)(event)?;
        self.recorder.record(event);
        Ok(())
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}

/// Blocks each publish until [`Gated::let_through`] provides a permit.
#[derive(Clone, Debug)]
pub struct Gated {
    pub recorder: Recorder,
    gate: Arc<Semaphore>,
    arrived: watch::Sender<usize>,
}

impl Gated {
    pub fn new() -> Self {
        Self { recorder: Recorder::new(), gate: Arc::new(Semaphore::new(0)), arrived: watch::Sender::new(0) }
    }

    pub fn let_through(&self, events: usize) {
        self.gate.add_permits(events);
    }

    /// Waits until at least `n` publishes have started.
    pub async fn wait_for_arrivals(&self, n: usize) {
        let waiting = self.arrived.subscribe().wait_for(|arrived| *arrived >= n).await.map(drop);
        waiting.unwrap();
    }
}

impl Publisher for Gated {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        self.arrived.send_modify(|arrived| *arrived += 1);
        let permit = self.gate.acquire().await.map_err(PublishError::unavailable)?;
        permit.forget();
        self.recorder.record(event);
        Ok(())
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}
