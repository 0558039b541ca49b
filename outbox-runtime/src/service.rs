//! Starts, supervises and stops relays and consumers as a group.

use std::sync::Arc;

use futures_util::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tokio::{sync::watch, task::JoinError};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use crate::{
    consumer::{ConsumeError, ConsumerControl, ConsumerFuture},
    relay::{Relay, RelayBuilder, RelayError, RelayStatus},
    telemetry::{Health, chain},
    transport::Publisher,
};

/// The failure that ended a [`Service`] or prevented it from starting.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServiceError {
    /// A relay returned an error or panicked.
    #[error("the relay failed")]
    Relay(#[from] RelayError),
    /// A consumer returned an error.
    #[error("consumer `{name}` failed")]
    #[non_exhaustive]
    Consumer {
        /// The consumer's name.
        name: String,
        /// The consumer's error.
        source: ConsumeError,
    },
    /// A consumer's task panicked outside its handlers, or the Tokio runtime is shutting down.
    #[error("consumer `{name}` panicked or was cancelled")]
    #[non_exhaustive]
    ConsumerEnded {
        /// The consumer's name.
        name: String,
        /// The panic or cancellation.
        source: JoinError,
    },
    /// A consumer's source closed before shutdown was requested.
    #[error("the source of consumer `{name}` closed unexpectedly")]
    #[non_exhaustive]
    SourceClosed {
        /// The consumer's name.
        name: String,
    },
    /// The Tokio runtime that started the service is shutting down.
    #[error("the service task was cancelled")]
    Ended(#[source] JoinError),
}

/// A handle to a relay and consumers that start and stop together, each in its own task.
///
/// If a component fails or panics, the service stops the others gracefully and [`run_until`](Self::run_until) returns
/// the error. Outages and handler errors are retried and do not end the service.
///
/// Dropping the handle aborts all components, which has the same effect as a crash.
///
/// ```
/// use outbox_runtime::prelude::*;
/// use tokio_util::sync::CancellationToken;
/// # #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// # #[event(type = "order.paid", version = 1)]
/// # struct OrderPaid { cents: i64 }
/// # #[derive(Debug, EventSet)]
/// # enum OrderEvent { Paid(OrderPaid) }
/// # async fn bill(_: OrderEvent, _: Delivery, _: &Tx) -> Result<(), HandlerError> { Ok(()) }
///
/// async fn run(db: sea_orm::DatabaseConnection, shutdown: CancellationToken) -> Result<(), BoxError> {
///     let bus = LocalBus::new(["billing"])?;
///     let service = Service::builder()
///         .consumer(Consumer::builder(db.clone(), "billing").on(bill).run(bus.source("billing")?))
///         .relay(Relay::builder(db, bus))
///         .start()
///         .await?;
///     service.run_until(shutdown.cancelled()).await?;
///     Ok(())
/// }
/// ```
#[derive(Debug)]
#[must_use = "dropping a service aborts it: keep the handle and call `run_until` or `stop`"]
#[doc(alias("supervisor", "lifecycle"))]
pub struct Service {
    health: HealthCheck,
    shutdown: CancellationToken,
    supervisor: AbortOnDropHandle<Result<(), ServiceError>>,
}

impl Service {
    /// Returns a builder without components. Both relays and consumers are optional.
    pub fn builder() -> ServiceBuilder {
        ServiceBuilder { relays: Vec::new(), consumers: Vec::new(), connected: CancellationToken::new() }
    }

    /// Returns a handle for liveness and readiness probes, which can outlive the service.
    pub fn health_check(&self) -> HealthCheck {
        self.health.clone()
    }

    /// Awaits `shutdown`, [stops](Self::stop) the service and returns the output of `shutdown`.
    ///
    /// Pass a signal, `token.cancelled()` for a `CancellationToken`, or an HTTP server with its own graceful shutdown,
    /// so that the service outlives the last request. Dropping the future aborts all components.
    ///
    /// # Errors
    ///
    /// Returns the first failure of a component, once the others have stopped. If `shutdown` has not completed by then,
    /// it is dropped.
    #[doc(alias("graceful shutdown", "with_graceful_shutdown"))]
    pub async fn run_until<F: IntoFuture>(mut self, shutdown: F) -> Result<F::Output, ServiceError> {
        let output = tokio::select! {
            output = shutdown.into_future() => output,
            error = self.failure() => return Err(error),
        };
        self.stop().await?;
        Ok(output)
    }

    /// Shuts down gracefully: first the relays and then the consumers, each within its own shutdown timeout.
    ///
    /// Dropping the future aborts the components that are still running, except for a relay that is already stopping.
    ///
    /// # Errors
    ///
    /// Returns the first failure of a component, before or during the shutdown.
    pub async fn stop(self) -> Result<(), ServiceError> {
        self.shutdown.cancel();
        self.supervisor.await.map_err(ServiceError::Ended)?
    }

    /// Waits until a component has failed and the others have stopped. Cancel safe.
    async fn failure(&mut self) -> ServiceError {
        match (&mut self.supervisor).await {
            Ok(Err(error)) => error,
            Err(error) => ServiceError::Ended(error),
            // Only follows `stop`, which consumes the handle.
            Ok(Ok(())) => std::future::pending().await,
        }
    }
}

/// Collects the components of a [`Service`].
#[derive(derive_more::Debug)]
#[must_use = "a service runs after `start().await`"]
pub struct ServiceBuilder {
    #[debug(skip)]
    relays: Vec<BoxFuture<'static, Result<Relay, RelayError>>>,
    #[debug(skip)]
    consumers: Vec<(ConsumerControl, ConsumerTask)>,
    /// Cancelled once every source has connected, which lets the relays publish.
    connected: CancellationToken,
}

type ConsumerTask = BoxFuture<'static, Result<(), ConsumeError>>;

impl ServiceBuilder {
    /// Adds a relay. A service needs at most one per outbox.
    pub fn relay<P: Publisher>(mut self, relay: RelayBuilder<P>) -> Self {
        self.relays.push(relay.start_after(Some(self.connected.clone())).boxed());
        self
    }

    /// Adds a consumer. Pass the result of [`Consumer::run`](crate::Consumer::run) without awaiting it.
    pub fn consumer<F>(mut self, consumer: ConsumerFuture<F>) -> Self
    where
        F: Future<Output = Result<(), ConsumeError>> + Send + 'static,
    {
        self.consumers.push((consumer.control(), consumer.boxed()));
        self
    }

    /// Spawns the components on the current Tokio runtime and waits until all have passed their startup checks.
    ///
    /// It does not wait for brokers. Until every source has [connected](crate::Source::connect), the service is not
    /// ready and its relays do not publish, because a new subscription could miss those events.
    ///
    /// A consumer retries those checks while its database is unavailable. Dropping the future aborts all components.
    ///
    /// # Errors
    ///
    /// Returns the first failure of a component, once the others have stopped.
    pub async fn start(self) -> Result<Service, ServiceError> {
        if self.consumers.is_empty() {
            self.connected.cancel();
        }
        let mut supervisor = Supervisor::default();
        let mut relays = Vec::new();
        for start in self.relays {
            let started = spawn(start).await;
            match started.map_err(RelayError::Ended).flatten() {
                Ok(relay) => {
                    relays.push(relay.status());
                    supervisor.add_relay(relay);
                }
                Err(error) => {
                    supervisor.stop(None).await;
                    return Err(error.into());
                }
            }
        }
        for (control, task) in self.consumers {
            supervisor.add_consumer(control, task);
        }
        let (shutdown, consumers) = (supervisor.shutdown.clone(), supervisor.controls.clone());
        let health =
            HealthCheck { relays: relays.into(), consumers: consumers.clone().into(), shutdown: shutdown.clone() };
        let mut service = Service { health, shutdown, supervisor: spawn(supervisor.run(self.connected)) };
        for mut consumer in consumers {
            // Any failure ends every consumer.
            let is_running = consumer.wait_for_startup().await;
            if !is_running {
                return Err(service.failure().await);
            }
        }
        Ok(service)
    }
}

/// Reports the combined health of a [`Service`]. Cheap to clone.
#[derive(Clone, Debug)]
pub struct HealthCheck {
    relays: Arc<[watch::Receiver<RelayStatus>]>,
    consumers: Arc<[ConsumerControl]>,
    shutdown: CancellationToken,
}

impl HealthCheck {
    /// Returns the current health, without I/O.
    ///
    /// The service is live while all components are live, and ready while all are ready and shutdown has not started.
    /// The reason names each component that is not ready.
    pub fn health(&self) -> Health {
        let relays = self.relays.iter().map(|status| ("relay".to_owned(), status.borrow().health()));
        let consumers =
            self.consumers.iter().map(|control| (format!("consumer `{}`", control.name()), control.health()));
        let (mut live, mut reasons) = (true, Vec::new());
        for (component, health) in relays.chain(consumers) {
            live &= health.live;
            reasons.extend(health.reason.map(|reason| format!("{component}: {reason}")));
        }
        if reasons.is_empty() && self.shutdown.is_cancelled() {
            reasons.push("the service is shutting down".to_owned());
        }
        let ready = reasons.is_empty();
        Health { live, ready, reason: (!ready).then(|| reasons.join("; ")) }
    }
}

type Components = FuturesUnordered<BoxFuture<'static, Result<(), ServiceError>>>;

/// Owns the running components. Dropping it aborts them.
#[derive(Default)]
struct Supervisor {
    shutdown: CancellationToken,
    relays: Components,
    consumers: Components,
    controls: Vec<ConsumerControl>,
}

impl Supervisor {
    fn add_relay(&mut self, relay: Relay) {
        let (shutdown, mut status) = (self.shutdown.clone(), relay.status());
        self.relays.push(Box::pin(async move {
            tokio::select! {
                () = shutdown.cancelled() => {}
                _ = status.wait_for(|status| !status.running) => {}
            }
            // A relay only ends by itself after an error, which `stop` may take several seconds to return.
            shutdown.cancel();
            relay.stop().await.map_err(ServiceError::Relay)
        }));
    }

    fn add_consumer(&mut self, control: ConsumerControl, task: ConsumerTask) {
        let (name, shutdown, task) = (control.name().to_owned(), self.shutdown.clone(), spawn(task));
        self.controls.push(control);
        self.consumers.push(Box::pin(async move {
            match task.await {
                Ok(Ok(())) if shutdown.is_cancelled() => Ok(()),
                Ok(Ok(())) => Err(ServiceError::SourceClosed { name }),
                Ok(Err(source)) => Err(ServiceError::Consumer { name, source }),
                Err(source) => Err(ServiceError::ConsumerEnded { name, source }),
            }
        }));
    }

    async fn run(mut self, connected: CancellationToken) -> Result<(), ServiceError> {
        let controls = self.controls.clone();
        let release_relays = async move {
            for mut control in controls {
                control.wait_for_source().await;
            }
            connected.cancel();
            std::future::pending::<()>().await;
        };
        let failure = tokio::select! {
            () = release_relays => None,
            Some(result) = self.relays.next() => result.err(),
            Some(result) = self.consumers.next() => result.err(),
            () = self.shutdown.cancelled() => None,
        };
        self.stop(failure).await.map_or(Ok(()), Err)
    }

    /// Stops the remaining components and returns the first failure.
    async fn stop(mut self, failure: Option<ServiceError>) -> Option<ServiceError> {
        let mut failures: Vec<_> = failure.into_iter().collect();
        self.shutdown.cancel();
        // A publish to a `LocalBus` completes only while its consumers are running.
        while let Some(result) = self.relays.next().await {
            failures.extend(result.err());
        }
        self.controls.iter().for_each(ConsumerControl::stop);
        while let Some(result) = self.consumers.next().await {
            failures.extend(result.err());
        }
        for failure in &failures {
            let error = chain(failure);
            tracing::error!(error, "service stopped with an error");
        }
        // A failed relay drops its `LocalBus`, so a closed source may only be a consequence.
        failures.into_iter().min_by_key(|failure| matches!(failure, ServiceError::SourceClosed { .. }))
    }
}

fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> AbortOnDropHandle<T> {
    AbortOnDropHandle::new(tokio::spawn(future))
}
