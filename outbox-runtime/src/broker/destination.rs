//! Where an event goes inside a broker.

use std::{borrow::Cow, fmt, sync::Arc};

use super::OUTBOX;
use crate::{event::Envelope, transport::as_emitted};

/// A name per event.
#[derive(Clone)]
pub(super) enum Destination {
    One(Cow<'static, str>),
    Each(Arc<dyn Fn(&Envelope) -> String + Send + Sync>),
}

impl Default for Destination {
    fn default() -> Self {
        Self::One(OUTBOX.into())
    }
}

impl Destination {
    pub(super) fn each(name: impl Fn(&Envelope) -> String + Send + Sync + 'static) -> Self {
        Self::Each(Arc::new(name))
    }

    pub(super) fn of(&self, event: &Envelope) -> Cow<'_, str> {
        match self {
            Self::One(name) => Cow::Borrowed(name),
            Self::Each(name) => name(&as_emitted(event)).into(),
        }
    }
}

impl fmt::Debug for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::One(name) => name.fmt(f),
            Self::Each(_) => f.write_str("by event"),
        }
    }
}
