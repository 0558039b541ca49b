//! Creation of the JetStream stream once the server is reachable.

use std::time::Duration;

use async_nats::{
    Client,
    jetstream::{self, context::CreateStreamError, stream::Config},
};
use outbox_runtime::BoxError;
use tokio::{sync::OnceCell, time::timeout};

/// The longest time that [`LazyStream::ensure_exists`] takes.
pub(super) const CREATE_TIMEOUT: Duration = Duration::from_secs(3);

/// A stream that is created before its first use. A stream that is deleted later is not created again.
#[derive(Debug)]
pub(super) struct LazyStream {
    config: Config,
    created: OnceCell<()>,
}

impl LazyStream {
    pub(super) fn new(config: Config) -> Self {
        Self { config, created: OnceCell::new() }
    }

    /// Creates the stream unless it exists. Cancel safe.
    pub(super) async fn ensure_exists(&self, client: &Client) -> Result<(), BoxError> {
        if self.created.initialized() {
            return Ok(());
        }
        let create = get_or_create(client.clone(), self.config.clone());
        let result = timeout(CREATE_TIMEOUT, Box::pin(self.created.get_or_try_init(move || create))).await;
        result.map_err(|_| "timed out while creating the NATS stream")??;
        Ok(())
    }
}

async fn get_or_create(client: Client, config: Config) -> Result<(), CreateStreamError> {
    let context = jetstream::new(client);
    Box::pin(context.get_or_create_stream(config)).await?;
    Ok(())
}
