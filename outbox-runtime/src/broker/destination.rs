//! Selection of the topic, subject, exchange, stream or URL for an event.

use std::{borrow::Cow, fmt, sync::Arc};

use crate::{event::Envelope, transport::with_original_type};

/// The default name of the topic, subject, exchange or stream.
pub(super) const DEFAULT_DESTINATION: &str = "outbox";

/// A destination name that is either fixed or computed from the event.
#[derive(Clone)]
pub(super) enum Destination {
    Fixed(Cow<'static, str>),
    PerEvent(Arc<dyn Fn(&Envelope) -> String + Send + Sync>),
}

impl Default for Destination {
    fn default() -> Self {
        Self::Fixed(DEFAULT_DESTINATION.into())
    }
}

impl Destination {
    pub(super) fn per_event(name: impl Fn(&Envelope) -> String + Send + Sync + 'static) -> Self {
        Self::PerEvent(Arc::new(name))
    }

    pub(super) fn resolve(&self, event: &Envelope) -> Cow<'_, str> {
        match self {
            Self::Fixed(name) => Cow::Borrowed(name),
            Self::PerEvent(name) => name(&with_original_type(event)).into(),
        }
    }
}

impl fmt::Debug for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fixed(name) => name.fmt(f),
            Self::PerEvent(_) => f.write_str("<per event>"),
        }
    }
}
