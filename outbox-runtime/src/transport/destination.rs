//! Describes where a publisher sends events.

use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::error::PublishError;

type IdentifyFn = dyn Fn() -> BoxFuture<'static, Result<Option<String>, PublishError>> + Send + Sync;

/// The broker and topic of a publisher. See [`Publisher::destination`](crate::transport::Publisher::destination).
///
/// The default value describes an unknown destination.
#[derive(Clone, Default, derive_more::Debug)]
pub struct Destination {
    /// `None` for the database transport, and for an unknown destination.
    pub(crate) label: Option<String>,
    #[debug(skip)]
    pub(crate) identify: Option<Arc<IdentifyFn>>,
    is_database: bool,
}

impl Destination {
    /// Describes a broker, so that a relay can refuse to share its outbox with one that publishes elsewhere.
    ///
    /// `kind` is the broker's product, such as `Kafka`. `name` is its topic, stream or exchange, if all events use the
    /// same one. Both are stored in the database, and must not contain an address or credentials.
    pub fn broker(kind: &str, name: Option<&str>) -> Self {
        let label = name.map_or_else(|| kind.to_owned(), |name| format!("`{name}` on {kind}"));
        Self { label: Some(label), ..Self::default() }
    }

    /// Sets the function that asks the [broker](Self::broker) for its identity, such as a cluster ID. It returns `None`
    /// if the broker cannot tell. The identity must survive restarts and failovers, and is stored in the database.
    ///
    /// A relay calls it at startup, after a failed publish, and once per minute while it publishes. The broker counts
    /// as unavailable while the call fails or returns another identity than the recorded one.
    pub fn identified_by<F>(mut self, identify: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Option<String>, PublishError>> + Send + 'static,
    {
        self.identify = Some(Arc::new(move || Box::pin(identify())));
        self
    }

    pub(crate) fn database() -> Self {
        Self { is_database: true, ..Self::default() }
    }

    pub(crate) fn is_database(&self) -> bool {
        self.is_database
    }

    /// Returns whether the destination is known, and is not a webhook.
    pub(crate) fn is_broker(&self) -> bool {
        self.label.as_ref().is_some_and(|label| label != "HTTP")
    }
}
