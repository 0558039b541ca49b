//! Wakes relays in other processes after a commit, on PostgreSQL.
//!
//! Start a [`Notifier`] in each producer and enable [`listen`](crate::relay::RelayBuilder::listen) on the relays.
//! Notifications only reduce latency: if one is lost, a relay finds the event by polling.

#[cfg(feature = "cdc")]
pub(crate) mod cdc;
#[cfg(feature = "postgres")]
mod channel;
#[cfg(feature = "postgres")]
pub(crate) mod listener;
#[cfg(feature = "postgres")]
mod notifier;
pub(crate) mod signal;
mod status;

#[cfg(feature = "cdc")]
pub use cdc::CdcError;
#[cfg(feature = "postgres")]
pub use notifier::{Notifier, NotifierBuilder, NotifierError, NotifierStatus};
pub(crate) use status::ListenerState;
pub use status::{CdcStatus, Notifications};
