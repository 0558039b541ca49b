//! Describes where a publisher sends events.
//!
//! An application may wrap a publisher, for example to log its calls. If the name, the identity and the client's
//! timeout were optional methods, a wrapper could forget one and silently disable its check. A publisher therefore
//! returns them together, in one required `Destination`.

use std::{any::Any, sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, TryFutureExt as _, try_join};

use super::error::PublishError;

type IdentifyFn = dyn Fn(Option<String>) -> BoxFuture<'static, Result<Option<String>, PublishError>> + Send + Sync;

/// The broker, topic and client timeout of a publisher, which a relay checks before it publishes.
///
/// See [`Publisher::destination`](crate::transport::Publisher::destination).
#[derive(Clone, derive_more::Debug)]
pub struct Destination {
    /// `None` for the database transport, and for an unchecked destination.
    pub(crate) label: Option<String>,
    #[debug(skip)]
    pub(crate) identify: Option<Arc<IdentifyFn>>,
    pub(crate) client_timeout: Option<Duration>,
    /// The database transport itself, whose type this module cannot name.
    #[debug(skip)]
    pub(crate) transport: Option<Arc<dyn Any + Send + Sync>>,
    kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Broker,
    Database,
    /// Combines the database transport with another destination.
    PartlyDatabase,
    /// Includes a webhook or an unchecked destination.
    Other,
}

impl Destination {
    /// Describes a publisher without a broker, such as one that prints events or records them for a test.
    ///
    /// A relay with this destination is refused if a broker's [identity](Self::identified_by) is recorded for its
    /// outbox. Otherwise, it shares the outbox with any other relay.
    pub fn unchecked() -> Self {
        Self { label: None, identify: None, client_timeout: None, transport: None, kind: Kind::Other }
    }

    /// Describes a broker, so that a relay can refuse to share its outbox with one that publishes elsewhere.
    ///
    /// `kind` is the broker's product, such as `Kafka`. `name` is its topic, stream or exchange, if all events use the
    /// same one. Both are stored in the database, and must not contain an address or credentials.
    pub fn broker(kind: &str, name: Option<&str>) -> Self {
        let label = name.map_or_else(|| kind.to_owned(), |name| format!("`{name}` on {kind}"));
        let kind = if kind == "HTTP" { Kind::Other } else { Kind::Broker };
        Self { label: Some(label), kind, ..Self::unchecked() }
    }

    /// Sets the function that asks the [broker](Self::broker) for its identity, such as a cluster ID. It returns `None`
    /// if the broker cannot tell. The identity must survive restarts and failovers, and is stored in the database.
    ///
    /// A relay calls it at startup, after a failed publish, and once per minute while it publishes. The broker counts
    /// as unavailable while the call fails. A relay that finds another identity than the recorded one owns no lanes.
    pub fn identified_by<F>(self, identify: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Option<String>, PublishError>> + Send + 'static,
    {
        self.identified_with_hint(move |_| identify())
    }

    /// Like [`identified_by`](Self::identified_by), for a broker that can confirm an identity more easily than tell it.
    ///
    /// The function receives the expected identity, if one is known. It must never store that in the broker.
    pub fn identified_with_hint<F>(mut self, identify: impl Fn(Option<String>) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Option<String>, PublishError>> + Send + 'static,
    {
        self.identify = Some(Arc::new(move |hint| Box::pin(identify(hint))));
        self
    }

    /// Sets the client's own timeout for a publish. Defaults to none.
    ///
    /// A relay fails to start unless this is shorter than its publish timeout, which must in turn be shorter than its
    /// lease.
    #[must_use]
    pub fn client_timeout(mut self, timeout: Duration) -> Self {
        self.client_timeout = Some(timeout);
        self
    }

    /// Combines the destinations of a publisher that sends each event to one of two others.
    ///
    /// A relay checks both names and identities, in this order, and the longer timeout. It fails to start if either
    /// destination is the database transport. If either broker cannot tell its identity, only the names are compared.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        let kind = if self.kind == other.kind {
            self.kind
        } else if self.includes_database() || other.includes_database() {
            Kind::PartlyDatabase
        } else {
            Kind::Other
        };
        let label = self.label.into_iter().chain(other.label).reduce(|first, second| format!("{first} and {second}"));
        let client_timeout = self.client_timeout.max(other.client_timeout);
        let combined = Self { label, identify: None, client_timeout, transport: None, kind };
        match (self.identify, other.identify) {
            (Some(first), Some(second)) => combined.identified_with_hint(move |hint| {
                let (first_hint, second_hint) = hint.as_deref().and_then(|hint| hint.rsplit_once(", ")).unzip();
                try_join(first(first_hint.map(str::to_owned)), second(second_hint.map(str::to_owned)))
                    .map_ok(|(first, second)| first.zip(second).map(|(first, second)| format!("{first}, {second}")))
            }),
            (first, second) => Self { identify: first.or(second), ..combined },
        }
    }

    pub(crate) fn database() -> Self {
        Self { kind: Kind::Database, ..Self::unchecked() }
    }

    pub(crate) fn is_database(&self) -> bool {
        self.kind == Kind::Database
    }

    pub(crate) fn includes_database(&self) -> bool {
        matches!(self.kind, Kind::Database | Kind::PartlyDatabase)
    }

    /// Returns whether the destination is known, and includes no webhook.
    #[cfg(any(feature = "relay", test))]
    pub(crate) fn is_broker(&self) -> bool {
        self.kind == Kind::Broker
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn broker(kind: &'static str, seconds: u64) -> Destination {
        Destination::broker(kind, None)
            .client_timeout(Duration::from_secs(seconds))
            .identified_by(move || std::future::ready(Ok(Some(kind.to_lowercase()))))
    }

    #[test]
    fn combined_destination_keeps_every_check() {
        let combined = broker("NATS", 6).and(broker("HTTP", 8)).and(Destination::unchecked());
        assert_eq!(combined.label.as_deref(), Some("NATS and HTTP"));
        assert_eq!(combined.client_timeout, Some(Duration::from_secs(8)));
        let identity = combined.identify.and_then(|identify| identify(None).now_or_never()?.ok()?);
        assert_eq!(identity.as_deref(), Some("nats, http"));
    }

    #[test]
    fn each_combined_broker_receives_its_own_hint() {
        let echo = || Destination::broker("RabbitMQ", None).identified_with_hint(|hint| std::future::ready(Ok(hint)));
        let combined = echo().and(broker("NATS", 1)).and(echo());
        let identity = combined.identify.and_then(|identify| identify(Some("a, b, c".into())).now_or_never()?.ok()?);
        assert_eq!(identity.as_deref(), Some("a, nats, c"));
    }

    #[test]
    fn broker_does_not_hide_a_webhook_or_the_database() {
        assert!(broker("NATS", 1).and(broker("Kafka", 1)).is_broker());
        assert!(!broker("NATS", 1).and(broker("HTTP", 1)).is_broker());
        let mixed = broker("NATS", 1).and(Destination::database());
        assert!(mixed.includes_database() && !mixed.is_database());
    }
}
