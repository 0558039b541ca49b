//! One publisher and one group of a broker, with events that no other case has.

use std::{collections::BTreeMap, time::Duration};

use backon::{ExponentialBuilder, Retryable as _};
use tokio::{
    sync::mpsc,
    task::JoinHandle,
    time::{Instant, sleep, timeout_at},
};
use uuid::Uuid;

use super::Broker;
use crate::{
    event::{BoxError, Envelope, RawEvent},
    transport::{Incoming, PublishError, Publisher, Source, SourceError},
};

/// For everything that a working broker does.
pub(super) const PATIENCE: Duration = Duration::from_mins(1);

pub(super) struct Session<'b, B: Broker> {
    broker: &'b B,
    pub(super) publisher: B::Publisher,
    group: String,
    /// Events of other cases may be on the same server.
    mark: String,
}

impl<'b, B: Broker> Session<'b, B> {
    pub(super) async fn new(broker: &'b B) -> Result<Self, BoxError> {
        let mark = format!("conformance-{}", Uuid::now_v7().simple());
        Ok(Self { broker, publisher: broker.publisher().await?, group: mark.clone(), mark })
    }

    pub(super) fn event(&self, aggregate: &str, sequence: i64) -> Envelope {
        let mut event =
            RawEvent::new("conformance.tried", 1, serde_json::json!({ "of": aggregate, "number": sequence }));
        event.context.event_id = Uuid::now_v7();
        event.context.aggregate_type.clone_from(&self.mark);
        aggregate.clone_into(&mut event.context.aggregate_id);
        event.context.aggregate_sequence = sequence;
        event.into()
    }

    /// As a relay does: again and again while the broker is unavailable.
    pub(super) async fn publish(&self, event: &Envelope) -> Result<(), BoxError> {
        let waits =
            ExponentialBuilder::new().with_min_delay(Duration::from_millis(20)).with_max_delay(Duration::from_secs(1));
        let is_away = |error: &PublishError| matches!(error, PublishError::Unavailable { .. });
        let publishing = (|| self.publisher.publish(event)).retry(waits.without_max_times()).when(is_away);
        match timeout_at(Instant::now() + PATIENCE, publishing).await {
            Ok(published) => Ok(published?),
            Err(_) => Err(format!("an event was not acknowledged within {PATIENCE:?}").into()),
        }
    }

    /// As a relay does with events of one aggregate: what was not acknowledged is sent again, at most so many at a time.
    pub(super) async fn publish_runs(&self, events: &[Envelope], most: usize) -> Result<(), BoxError> {
        let deadline = Instant::now() + PATIENCE;
        let mut left = events;
        while !left.is_empty() {
            let run = left.get(..most).unwrap_or(left);
            let Ok((acknowledged, answer)) = timeout_at(deadline, self.publisher.publish_batch(run)).await else {
                return Err(format!("events were not acknowledged within {PATIENCE:?}").into());
            };
            if acknowledged > run.len() {
                return Err("more events were acknowledged than were sent".into());
            }
            left = left.get(acknowledged..).unwrap_or_default();
            match answer {
                Ok(()) if acknowledged < run.len() => {
                    return Err("a run ended before its last event, without saying why".into());
                }
                Err(error @ PublishError::Rejected { .. }) => return Err(error.into()),
                Err(PublishError::Unavailable { .. }) => sleep(Duration::from_millis(20)).await,
                Ok(()) => {}
            }
        }
        Ok(())
    }

    /// Starts a run of the group.
    pub(super) async fn run(&self) -> Result<Run, BoxError> {
        let mut source = self.broker.source(&self.group).await?;
        let (sender, deliveries) = mpsc::channel(1);
        let mark = self.mark.clone();
        let task = tokio::spawn(async move {
            loop {
                match source.next().await {
                    Ok(Some(incoming)) if incoming.envelope().context.aggregate_type != mark => {
                        // If it comes again, it is passed over again.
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
        Ok(Run { deliveries, task, last: BTreeMap::new(), seen: BTreeMap::new() })
    }
}

/// A source that is read, and the order in which its events came.
pub(super) struct Run {
    deliveries: mpsc::Receiver<Incoming>,
    task: JoinHandle<Result<(), SourceError>>,
    /// The last new event of each aggregate.
    last: BTreeMap<String, i64>,
    seen: BTreeMap<Uuid, Envelope>,
}

impl Run {
    /// The next event that this run has not had yet. Its copies are acknowledged.
    pub(super) async fn next(&mut self) -> Result<Incoming, BoxError> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let Ok(delivery) = timeout_at(deadline, self.deliveries.recv()).await else {
                return Err(format!("nothing was delivered within {PATIENCE:?}; so far {:?}", self.last).into());
            };
            let incoming = delivery.ok_or("the source has ended")?;
            let envelope = incoming.envelope();
            let context = &envelope.context;
            if let Some(first) = self.seen.insert(context.event_id, envelope.clone()) {
                if first != *envelope {
                    return Err(format!("a copy differs from its event: {first:?}, {envelope:?}").into());
                }
                incoming.acknowledge().await?;
                continue;
            }
            let last = self.last.entry(context.aggregate_id.clone()).or_default();
            if *last > 0 && context.aggregate_sequence != *last + 1 {
                let id = &context.aggregate_id;
                return Err(format!("event {} of {id} came after event {last}", context.aggregate_sequence).into());
            }
            *last = context.aggregate_sequence;
            return Ok(incoming);
        }
    }

    /// Takes and acknowledges the next new event. `false`: it was this one.
    pub(super) async fn next_is_not(&mut self, event: &Envelope) -> Result<bool, BoxError> {
        let incoming = self.next().await?;
        let is_other = incoming.envelope().context.event_id != event.context.event_id;
        incoming.acknowledge().await?;
        Ok(is_other)
    }

    /// Takes and acknowledges so many new events.
    pub(super) async fn take(&mut self, events: usize) -> Result<Vec<Envelope>, BoxError> {
        let mut taken = Vec::with_capacity(events);
        for _ in 0..events {
            let incoming = self.next().await?;
            taken.push(incoming.envelope().clone());
            incoming.acknowledge().await?;
        }
        Ok(taken)
    }

    /// Ends the run, with whatever it has not acknowledged.
    pub(super) async fn end(self) {
        self.task.abort();
        // It was cancelled, and its source dropped.
        drop(self.task.await);
    }
}
