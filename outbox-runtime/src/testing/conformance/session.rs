//! Publishing and consuming helpers for the conformance cases.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use backon::{ExponentialBuilder, Retryable as _};
use futures_util::FutureExt as _;
use tokio::{
    sync::{Mutex, mpsc},
    task::JoinHandle,
    time::{Instant, sleep, timeout, timeout_at},
};
use uuid::Uuid;

use super::broker::Broker;
use crate::{
    event::{BoxError, Envelope},
    transport::{ConsumerInfo, Incoming, PublishError, Publisher, Source, SourceError},
};

/// Maximum duration of one step of a case.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_mins(1);

pub(super) struct Session<'b, B: Broker> {
    broker: &'b B,
    publisher: B::Publisher,
    /// The unique name used as both consumer group and aggregate type, since cases may share a server.
    name: String,
}

impl<'b, B: Broker> Session<'b, B> {
    pub(super) async fn new(broker: &'b B) -> Result<Self, BoxError> {
        let name = format!("conformance-{}", Uuid::now_v7().simple());
        Ok(Self { broker, publisher: broker.publisher().await?, name })
    }

    pub(super) fn publisher(&self) -> &B::Publisher {
        &self.publisher
    }

    pub(super) fn event(&self, aggregate: &str, sequence: i64) -> Envelope {
        let mut event =
            Envelope::new("conformance.tried", 1, serde_json::json!({ "of": aggregate, "number": sequence }));
        event.context.event_id = Uuid::now_v7();
        event.context.aggregate_type.clone_from(&self.name);
        aggregate.clone_into(&mut event.context.aggregate_id);
        event.context.aggregate_sequence = sequence;
        event
    }

    /// Publishes an event, retrying like a relay while the broker is unavailable.
    pub(super) async fn publish(&self, event: &Envelope) -> Result<(), BoxError> {
        let backoff =
            ExponentialBuilder::new().with_min_delay(Duration::from_millis(20)).with_max_delay(Duration::from_secs(1));
        let is_unavailable = |error: &PublishError| matches!(error, PublishError::Unavailable { .. });
        let publishing = (|| self.publisher.publish(event)).retry(backoff.without_max_times()).when(is_unavailable);
        match timeout_at(Instant::now() + STEP_TIMEOUT, publishing).await {
            Ok(published) => Ok(published?),
            Err(_) => Err(format!("an event was not acknowledged within {STEP_TIMEOUT:?}").into()),
        }
    }

    /// Publishes one aggregate's events in batches, resending the unacknowledged ones like a relay.
    pub(super) async fn publish_batches(&self, events: &[Envelope], batch_size: usize) -> Result<(), BoxError> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        let mut remaining = events;
        while !remaining.is_empty() {
            let batch = remaining.get(..batch_size).unwrap_or(remaining);
            let Ok((acknowledged, result)) = timeout_at(deadline, self.publisher.publish_batch(batch)).await else {
                return Err(format!("events were not acknowledged within {STEP_TIMEOUT:?}").into());
            };
            if acknowledged > batch.len() {
                return Err("more events were acknowledged than were sent".into());
            }
            remaining = remaining.get(acknowledged..).unwrap_or_default();
            match result {
                Ok(()) if acknowledged < batch.len() => {
                    return Err("`publish_batch` returned `Ok` without acknowledging every event".into());
                }
                Err(error @ PublishError::Rejected { .. }) => return Err(error.into()),
                Err(PublishError::Unavailable { .. }) => sleep(Duration::from_millis(20)).await,
                Ok(()) => {}
            }
        }
        Ok(())
    }

    /// Creates a source in this session's consumer group.
    pub(super) async fn source(&self) -> Result<Arc<Mutex<B::Source>>, BoxError> {
        Ok(Arc::new(Mutex::new(self.broker.source(&self.name).await?)))
    }

    /// Cancels one call of `connect`, as a consumer does, and then retries while the broker is unavailable.
    pub(super) async fn connect(&self, source: &Mutex<B::Source>) -> Result<(), BoxError> {
        let mut source = source.lock().await;
        let consumer = ConsumerInfo::new(&self.name);
        drop(source.connect(&consumer).now_or_never());
        let connecting = async {
            while let Err(error) = source.connect(&consumer).await {
                let SourceError::Unavailable { .. } = error else { return Err(error) };
                sleep(Duration::from_millis(50)).await;
            }
            Ok(())
        };
        let connected = timeout(STEP_TIMEOUT, Box::pin(connecting)).await;
        Ok(connected.map_err(|_| format!("the source did not connect within {STEP_TIMEOUT:?}"))??)
    }

    /// Starts reading from a new source.
    pub(super) async fn subscribe(&self) -> Result<Subscription, BoxError> {
        let source = self.source().await?;
        self.read(source).await
    }

    /// Connects `source`, and reads it until the subscription is closed.
    pub(super) async fn read(&self, source: Arc<Mutex<B::Source>>) -> Result<Subscription, BoxError> {
        self.connect(&source).await?;
        let mut source = source.lock_owned().await;
        let (sender, deliveries) = mpsc::channel(1);
        let name = self.name.clone();
        let task = tokio::spawn(async move {
            loop {
                match source.next().await {
                    Ok(Some(incoming)) if incoming.envelope().context.aggregate_type != name => {
                        // The event belongs to another case. If this fails, its redelivery is skipped too.
                        drop(incoming.acknowledge().await);
                    }
                    Ok(Some(incoming)) => {
                        if sender.send(incoming).await.is_err() {
                            return Ok(());
                        }
                    }
                    Ok(None) => return Ok(()),
                    Err(SourceError::Unavailable { .. }) => sleep(Duration::from_millis(50)).await,
                    Err(error) => return Err(error),
                }
            }
        });
        Ok(Subscription { deliveries, task, positions: BTreeMap::new(), seen: BTreeMap::new() })
    }
}

/// Reads from a source, removing duplicates and checking the order of events.
pub(super) struct Subscription {
    deliveries: mpsc::Receiver<Incoming>,
    task: JoinHandle<Result<(), SourceError>>,
    /// The last sequence number received, by aggregate ID.
    positions: BTreeMap<String, i64>,
    seen: BTreeMap<Uuid, Envelope>,
}

impl Subscription {
    /// Returns the next event that this subscription has not seen, without acknowledging it. Acknowledges duplicates.
    pub(super) async fn next(&mut self) -> Result<Incoming, BoxError> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            let Ok(delivery) = timeout_at(deadline, self.deliveries.recv()).await else {
                return Err(format!(
                    "no delivery within {STEP_TIMEOUT:?}; last received sequences: {:?}",
                    self.positions
                )
                .into());
            };
            let incoming = delivery.ok_or("source ended unexpectedly")?;
            let envelope = incoming.envelope();
            let context = &envelope.context;
            if let Some(first) = self.seen.insert(context.event_id, envelope.clone()) {
                if first != *envelope {
                    return Err(
                        format!("duplicate differs from the original: expected {first:?}, got {envelope:?}").into()
                    );
                }
                // This can fail during an outage, and the event is then delivered again.
                let _ = incoming.acknowledge().await;
                continue;
            }
            let last = self.positions.entry(context.aggregate_id.clone()).or_default();
            if *last > 0 && context.aggregate_sequence != *last + 1 {
                let id = &context.aggregate_id;
                return Err(format!(
                    "aggregate {id} is out of order: sequence {} arrived after {last}",
                    context.aggregate_sequence
                )
                .into());
            }
            *last = context.aggregate_sequence;
            return Ok(incoming);
        }
    }

    /// Acknowledges new events up to and including `sentinel`, and returns how many preceded it.
    pub(super) async fn drain_until(&mut self, sentinel: &Envelope) -> Result<usize, BoxError> {
        let mut preceding = 0;
        loop {
            let incoming = self.next().await?;
            let is_sentinel = incoming.envelope().context.event_id == sentinel.context.event_id;
            incoming.acknowledge().await?;
            if is_sentinel {
                return Ok(preceding);
            }
            preceding += 1;
        }
    }

    /// Receives and acknowledges `count` new events.
    pub(super) async fn receive(&mut self, count: usize) -> Result<Vec<Envelope>, BoxError> {
        let mut received = Vec::with_capacity(count);
        for _ in 0..count {
            let incoming = self.next().await?;
            received.push(incoming.envelope().clone());
            incoming.acknowledge().await?;
        }
        Ok(received)
    }

    /// Acknowledges events until all of `missing` have arrived.
    pub(super) async fn receive_all(&mut self, mut missing: BTreeMap<Uuid, Envelope>) -> Result<(), BoxError> {
        while !missing.is_empty() {
            let incoming = self.next().await?;
            missing.remove(&incoming.envelope().context.event_id);
            incoming.acknowledge().await?;
        }
        Ok(())
    }

    /// Stops reading without acknowledging outstanding deliveries. Drops the source unless it is shared.
    pub(super) async fn close(self) {
        self.task.abort();
        // Wait until the task has dropped the source.
        drop(self.task.await);
    }
}
