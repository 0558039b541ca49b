//! Observes and stops a consumer from outside its task.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{
    consumer::base::{error::ConsumerError, status::ConsumerStatus},
    telemetry::Health,
};

/// Runs a consumer until its [`ConsumerControl`] stops it.
pub(crate) type ConsumerTask = BoxFuture<'static, Result<(), ConsumerError>>;

/// Observes and stops a consumer from another task.
#[derive(Clone, Debug)]
pub(crate) struct ConsumerControl {
    name: Arc<str>,
    status: watch::Receiver<ConsumerStatus>,
    shutdown: CancellationToken,
}

impl ConsumerControl {
    pub(crate) fn new(name: Arc<str>, status: watch::Receiver<ConsumerStatus>, shutdown: CancellationToken) -> Self {
        Self { name, status, shutdown }
    }

    pub(crate) fn status(&self) -> watch::Receiver<ConsumerStatus> {
        self.status.clone()
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn health(&self) -> Health {
        self.status.borrow().health()
    }

    /// Waits for the startup checks. Returns `false` if the consumer has ended.
    pub(crate) async fn wait_for_startup(&mut self) -> bool {
        self.status.wait_for(|status| status.running || status.ended).await.is_ok_and(|status| status.running)
    }

    /// Returns whether [`wait_for_source`](Self::wait_for_source) would complete, even if the consumer has ended.
    pub(crate) fn has_subscribed(&self) -> bool {
        has_subscribed(&self.status.borrow())
    }

    /// Waits until the source has connected, or the instance stands by. Never completes if the consumer ends first.
    pub(crate) async fn wait_for_source(&mut self) {
        let is_connected = self.status.wait_for(has_subscribed).await.is_ok();
        if !is_connected {
            std::future::pending::<()>().await;
        }
    }

    /// Starts a graceful shutdown.
    pub(crate) fn stop(&self) {
        self.shutdown.cancel();
    }
}

fn has_subscribed(status: &ConsumerStatus) -> bool {
    status.source_connected || status.is_standby()
}
