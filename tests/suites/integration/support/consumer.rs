//! Observes and stops a consumer that has no handle, which the public API does not offer.

use outbox_runtime::{
    __private::test_hooks,
    consumer::{ConsumerBuilder, ConsumerError, ConsumerStatus},
    transport::Source,
};
use tokio::sync::watch;

pub trait ConsumerBuilderExt {
    /// Subscribes to the status before the consumer runs.
    fn status(&self) -> watch::Receiver<ConsumerStatus>;

    /// Like `run`, but stops gracefully when `shutdown` completes, even during startup.
    async fn run_until<S: Source>(self, source: S, shutdown: impl Future) -> Result<(), ConsumerError>;
}

impl ConsumerBuilderExt for ConsumerBuilder {
    fn status(&self) -> watch::Receiver<ConsumerStatus> {
        test_hooks::consumer_status(self)
    }

    async fn run_until<S: Source>(self, source: S, shutdown: impl Future) -> Result<(), ConsumerError> {
        test_hooks::run_consumer_until(self, source, shutdown).await
    }
}
