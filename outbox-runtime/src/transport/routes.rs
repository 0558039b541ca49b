//! Tells a relay which events share a destination.

use std::{fmt, sync::Arc};

use crate::event::Envelope;

type IndexFn = dyn Fn(&Envelope) -> usize + Send + Sync;

/// The destinations of a publisher that can fail independently. See
/// [`Publisher::routes`](crate::transport::Publisher::routes).
///
/// Only a [`Router`](crate::transport::Router) has more than one.
#[derive(Clone)]
pub struct Routes {
    count: usize,
    /// How many of the routes lead to the database transport.
    databases: usize,
    /// The kind and name of each broker, or `None` if a route does not report them.
    brokers: Option<Vec<(String, Option<String>)>>,
    index: Arc<IndexFn>,
}

impl Routes {
    /// Describes a single route, so that a relay can refuse to share its outbox with one that publishes elsewhere.
    ///
    /// `kind` is the broker's product, such as `Kafka`. `name` is its topic, stream or exchange, if all events use the
    /// same one. Both are stored in the database, and must not contain an address or credentials.
    pub fn broker(kind: &str, name: Option<&str>) -> Self {
        Self { brokers: Some(vec![(kind.to_owned(), name.map(str::to_owned))]), ..Self::single() }
    }

    pub(super) fn single() -> Self {
        Self { count: 1, databases: 0, brokers: None, index: Arc::new(|_: &Envelope| 0) }
    }

    pub(crate) fn database() -> Self {
        Self { databases: 1, brokers: Some(Vec::new()), ..Self::single() }
    }

    /// Concatenates the routes of several publishers. `select` returns the position of an event's publisher in `parts`.
    pub(super) fn concat(parts: Vec<Self>, select: impl Fn(&Envelope) -> usize + Send + Sync + 'static) -> Self {
        let count = parts.iter().map(Self::count).sum();
        let databases = parts.iter().map(|part| part.databases).sum();
        let brokers = parts.iter().map(|part| part.brokers.clone()).collect::<Option<Vec<_>>>();
        let brokers = brokers.map(|lists| lists.concat());
        let index = move |event: &Envelope| {
            let selected = select(event);
            let first: usize = parts.iter().take(selected).map(Self::count).sum();
            parts.get(selected).map_or(0, |part| first + part.index_of(event))
        };
        Self { count, databases, brokers, index: Arc::new(index) }
    }

    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// Returns the kind and name of each broker, or nothing if any is unknown.
    pub(crate) fn brokers(&self) -> Vec<(String, Option<String>)> {
        self.brokers.clone().unwrap_or_default()
    }

    /// Returns the value of `outbox_relays.transport` for a relay with these routes.
    pub(crate) fn transport(&self) -> &'static str {
        match self.databases {
            0 => "broker",
            databases if databases == self.count => "database",
            _ => "both",
        }
    }

    /// Returns the index of the event's route, which is less than [`count`](Self::count).
    pub(crate) fn index_of(&self, event: &Envelope) -> usize {
        (self.index)(event)
    }
}

impl fmt::Debug for Routes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Routes").field("count", &self.count).finish_non_exhaustive()
    }
}
