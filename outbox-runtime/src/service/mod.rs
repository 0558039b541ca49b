//! Starts, supervises and stops relays, consumers and notifiers as a group.
//!
//! A service configures its components through closures. A `ConsumerBuilder` or `RelayBuilder` always has a database,
//! so it is valid in a service or alone, and the service still names the database once. A `Transport` does no I/O:
//! publishers and sources connect later and are retried, so an outage cannot prevent a start.
//!
//! A service's readiness ignores its components. Their problems usually affect every replica. A failed consumer ends
//! the service only if its pool was closed or it never subscribed: the relays could then only wait forever, or publish
//! events that it would miss.

#[cfg(feature = "testing")]
mod blueprint;
mod checks;
mod components;
mod error;
mod handle;
mod helpers;
mod live;
#[cfg(feature = "schema-lock")]
mod lock;
#[cfg_attr(not(feature = "relay"), path = "no_relay.rs")]
mod relay;
mod secrets;
mod status;
mod supervisor;
#[cfg(feature = "admin")]
mod verification;

#[cfg(feature = "testing")]
pub(crate) use blueprint::{Blueprint, Duty};
pub use error::ServiceError;
pub use handle::{Service, ServiceBuilder};
#[cfg(feature = "testing")]
pub(crate) use helpers::start_runner;
#[cfg(feature = "testing")]
pub(crate) use live::AddedLive;
pub use status::ServiceStatus;
