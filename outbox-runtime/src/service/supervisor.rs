//! Watches the running components, and stops them in order.

use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::AbortOnDropHandle,
};

use super::error::ServiceError;
use crate::{
    consumer::{ConsumerControl, ConsumerError, ConsumerTask},
    telemetry::chain,
};

/// Completes when a running component has stopped.
pub(super) type Stop = BoxFuture<'static, Result<(), ServiceError>>;

/// Owns the running components. Dropping it aborts them.
#[derive(Default)]
pub(super) struct Supervisor {
    pub(super) shutdown: CancellationToken,
    pub(super) relays: FuturesUnordered<Stop>,
    consumers: FuturesUnordered<Stop>,
    /// Polling these futures starts the shutdown of their notifiers, timer tasks and cleanup.
    pub(super) helpers: FuturesUnordered<Stop>,
    pub(super) controls: Vec<ConsumerControl>,
    /// The consumers on the database transport, which never wait for a broker.
    pub(super) feed_readers: Vec<ConsumerControl>,
}

impl Supervisor {
    pub(super) fn add_consumer(&mut self, control: ConsumerControl, task: ConsumerTask) {
        let name = control.name().to_owned();
        let shutdown = self.shutdown.clone();
        let task = spawn(task);
        self.controls.push(control.clone());
        self.consumers.push(Box::pin(async move {
            let source = match task.await {
                Ok(Ok(())) if shutdown.is_cancelled() => return Ok(()),
                Ok(Ok(())) => ConsumerError::SourceClosed,
                Ok(Err(error)) => error,
                Err(error) => ConsumerError::Ended(error),
            };
            // Without the subscription, the relays could only wait forever or publish events that the consumer misses.
            if !control.has_subscribed() || matches!(source, ConsumerError::Closed(_)) {
                shutdown.cancel();
            } else if !shutdown.is_cancelled() {
                let consumer = name.as_str();
                let error = chain(&source);
                tracing::error!(consumer, error, "service continues without a failed consumer until it is restarted");
            }
            Err(ServiceError::Consumer { name, source })
        }));
    }

    pub(super) async fn run(
        mut self,
        connected: CancellationToken,
        feed_connected: CancellationToken,
        _ended: DropGuard,
    ) -> Result<(), ServiceError> {
        let groups = [(self.feed_readers.clone(), feed_connected), (self.controls.clone(), connected)];
        let mut release_relays = Box::pin(async move {
            for (controls, token) in groups {
                for mut control in controls {
                    control.wait_for_source().await;
                }
                token.cancel();
            }
            std::future::pending::<()>().await;
        });
        let mut failures = Vec::new();
        while !self.shutdown.is_cancelled() {
            let failure = tokio::select! {
                () = &mut release_relays => None,
                Some(result) = self.relays.next() => result.err(),
                Some(result) = self.consumers.next() => result.err(),
                () = self.shutdown.cancelled() => None,
            };
            failures.extend(failure);
        }
        self.stop(failures).await.map_or(Ok(()), Err)
    }

    /// Stops the remaining components. Returns the failure of a relay, or else the first one.
    pub(super) async fn stop(mut self, mut failures: Vec<ServiceError>) -> Option<ServiceError> {
        self.shutdown.cancel();
        // A publish to a `LocalTransport` completes only while its consumers are running.
        while let Some(result) = self.relays.next().await {
            failures.extend(result.err());
        }
        self.controls.iter().for_each(ConsumerControl::stop);
        while let Some(result) = self.consumers.next().await {
            failures.extend(result.err());
        }
        while let Some(result) = self.helpers.next().await {
            failures.extend(result.err());
        }
        for failure in &failures {
            let error = chain(failure);
            tracing::error!(error, "service stopped with an error");
        }
        // A failed relay drops its `LocalTransport`, so a closed source may only be a consequence.
        failures.into_iter().min_by_key(|failure| !matches!(failure, ServiceError::Relay(_)))
    }
}

pub(super) type SupervisorTask = AbortOnDropHandle<Result<(), ServiceError>>;

/// Waits until a failure has ended the service. Cancel safe.
pub(super) async fn failure(supervisor: &mut SupervisorTask) -> ServiceError {
    match supervisor.await {
        Ok(Err(error)) => error,
        Err(error) => ServiceError::Ended(error),
        // Only follows `Service::stop`, which consumes the handle.
        Ok(Ok(())) => std::future::pending().await,
    }
}

pub(super) fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> AbortOnDropHandle<T> {
    AbortOnDropHandle::new(crate::task::spawn(future))
}
