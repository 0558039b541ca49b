//! Routing of events to multiple publishers.

use std::{borrow::Cow, fmt, sync::Arc, time::Duration};

use super::{
    error::PublishError,
    publisher::{BoxPublisher, Publisher},
    routes::Routes,
};
use crate::event::{Envelope, Erased, OrderingKey, Payload as _, SKIPPED_EVENT, SPLIT_HEADER};

type Predicate = dyn Fn(&Envelope) -> bool + Send + Sync;

/// A publisher that forwards each event to the first route whose predicate matches, or to a fallback.
///
/// Routes are checked in the order they were added. Predicates must be deterministic, so that a retry takes the same
/// route. An unavailable route blocks only the aggregates whose next event uses it.
///
/// Each of your events takes exactly one route. Use the broker for fan-out.
///
/// ```
/// use outbox_runtime::transport::{Publisher, Router};
///
/// fn route(orders: impl Publisher, customers: impl Publisher) -> Router {
///     Router::new(orders).when(|key| key.name == "customer", customers)
/// }
/// ```
#[derive(Clone)]
pub struct Router {
    /// The first entry is the fallback and has no predicate.
    routes: Vec<(Option<Arc<Predicate>>, BoxPublisher)>,
    /// The positions of the routes that take only some events of an aggregate.
    splits: Vec<usize>,
}

impl Router {
    /// Creates a router that sends events to `fallback` if no other route matches.
    pub fn new(fallback: impl Publisher) -> Self {
        Self { routes: vec![(None, fallback.boxed())], splits: Vec::new() }
    }

    /// Adds a route for the events whose ordering key matches `predicate`.
    ///
    /// All events of an aggregate take the same route, even after the aggregate is renamed.
    pub fn when(
        mut self,
        predicate: impl Fn(OrderingKey<'_>) -> bool + Send + Sync + 'static,
        publisher: impl Publisher,
    ) -> Self {
        let predicate = move |event: &Envelope| predicate(event.context.ordering_key());
        self.routes.push((Some(Arc::new(predicate)), publisher.boxed()));
        self
    }

    /// Adds a route for individual events, which splits an aggregate's sequence between routes.
    ///
    /// Consumers on every affected route, including the fallback, receive sequences with permanent gaps. They must use
    /// [`OrderPolicy::Ignore`](crate::consumer::OrderPolicy::Ignore). The router adds the header `outbox-split` to all
    /// events, so that any other consumer reports this cause when it parks one. The relay still publishes the events in
    /// order.
    ///
    /// The marker that replaces a skipped event must take that event's route. `predicate` therefore receives the marker
    /// with the original type, aggregate and headers, but not the original payload. An [`Erased`] event takes every
    /// route that its aggregate could take, including each split route.
    pub fn split_unordered(
        mut self,
        predicate: impl Fn(&Envelope) -> bool + Send + Sync + 'static,
        publisher: impl Publisher,
    ) -> Self {
        self.splits.push(self.routes.len());
        self.routes.push((Some(Arc::new(predicate)), publisher.boxed()));
        self
    }

    fn route_index(&self, event: &Envelope) -> usize {
        let event = &*with_original_type(event);
        let is_erasure = self.is_split_erasure(event);
        let matches = |(index, (predicate, _)): (usize, &(Option<Arc<Predicate>>, BoxPublisher))| {
            !(is_erasure && self.splits.contains(&index))
                && predicate.as_ref().is_some_and(|predicate| predicate(event))
        };
        self.routes.iter().enumerate().position(matches).unwrap_or(0)
    }

    fn is_split(&self) -> bool {
        !self.splits.is_empty()
    }

    fn is_split_erasure(&self, event: &Envelope) -> bool {
        self.is_split() && event.event_type == Erased::TYPE
    }

    /// Publishes an erasure to the split routes that are checked before its own route.
    async fn publish_to_splits(&self, event: &Envelope) -> Result<(), PublishError> {
        let (own, event) = (self.route_index(event), with_split_header(event));
        for &index in &self.splits {
            if (own == 0 || index < own)
                && let Some((_, publisher)) = self.routes.get(index)
            {
                publisher.publish(&event).await?;
            }
        }
        Ok(())
    }

    fn publisher(&self, event: &Envelope) -> Option<&BoxPublisher> {
        self.routes.get(self.route_index(event)).map(|(_, publisher)| publisher)
    }

    fn publishers(&self) -> impl Iterator<Item = &BoxPublisher> {
        self.routes.iter().map(|(_, publisher)| publisher)
    }
}

fn with_split_header(event: &Envelope) -> Envelope {
    let mut event = event.clone();
    event.context.headers.insert(SPLIT_HEADER.to_owned(), "true".to_owned());
    event
}

/// Restores the original event type on a skip marker, for routing. Returns other events unchanged.
///
/// The marker must reach the consumers of the skipped event, because they are waiting for its sequence number.
fn with_original_type(event: &Envelope) -> Cow<'_, Envelope> {
    if event.event_type != SKIPPED_EVENT {
        return Cow::Borrowed(event);
    }
    match event.payload.get("event_type").and_then(serde_json::Value::as_str) {
        // The type is unknown if the event was missing from the log.
        None | Some("") => Cow::Borrowed(event),
        Some(event_type) => Cow::Owned(Envelope { event_type: event_type.to_owned(), ..event.clone() }),
    }
}

impl Publisher for Router {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        if self.is_split_erasure(event) {
            self.publish_to_splits(event).await?;
        }
        match self.publisher(event) {
            Some(publisher) if self.is_split() => publisher.publish(&with_split_header(event)).await,
            Some(publisher) => publisher.publish(event).await,
            None => Err(PublishError::unavailable("the router has no publisher")),
        }
    }

    /// Forwards each run of events to its route. A batch can mix routes if a wrapper hides them from the relay.
    async fn publish_batch(&self, events: &[Envelope]) -> (usize, Result<(), PublishError>) {
        let (mut acknowledged, mut rest) = (0, events);
        while let Some((first, later)) = rest.split_first() {
            if self.is_split_erasure(first)
                && let Err(error) = self.publish_to_splits(first).await
            {
                return (acknowledged, Err(error));
            }
            let index = self.route_index(first);
            let length = 1 + later
                .iter()
                .take_while(|event| self.route_index(event) == index && !self.is_split_erasure(event))
                .count();
            let (run, tail) = rest.split_at(length);
            let (count, result) = match self.routes.get(index) {
                Some((_, publisher)) if self.is_split() => {
                    publisher.publish_batch(&run.iter().map(with_split_header).collect::<Vec<_>>()).await
                }
                Some((_, publisher)) => publisher.publish_batch(run).await,
                None => (0, Err(PublishError::unavailable("the router has no publisher"))),
            };
            acknowledged += count.min(length);
            if result.is_err() || count < length {
                return (acknowledged, result);
            }
            rest = tail;
        }
        (acknowledged, Ok(()))
    }

    fn max_batch_size(&self) -> usize {
        self.publishers().map(Publisher::max_batch_size).min().unwrap_or(1)
    }

    fn routes(&self) -> Routes {
        let router = self.clone();
        Routes::concat(self.publishers().map(Publisher::routes).collect(), move |event| router.route_index(event))
    }

    fn client_timeout(&self) -> Option<Duration> {
        self.publishers().filter_map(Publisher::client_timeout).max()
    }

    fn max_in_flight(&self) -> Option<usize> {
        self.publishers().filter_map(Publisher::max_in_flight).min()
    }
}

impl fmt::Debug for Router {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Router").field("publishers", &self.routes.len()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    struct Discard;

    impl Publisher for Discard {
        async fn publish(&self, _: &Envelope) -> Result<(), PublishError> {
            Ok(())
        }
    }

    fn event_of(aggregate_type: &str, event_type: &str) -> Envelope {
        let mut event = Envelope::new(event_type, 1, json!({}));
        event.context.aggregate_type = aggregate_type.into();
        event
    }

    #[test]
    fn sequence_keeps_its_route_across_event_types_and_renames() {
        let router = Router::new(Discard).when(|key| key.name == "item", Discard);
        let mut renamed = event_of("article", "item.paid");
        renamed.context.sequence_name = Some("item".into());
        let events =
            [event_of("item", "item.placed"), event_of("item", "audit.viewed"), renamed, event_of("user", "a")];
        assert_eq!(events.map(|event| router.routes().index_of(&event)), [1, 1, 1, 0]);
    }

    /// The relay forms batches and detects outages per route.
    #[test]
    fn nested_routers_have_distinct_routes() {
        let inner = Router::new(Discard).when(|key| key.name == "b", Discard);
        let router = Router::new(inner).when(|key| key.name == "c", Discard);
        assert_eq!(router.routes().count(), 3);
        assert_eq!(["a", "b", "c"].map(|name| router.routes().index_of(&event_of(name, "any"))), [0, 1, 2]);
    }
}
