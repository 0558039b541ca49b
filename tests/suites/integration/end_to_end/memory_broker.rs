//! A durable broker in memory, which retains all messages for new consumers and loses messages on demand.

use std::collections::BTreeMap;

use outbox_runtime::{
    Envelope,
    transport::{
        ConsumerInfo, Destination, Incoming, LagFuture, PublishError, Publisher, Source, SourceError, StartFrom,
    },
};
use tokio::sync::watch;

#[derive(Default)]
struct State {
    retained: Vec<Envelope>,
    /// Each consumer's unacknowledged messages, by offset.
    queues: BTreeMap<String, BTreeMap<usize, Envelope>>,
    lost_for: Option<&'static str>,
}

#[derive(Clone, Default)]
pub struct MemoryBroker {
    state: watch::Sender<State>,
}

impl MemoryBroker {
    /// Sets the consumer that does not receive the messages that are published from now on.
    pub fn lose_for(&self, consumer: Option<&'static str>) {
        self.state.send_modify(|state| state.lost_for = consumer);
    }

    /// Returns the consumer of each unacknowledged message.
    pub fn queued(&self) -> Vec<String> {
        self.state.borrow().queues.iter().flat_map(|(name, queue)| vec![name.clone(); queue.len()]).collect()
    }

    pub fn source(&self) -> MemorySource {
        MemorySource { state: self.state.clone(), consumer: String::new(), offset: 0 }
    }
}

impl Publisher for MemoryBroker {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        self.state.send_modify(|state| {
            for (consumer, queue) in &mut state.queues {
                if state.lost_for != Some(consumer.as_str()) {
                    queue.insert(state.retained.len(), event.clone());
                }
            }
            state.retained.push(event.clone());
        });
        Ok(())
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}

pub struct MemorySource {
    state: watch::Sender<State>,
    consumer: String,
    offset: usize,
}

impl MemorySource {
    fn peek(&self) -> Option<(usize, Envelope)> {
        let state = self.state.borrow();
        state.queues[&self.consumer].range(self.offset..).next().map(|(offset, event)| (*offset, event.clone()))
    }
}

impl Source for MemorySource {
    async fn connect(&mut self, consumer: &ConsumerInfo) -> Result<(), SourceError> {
        self.consumer.clone_from(&consumer.name);
        self.offset = 0;
        self.state.send_modify(|state| {
            let first = if consumer.start_from == StartFrom::Now { state.retained.len() } else { 0 };
            let retained = state.retained.iter().cloned().enumerate().skip(first);
            state.queues.entry(consumer.name.clone()).or_insert_with(|| retained.collect());
        });
        Ok(())
    }

    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        let mut changes = self.state.subscribe();
        loop {
            if let Some((offset, event)) = self.peek() {
                self.offset = offset + 1;
                let state = self.state.clone();
                let consumer = self.consumer.clone();
                let acknowledge = move || {
                    state.send_modify(|state| drop(state.queues.get_mut(&consumer).unwrap().remove(&offset)));
                    std::future::ready(Ok::<(), SourceError>(()))
                };
                return Ok(Some(Incoming::new(event, acknowledge)));
            }
            changes.changed().await.unwrap();
        }
    }

    fn lag(&self) -> Option<LagFuture> {
        None
    }

    async fn disconnect(&mut self) {}
}
