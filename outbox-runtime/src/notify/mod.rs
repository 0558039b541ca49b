//! Wakes relays and consumers after a commit or repair. Notifications may be lost; polling is the fallback.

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
