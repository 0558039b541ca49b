//! One consumer instance's connection to the database transport.

use std::sync::Arc;

use sea_orm::DatabaseConnection;
use tokio::time::Instant;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::{
    buffer::Buffer,
    error::DatabaseTransportError,
    options::Options,
    reader::{Member, ReaderHandle},
    subscribe::subscribe,
    subscriber::Subscriber,
};
use crate::{
    db::with_deadlines,
    store::outbox::subscriptions,
    telemetry::without_logging,
    transport::{ConsumerInfo, Incoming, Lag, LagFuture, Source, SourceError, Subscription},
};

/// Reads a consumer's subscription. Created by
/// [`DatabaseTransport::source`](crate::transport::DatabaseTransport::source).
///
/// It buffers 768 events or about 8 MiB at most. Acknowledgements are stored in the background, so a crash
/// repeats the latest deliveries, which the inbox discards. During an outage, `next` fails immediately once the buffer
/// is empty, so wait between calls.
///
/// A consumer reads the payload and stored headers of an event above 1 MiB only when it needs them. A source that wraps
/// this one sees such an event with a null payload, and must pass it on unchanged.
///
/// If reading such a payload keeps crashing the process, the event is quarantined without it, as `outbox.unreadable`,
/// and can only be skipped. A catch-up reads every payload of its aggregates.
#[derive(derive_more::Debug)]
pub struct DatabaseSource {
    db: DatabaseConnection,
    options: Options,
    #[debug(skip)]
    reader: Arc<ReaderHandle>,
    /// Survives the cancellation of `connect`, because only the first attempt can find a subscription complete.
    #[debug(skip)]
    subscribing: Option<AbortOnDropHandle<Result<Subscription, DatabaseTransportError>>>,
    subscription: Option<Subscription>,
    /// The token is cancelled when the reader has finished with the buffer.
    #[debug(skip)]
    connection: Option<(Arc<Buffer>, CancellationToken, ConsumerInfo)>,
}

impl DatabaseSource {
    pub(super) fn new(db: DatabaseConnection, options: Options, reader: Arc<ReaderHandle>) -> Self {
        Self { db, options, reader, subscribing: None, subscription: None, connection: None }
    }
}

impl Source for DatabaseSource {
    fn database(&self) -> Option<DatabaseConnection> {
        Some(self.db.clone())
    }

    async fn connect(&mut self, consumer: &ConsumerInfo) -> Result<(), SourceError> {
        if consumer.expects_broker {
            return Err(DatabaseTransportError::HiddenDatabase.into());
        }
        if let (Some(subscription), Some(_)) = (&self.subscription, &self.connection) {
            let _ = consumer.subscription.set(subscription.clone());
            return Ok(());
        }
        let subscribing = self.subscribing.get_or_insert_with(|| {
            let db = self.db.clone();
            let consumer = consumer.clone();
            AbortOnDropHandle::new(crate::task::spawn(with_deadlines(async move { subscribe(&db, &consumer).await })))
        });
        let result = subscribing.await;
        self.subscribing = None;
        let subscription = result.map_err(SourceError::unavailable)??;

        let buffer = Arc::new(Buffer::new(Arc::clone(&self.reader.wakeup)));
        let detached = CancellationToken::new();
        let guard = detached.clone().drop_guard();
        let subscriber =
            Subscriber::new(consumer.clone(), subscription.id, self.options.clone(), Arc::clone(&buffer), guard);
        if let Some(assignment) = &consumer.assignment {
            assignment.watch(Arc::clone(&self.reader.wakeup));
        }
        self.reader.add(&self.db, Member::Source(Box::new(subscriber)));
        let _ = consumer.subscription.set(subscription.clone());
        self.subscription = Some(subscription);
        self.connection = Some((buffer, detached, consumer.clone()));
        Ok(())
    }

    /// Counts the events of all aggregates, including those that the consumer filters out.
    fn lag(&self) -> Option<LagFuture> {
        let db = self.db.clone();
        let subscription = self.subscription.as_ref()?.id;
        if let Some(events) = self.connection.as_ref().and_then(|(buffer, ..)| buffer.lag()) {
            return Some(Box::pin(std::future::ready(Ok(Lag::new(events, false)))));
        }
        Some(Box::pin(async move {
            // The query must not keep its connection if the caller stops polling.
            let query = crate::task::spawn(async move { without_logging(subscriptions::lag(&db, subscription)).await });
            let result = AbortOnDropHandle::new(query).await.map_err(SourceError::unavailable)?;
            result.map(|events| Lag::new(events, false)).map_err(SourceError::unavailable)
        }))
    }

    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        let (buffer, detached, consumer) = self.connection.as_ref().ok_or(DatabaseTransportError::NotConnected)?;
        loop {
            // The reader stores its error before it detaches.
            let is_detached = detached.is_cancelled();
            if let Some(incoming) = buffer.pop(consumer.assignment_id(Instant::now()))? {
                return Ok(Some(incoming));
            }
            if is_detached {
                return Err(DatabaseTransportError::NotConnected.into());
            }
            tokio::select! {
                () = buffer.changed.notified() => {}
                () = detached.cancelled() => {}
            }
        }
    }

    async fn disconnect(&mut self) {
        self.subscribing = None;
        if let Some((buffer, detached, _)) = self.connection.take() {
            buffer.close();
            detached.cancelled().await;
        }
    }
}

impl Drop for DatabaseSource {
    fn drop(&mut self) {
        if let Some((buffer, ..)) = &self.connection {
            buffer.close();
        }
    }
}
