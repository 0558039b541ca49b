//! Wakes relays and consumers after a commit or repair. Notifications may be lost; polling is the fallback.

#[cfg(feature = "postgres")]
pub(crate) mod channel;
#[cfg(feature = "postgres")]
mod notifier;
pub(crate) mod signal;

#[cfg(feature = "postgres")]
pub use notifier::{Notifier, NotifierError, NotifierStatus};
