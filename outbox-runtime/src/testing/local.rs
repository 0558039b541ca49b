//! An in-memory transport that connects a relay to consumers in the same test.

use std::sync::{Arc, Weak};

use futures_util::future::try_join_all;
use tokio::sync::{mpsc, oneshot, watch};

use crate::{
    event::{BoxError, Envelope},
    transport::{
        ConsumerInfo, Destination, Incoming, LagFuture, PublishError, Publisher, Source, SourceError, Transport,
    },
};

/// Number of messages buffered per consumer.
const CHANNEL_CAPACITY: usize = 64;

/// An error while creating a [`LocalTransport`] or one of its sources.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LocalTransportError {
    /// No consumer was declared, so every event would be acknowledged and lost.
    #[error("local transport has no consumers; pass a name to `LocalTransport::new`")]
    NoConsumers,
    /// The same consumer name was declared more than once.
    #[error("duplicate consumer `{0}`; names passed to `LocalTransport::new` must be unique")]
    DuplicateConsumer(String),
    /// The consumer was not declared in [`LocalTransport::new`].
    #[error("unknown consumer `{0}`; declare it in `LocalTransport::new`")]
    UnknownConsumer(String),
    /// A source for this consumer already exists.
    #[error("consumer `{0}` is already running; drop its source first or declare another consumer")]
    AlreadyRunning(String),
}

/// An in-memory broker for the library's own tests, with a fixed set of consumers. Clones share the same transport.
///
/// Applications use [`DatabaseTransport`](crate::transport::DatabaseTransport). The list of consumers exists only in
/// memory, so a consumer never receives the events that a process without it has published.
///
/// The transport stores nothing. A publish succeeds once every consumer has committed or parked the event, and returns
/// [`PublishError::Unavailable`] while any consumer has no [`LocalSource`]. Each consumer has its own inbox, so a
/// failure in one neither rejects the event for the others nor makes them apply it twice.
///
/// Dropping the last clone closes the sources, which stops their consumers.
/// An instance hands its events over to another only when its source is dropped.
///
/// ```
/// use outbox_runtime::testing::{LocalTransport, LocalTransportError};
///
/// let transport = LocalTransport::new(["billing", "loyalty"])?;
/// let billing = transport.source("billing")?; // pass this to `ConsumerBuilder::start`
/// assert_eq!(transport.source("billing").err(), Some(LocalTransportError::AlreadyRunning("billing".into())));
/// drop(billing);
/// assert!(transport.source("billing").is_ok());
/// # Ok::<(), LocalTransportError>(())
/// ```
#[derive(Clone, Debug)]
pub struct LocalTransport {
    /// The declared consumers, in a fixed order.
    slots: Arc<watch::Sender<Vec<Slot>>>,
}

#[derive(Clone, Debug)]
struct Slot {
    name: Arc<str>,
    /// `None` while the consumer has no source.
    sender: Option<mpsc::Sender<LocalDelivery>>,
}

/// One consumer's copy of an event.
#[derive(Debug)]
struct LocalDelivery {
    envelope: Envelope,
    ack: oneshot::Sender<()>,
}

impl LocalTransport {
    /// Creates a transport that delivers every event to each of the named consumers.
    ///
    /// # Errors
    /// Returns [`LocalTransportError::NoConsumers`] if `consumers` is empty, and
    /// [`LocalTransportError::DuplicateConsumer`] if a name is repeated.
    pub fn new(consumers: impl IntoIterator<Item = impl Into<String>>) -> Result<Self, LocalTransportError> {
        let mut slots: Vec<Slot> = Vec::new();
        for name in consumers {
            let name: String = name.into();
            if slots.iter().any(|slot| *slot.name == *name) {
                return Err(LocalTransportError::DuplicateConsumer(name));
            }
            slots.push(Slot { name: name.into(), sender: None });
        }
        if slots.is_empty() {
            return Err(LocalTransportError::NoConsumers);
        }
        Ok(Self { slots: Arc::new(watch::Sender::new(slots)) })
    }

    /// Creates the source for a consumer. The consumer counts as running until the source is dropped.
    ///
    /// # Errors
    /// Returns [`LocalTransportError::UnknownConsumer`] if the name was not declared, and
    /// [`LocalTransportError::AlreadyRunning`] if the consumer already has a source.
    pub fn source(&self, consumer: &str) -> Result<LocalSource, LocalTransportError> {
        let unknown = || LocalTransportError::UnknownConsumer(consumer.to_owned());
        let index = self.slots.borrow().iter().position(|slot| *slot.name == *consumer).ok_or_else(unknown)?;
        let (sender, receiver) = mpsc::channel(CHANNEL_CAPACITY);
        let is_attached = self.slots.send_if_modified(|slots| match slots.get_mut(index) {
            Some(slot) if slot.sender.is_none() => {
                slot.sender = Some(sender);
                true
            }
            _ => false,
        });
        if !is_attached {
            return Err(LocalTransportError::AlreadyRunning(consumer.to_owned()));
        }
        Ok(LocalSource { index, receiver, slots: Arc::downgrade(&self.slots) })
    }

    /// Waits until every declared consumer has a source.
    pub async fn ready(&self) {
        // Cannot fail, because `self` keeps the watch sender alive.
        let _ = self.slots.subscribe().wait_for(|slots| slots.iter().all(|slot| slot.sender.is_some())).await;
    }
}

impl Transport for LocalTransport {
    type Publisher = Self;
    type Source = LocalSource;

    fn publisher(&self) -> Result<Self, BoxError> {
        Ok(self.clone())
    }

    fn source(&self, consumer: &str) -> Result<LocalSource, BoxError> {
        Ok(Self::source(self, consumer)?)
    }
}

fn not_running(consumer: &str) -> PublishError {
    PublishError::unavailable(format!("consumer `{consumer}` is not running"))
}

impl Publisher for LocalTransport {
    /// Returns twice a consumer's default concurrency, which keeps the consumer busy without a long queue.
    fn max_in_flight(&self) -> Option<usize> {
        Some(32)
    }

    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        let slots = self.slots.borrow().clone();
        let attached: Result<Vec<_>, PublishError> = slots
            .into_iter()
            .map(|Slot { name, sender }| match sender {
                Some(sender) => Ok((name, sender)),
                None => Err(not_running(&name)),
            })
            .collect();
        // Fail as soon as any consumer stops. The relay publishes again, and the others discard the duplicate.
        try_join_all(attached?.into_iter().map(|(name, sender)| async move {
            let (ack, acknowledged) = oneshot::channel();
            sender.send(LocalDelivery { envelope: event.clone(), ack }).await.map_err(|_| not_running(&name))?;
            // Do not keep the channel alive: if the consumer has stopped, a message left in it must be dropped for the
            // wait below to end.
            drop(sender);
            acknowledged.await.map_err(|_| not_running(&name))
        }))
        .await
        .map(drop)
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}

/// One consumer's subscription to a [`LocalTransport`], created by [`LocalTransport::source`].
///
/// After it is dropped, a new source can be created for the same consumer.
#[derive(Debug)]
pub struct LocalSource {
    index: usize,
    receiver: mpsc::Receiver<LocalDelivery>,
    slots: Weak<watch::Sender<Vec<Slot>>>,
}

impl Source for LocalSource {
    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        while let Some(LocalDelivery { envelope, ack }) = self.receiver.recv().await {
            // Skip messages whose publish was cancelled. The relay publishes them again.
            if !ack.is_closed() {
                // The publish can still be cancelled later, so a closed channel is not an error.
                let acknowledge = async move || {
                    let _ = ack.send(());
                    Ok(())
                };
                return Ok(Some(Incoming::new(envelope, acknowledge)));
            }
        }
        Ok(None)
    }

    async fn connect(&mut self, _: &ConsumerInfo) -> Result<(), SourceError> {
        Ok(())
    }

    fn lag(&self) -> Option<LagFuture> {
        None
    }

    async fn disconnect(&mut self) {}
}

impl Drop for LocalSource {
    fn drop(&mut self) {
        if let Some(slots) = self.slots.upgrade() {
            slots.send_modify(|slots| {
                if let Some(slot) = slots.get_mut(self.index) {
                    slot.sender = None;
                }
            });
        }
    }
}
