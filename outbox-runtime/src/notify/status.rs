//! The state that a listener shares with its relay. Unlike the listener, these types exist for all databases.

use std::sync::Arc;

use super::signal::SignalCounters;

/// Whether a relay receives notifications of commits in other processes. The relay keeps polling in every state.
///
/// See `RelayBuilder::listen`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Notifications {
    /// Listening is disabled.
    #[default]
    Off,
    /// The listener is connecting or waiting for its test notification.
    Starting,
    /// The test notification arrived and the connection is responsive.
    Working,
    /// Listening failed for the given reason. The listener reconnects with backoff after a connection error, and after
    /// five minutes if it detected a connection pooler or missed its test notification.
    NotArriving(Arc<str>),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ListenerState {
    /// Signals received through the database.
    pub(crate) signals: SignalCounters,
    pub(crate) status: Notifications,
}
