//! Selection of the topic, subject, exchange, stream or URL for an event.

use std::{borrow::Cow, fmt, sync::Arc};

use outbox_runtime::{Envelope, event::OrderingKey};

/// The default name of the topic, subject, exchange or stream.
pub(super) const DEFAULT_DESTINATION: &str = "outbox";

/// A destination name that is either fixed or computed from the ordering key, so that it cannot split a sequence.
#[derive(Clone)]
pub(super) enum Address {
    Fixed(Cow<'static, str>),
    PerKey(Arc<dyn Fn(OrderingKey<'_>) -> String + Send + Sync>),
}

impl Default for Address {
    fn default() -> Self {
        Self::Fixed(DEFAULT_DESTINATION.into())
    }
}

impl Address {
    #[cfg(feature = "_source")]
    pub(super) fn fixed(name: String) -> Self {
        Self::Fixed(name.into())
    }

    pub(super) fn per_key(name: impl Fn(OrderingKey<'_>) -> String + Send + Sync + 'static) -> Self {
        Self::PerKey(Arc::new(name))
    }

    #[cfg(feature = "_source")]
    pub(super) fn fixed_name(&self) -> Option<&str> {
        match self {
            Self::Fixed(name) => Some(&**name),
            Self::PerKey(_) => None,
        }
    }

    pub(super) fn resolve(&self, event: &Envelope) -> Cow<'_, str> {
        match self {
            Self::Fixed(name) => Cow::Borrowed(name),
            Self::PerKey(name) => name(event.context.ordering_key()).into(),
        }
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fixed(name) => name.fmt(f),
            Self::PerKey(_) => f.write_str("<per key>"),
        }
    }
}
