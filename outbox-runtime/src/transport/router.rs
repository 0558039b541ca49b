//! Several publishers behind one relay: each event goes to one of them.

use std::{borrow::Cow, fmt, sync::Arc, time::Duration};

use super::{BoxPublisher, PublishError, Publisher};
use crate::event::{Envelope, SKIPPED_EVENT};

type Test = dyn Fn(&Envelope) -> bool + Send + Sync;

/// Picks a publisher per event: the first whose test holds, else the one it was made with.
///
/// The tests should depend on the event's aggregate or type only, so that a repeated event takes the same way. Order
/// holds per aggregate whatever its events' ways. When one publisher is unavailable, the events of the others go on,
/// except those behind a waiting event of their own aggregate. Several destinations of one event are the broker's work.
///
/// ```
/// use outbox_runtime::{LocalBus, LocalBusError, Router};
///
/// let orders = LocalBus::new(["billing"])?;
/// let audit = LocalBus::new(["archive"])?;
/// let router = Router::new(orders).when(|event| event.event_type.starts_with("audit."), audit);
/// # let _ = router;
/// # Ok::<(), LocalBusError>(())
/// ```
#[derive(Clone)]
pub struct Router {
    ways: Vec<(Option<Arc<Test>>, BoxPublisher)>,
}

impl Router {
    /// Everything goes to `otherwise`, until a test says more.
    pub fn new(otherwise: impl Publisher) -> Self {
        Self { ways: vec![(None, otherwise.boxed())] }
    }

    /// Events for which `test` holds, and no test before it, go to `publisher`.
    ///
    /// Where an event was skipped, a marker is published in its place, and goes the event's way: `test` sees it with the event's
    /// type, aggregate and headers. Its payload is that of a marker.
    pub fn when(mut self, test: impl Fn(&Envelope) -> bool + Send + Sync + 'static, publisher: impl Publisher) -> Self {
        self.ways.push((Some(Arc::new(test)), publisher.boxed()));
        self
    }

    fn way(&self, event: &Envelope) -> usize {
        let event = &*as_emitted(event);
        let takes = |(test, _): &(Option<Arc<Test>>, BoxPublisher)| test.as_ref().is_some_and(|test| test(event));
        self.ways.iter().position(takes).unwrap_or(0)
    }

    fn publisher(&self, event: &Envelope) -> Option<&BoxPublisher> {
        self.ways.get(self.way(event)).map(|(_, publisher)| publisher)
    }

    fn all(&self) -> impl Iterator<Item = &BoxPublisher> {
        self.ways.iter().map(|(_, publisher)| publisher)
    }
}

/// The event, or its marker under the type that it had: the consumers behind its way wait for its number.
pub(crate) fn as_emitted(event: &Envelope) -> Cow<'_, Envelope> {
    if event.event_type != SKIPPED_EVENT {
        return Cow::Borrowed(event);
    }
    match event.payload.get("event_type").and_then(serde_json::Value::as_str) {
        // The log may have lost it.
        None | Some("") => Cow::Borrowed(event),
        Some(event_type) => Cow::Owned(Envelope { event_type: event_type.to_owned(), ..event.clone() }),
    }
}

impl Publisher for Router {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        match self.publisher(event) {
            Some(publisher) => publisher.publish(event).await,
            None => Err(PublishError::unavailable("the router has no publisher")),
        }
    }

    /// The relay puts no events of two ways into one run.
    async fn publish_batch(&self, events: &[Envelope]) -> (usize, Result<(), PublishError>) {
        match events.first().and_then(|event| self.publisher(event)) {
            Some(publisher) => publisher.publish_batch(events).await,
            None => (0, Ok(())),
        }
    }

    fn max_batch_size(&self) -> usize {
        self.all().map(Publisher::max_batch_size).min().unwrap_or(1)
    }

    fn routes(&self) -> usize {
        self.ways.len()
    }

    fn route(&self, event: &Envelope) -> usize {
        self.way(event)
    }

    fn client_timeout(&self) -> Option<Duration> {
        self.all().filter_map(Publisher::client_timeout).max()
    }

    fn max_in_flight(&self) -> Option<usize> {
        self.all().filter_map(Publisher::max_in_flight).min()
    }
}

impl fmt::Debug for Router {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Router").field("publishers", &self.ways.len()).finish_non_exhaustive()
    }
}
