//! Wakes relays and the database transport in other processes after a commit, on PostgreSQL.
//!
//! Start a `Notifier` in each producer and enable `listen` on each relay or `DatabaseTransport`.
//! Notifications only reduce latency: if one is lost, polling finds the event.

#[cfg(feature = "postgres")]
mod channel;
#[cfg(feature = "postgres")]
pub(crate) mod listener;
#[cfg(feature = "postgres")]
mod notifier;
pub(crate) mod signal;
mod status;

#[cfg(feature = "postgres")]
pub use notifier::Notifier;
pub(crate) use status::ListenerState;
pub use status::Notifications;
