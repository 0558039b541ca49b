//! An in-process broker that connects a relay to consumers in the same program.

use std::{
    fmt,
    sync::{Arc, Weak},
};

use futures_util::future::try_join_all;
use tokio::sync::{mpsc, oneshot, watch};

use super::{
    error::{PublishError, SourceError},
    publisher::Publisher,
    source::{Incoming, Source},
};
use crate::event::Envelope;

/// Number of messages buffered per consumer.
const CHANNEL_CAPACITY: usize = 64;

/// An error while creating a [`LocalBus`] or one of its sources.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LocalBusError {
    /// No consumer was declared, so every event would be acknowledged and lost.
    #[error("local bus has no consumers; pass at least one name to `LocalBus::new`")]
    NoConsumers,
    /// The same consumer name was declared more than once.
    #[error("duplicate consumer `{0}`; names passed to `LocalBus::new` must be unique")]
    DuplicateConsumer(String),
    /// The consumer was not declared in [`LocalBus::new`].
    #[error("unknown consumer `{0}`; declare it in `LocalBus::new`")]
    UnknownConsumer(String),
    /// A source for this consumer already exists.
    #[error("consumer `{0}` is already running; drop its source first or declare another consumer")]
    AlreadyRunning(String),
}

/// An in-process broker with a fixed set of consumers. Clones share the same bus.
///
/// The bus stores nothing. A publish succeeds once every consumer has committed or parked the event, and returns
/// [`PublishError::Unavailable`] while any consumer has no [`LocalSource`]. Each consumer has its own inbox, so a
/// failure in one neither rejects the event for the others nor makes them apply it twice.
///
/// Dropping the last clone closes the sources, which stops their consumers.
///
/// ```
/// use outbox_runtime::{LocalBus, LocalBusError};
///
/// let bus = LocalBus::new(["billing", "loyalty"])?;
/// let billing = bus.source("billing")?; // pass this to `Consumer::run`
/// assert_eq!(bus.source("billing").err(), Some(LocalBusError::AlreadyRunning("billing".into())));
/// drop(billing);
/// assert!(bus.source("billing").is_ok());
/// # Ok::<(), LocalBusError>(())
/// ```
#[derive(Clone)]
#[doc(alias("event bus", "in-memory transport"))]
pub struct LocalBus {
    shared: Arc<Shared>,
}

struct Shared {
    names: Vec<String>,
    /// The channel to each consumer, in the order of `names`. `None` while the consumer has no source.
    senders: watch::Sender<Vec<Option<mpsc::Sender<Message>>>>,
}

/// One consumer's copy of an event.
struct Message {
    envelope: Envelope,
    ack: oneshot::Sender<()>,
}

impl LocalBus {
    /// Creates a bus that delivers every event to each of the named consumers.
    ///
    /// # Errors
    /// Returns [`LocalBusError::NoConsumers`] if `consumers` is empty, and [`LocalBusError::DuplicateConsumer`] if a
    /// name is repeated.
    pub fn new(consumers: impl IntoIterator<Item = impl Into<String>>) -> Result<Self, LocalBusError> {
        let mut names: Vec<String> = Vec::new();
        for name in consumers {
            let name = name.into();
            if names.contains(&name) {
                return Err(LocalBusError::DuplicateConsumer(name));
            }
            names.push(name);
        }
        if names.is_empty() {
            return Err(LocalBusError::NoConsumers);
        }
        let senders = watch::Sender::new(names.iter().map(|_| None).collect());
        Ok(Self { shared: Arc::new(Shared { names, senders }) })
    }

    /// Creates the source for a consumer. The consumer counts as running until the source is dropped.
    ///
    /// # Errors
    /// Returns [`LocalBusError::UnknownConsumer`] if the name was not declared, and [`LocalBusError::AlreadyRunning`]
    /// if the consumer already has a source.
    pub fn source(&self, consumer: &str) -> Result<LocalSource, LocalBusError> {
        let unknown = || LocalBusError::UnknownConsumer(consumer.to_owned());
        let index = self.shared.names.iter().position(|name| name == consumer).ok_or_else(unknown)?;
        let (sender, receiver) = mpsc::channel(CHANNEL_CAPACITY);
        let is_attached = self.shared.senders.send_if_modified(|senders| match senders.get_mut(index) {
            Some(slot @ None) => {
                *slot = Some(sender);
                true
            }
            _ => false,
        });
        if !is_attached {
            return Err(LocalBusError::AlreadyRunning(consumer.to_owned()));
        }
        Ok(LocalSource { name: consumer.to_owned(), index, receiver, bus: Arc::downgrade(&self.shared) })
    }

    /// Waits until every declared consumer has a source.
    pub async fn ready(&self) {
        // Cannot fail, because `self` keeps the watch sender alive.
        let _ = self.shared.senders.subscribe().wait_for(|senders| senders.iter().all(Option::is_some)).await;
    }

    fn not_running_error(&self, index: usize) -> PublishError {
        let name = self.shared.names.get(index).map_or("", String::as_str);
        PublishError::unavailable(format!("consumer `{name}` is not running"))
    }
}

impl Publisher for LocalBus {
    /// Returns twice a consumer's default concurrency, which keeps the consumer busy without a long queue.
    fn max_in_flight(&self) -> Option<usize> {
        Some(32)
    }

    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        let senders = self.shared.senders.borrow().clone();
        let attached: Result<Vec<_>, _> = senders
            .into_iter()
            .enumerate()
            .map(|(index, sender)| sender.map(|sender| (index, sender)).ok_or_else(|| self.not_running_error(index)))
            .collect();
        // Fail as soon as any consumer stops. The relay publishes again, and the others discard the duplicate.
        try_join_all(attached?.into_iter().map(async |(index, sender)| {
            let (ack, acknowledged) = oneshot::channel();
            sender.send(Message { envelope: event.clone(), ack }).await.map_err(|_| self.not_running_error(index))?;
            // Do not keep the channel alive: if the consumer has stopped, a message left in it must be dropped for the
            // wait below to end.
            drop(sender);
            acknowledged.await.map_err(|_| self.not_running_error(index))
        }))
        .await
        .map(drop)
    }
}

impl fmt::Debug for LocalBus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalBus").field("consumers", &self.shared.names).finish_non_exhaustive()
    }
}

/// One consumer's subscription to a [`LocalBus`], created by [`LocalBus::source`].
///
/// After it is dropped, a new source can be created for the same consumer.
pub struct LocalSource {
    name: String,
    index: usize,
    receiver: mpsc::Receiver<Message>,
    bus: Weak<Shared>,
}

impl Source for LocalSource {
    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        while let Some(Message { envelope, ack }) = self.receiver.recv().await {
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
}

impl Drop for LocalSource {
    fn drop(&mut self) {
        if let Some(bus) = self.bus.upgrade() {
            bus.senders.send_modify(|senders| {
                if let Some(sender) = senders.get_mut(self.index) {
                    *sender = None;
                }
            });
        }
    }
}

impl fmt::Debug for LocalSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalSource").field("consumer", &self.name).finish_non_exhaustive()
    }
}
