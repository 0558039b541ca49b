//! The interface between a relay and a broker.

use std::{future::Future, sync::Arc};

use futures_util::future::{BoxFuture, FutureExt as _};

use super::{destination::Destination, error::PublishError};
use crate::event::Envelope;

/// Publishes events to a broker.
///
/// # Contract
///
/// - Return `Ok` only after the broker has acknowledged the event and stored it as durably as it ever will. Sending or
///   buffering the event is not enough.
/// - Do not reorder the events of an aggregate. The relay publishes different aggregates concurrently, but makes one
///   call at a time for each aggregate.
/// - The relay may drop the returned future on timeout or shutdown. The event must not be sent afterwards, so close the
///   connection if the client cannot discard a buffered message.
///
/// # Examples
///
/// ```
/// use outbox_runtime::{
///     Envelope,
///     transport::{Destination, PublishError, Publisher},
/// };
///
/// /// Writes to a log file that another program reads.
/// struct FilePublisher(tokio::sync::Mutex<std::fs::File>);
///
/// impl Publisher for FilePublisher {
///     async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
///         use std::io::Write;
///         let line = serde_json::to_string(event).map_err(PublishError::rejected)?;
///         let mut file = self.0.lock().await;
///         writeln!(file, "{line}").and_then(|()| file.sync_data()).map_err(PublishError::unavailable)
///     }
///
///     fn destination(&self) -> Destination {
///         Destination::broker("file", None)
///     }
/// }
/// ```
///
/// A wrapper does not compile unless it also has a [`destination`](Self::destination):
///
/// ```compile_fail,E0046
/// use outbox_runtime::{
///     Envelope,
///     transport::{PublishError, Publisher},
/// };
///
/// struct Wrapper<P>(P);
///
/// impl<P: Publisher> Publisher for Wrapper<P> {
///     async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
///         self.0.publish(event).await
///     }
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a publisher",
    label = "a relay needs a `Publisher`",
    note = "use an adapter from `outbox-brokers`, or implement `Publisher` for `{Self}`"
)]
#[doc(alias("producer", "sink", "transport"))]
pub trait Publisher: Send + Sync + 'static {
    /// Publishes one event and waits for the broker's acknowledgement.
    ///
    /// # Errors
    /// Returns [`PublishError::Rejected`] if the event itself causes the failure, and [`PublishError::Unavailable`]
    /// otherwise.
    fn publish(&self, event: &Envelope) -> impl Future<Output = Result<(), PublishError>> + Send;

    /// Publishes events of one aggregate in order, stopping at the first failure.
    ///
    /// Returns the number of acknowledged events and the error for the next event, if any. The relay passes at most
    /// [`max_batch_size`](Self::max_batch_size) events.
    ///
    /// The default implementation publishes sequentially. An implementation that pipelines events must guarantee that
    /// the broker stores no later event of the batch once one has failed.
    fn publish_batch(&self, events: &[Envelope]) -> impl Future<Output = (usize, Result<(), PublishError>)> + Send {
        async move {
            let mut acknowledged = 0;
            for event in events {
                match self.publish(event).await {
                    Ok(()) => acknowledged += 1,
                    Err(error) => return (acknowledged, Err(error)),
                }
            }
            (acknowledged, Ok(()))
        }
    }

    /// Returns the maximum number of events per call to [`publish_batch`](Self::publish_batch). Defaults to 1.
    ///
    /// The relay's publish timeout applies to the whole batch, which it therefore limits to about 1 MiB.
    fn max_batch_size(&self) -> usize {
        1
    }

    /// Describes where the events go, so that a relay can check the broker's identity and the client's timeout.
    ///
    /// An adapter returns [`Destination::broker`]. A wrapper returns the destination of the publisher that it wraps,
    /// and combines several with [`Destination::and`].
    fn destination(&self) -> Destination;

    /// Returns a limit on concurrent publishes. Defaults to `None`, which leaves the limit to the relay.
    ///
    /// Override this if the client would queue further events, because time in that queue counts towards the publish
    /// timeout.
    fn max_in_flight(&self) -> Option<usize> {
        None
    }

    /// Erases the publisher's type, so that the broker can be chosen at run time.
    fn boxed(self) -> BoxPublisher
    where
        Self: Sized,
    {
        BoxPublisher { inner: Arc::new(self) }
    }
}

/// A type-erased publisher, created by [`Publisher::boxed`]. Clones share the underlying publisher.
///
/// ```
/// use outbox_runtime::transport::{BoxPublisher, Publisher};
///
/// fn select(is_staging: bool, staging: impl Publisher, production: impl Publisher) -> BoxPublisher {
///     if is_staging { staging.boxed() } else { production.boxed() }
/// }
/// ```
#[derive(Clone, derive_more::Debug)]
#[debug("BoxPublisher")]
pub struct BoxPublisher {
    inner: Arc<dyn DynPublisher>,
}

/// A dyn-compatible version of [`Publisher`].
trait DynPublisher: Send + Sync {
    fn publish<'p>(&'p self, event: &'p Envelope) -> BoxFuture<'p, Result<(), PublishError>>;
    fn publish_batch<'p>(&'p self, events: &'p [Envelope]) -> BoxFuture<'p, (usize, Result<(), PublishError>)>;
    fn max_batch_size(&self) -> usize;
    fn destination(&self) -> Destination;
    fn max_in_flight(&self) -> Option<usize>;
}

impl<P: Publisher> DynPublisher for P {
    fn publish<'p>(&'p self, event: &'p Envelope) -> BoxFuture<'p, Result<(), PublishError>> {
        Publisher::publish(self, event).boxed()
    }
    fn publish_batch<'p>(&'p self, events: &'p [Envelope]) -> BoxFuture<'p, (usize, Result<(), PublishError>)> {
        Publisher::publish_batch(self, events).boxed()
    }
    fn max_batch_size(&self) -> usize {
        Publisher::max_batch_size(self)
    }
    fn destination(&self) -> Destination {
        Publisher::destination(self)
    }
    fn max_in_flight(&self) -> Option<usize> {
        Publisher::max_in_flight(self)
    }
}

impl Publisher for BoxPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        self.inner.publish(event).await
    }
    async fn publish_batch(&self, events: &[Envelope]) -> (usize, Result<(), PublishError>) {
        self.inner.publish_batch(events).await
    }
    fn max_batch_size(&self) -> usize {
        self.inner.max_batch_size()
    }
    fn destination(&self) -> Destination {
        self.inner.destination()
    }
    fn max_in_flight(&self) -> Option<usize> {
        self.inner.max_in_flight()
    }
    fn boxed(self) -> BoxPublisher {
        self
    }
}

impl<P: Publisher> Publisher for Arc<P> {
    fn publish(&self, event: &Envelope) -> impl Future<Output = Result<(), PublishError>> + Send {
        P::publish(self, event)
    }
    fn publish_batch(&self, events: &[Envelope]) -> impl Future<Output = (usize, Result<(), PublishError>)> + Send {
        P::publish_batch(self, events)
    }
    fn max_batch_size(&self) -> usize {
        <P as Publisher>::max_batch_size(self)
    }
    fn destination(&self) -> Destination {
        <P as Publisher>::destination(self)
    }
    fn max_in_flight(&self) -> Option<usize> {
        <P as Publisher>::max_in_flight(self)
    }
}
