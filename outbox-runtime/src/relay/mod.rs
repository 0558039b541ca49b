//! Publishes committed events at least once, in order per aggregate. Requires the `relay` feature.
//!
//! A [`Relay`] reads the outbox and sends its events to a [`Publisher`](crate::transport::Publisher). No transaction is
//! open while an event is published.

// `state` makes every decision, using one component per concern. `driver` connects it to the clock and to `executor`,
// which calls the database and the publisher.

mod breaker;
mod buffer;
mod completions;
mod config;
mod driver;
mod error;
mod executor;
mod feeder;
mod handle;
mod holds;
mod identity;
mod idle;
mod leases;
mod limits;
mod quarantine;
mod scanner;
mod sequence_cache;
mod settings;
#[cfg(test)]
mod simulation;
mod standby;
mod state;
mod status;
mod types;

pub use error::RelayError;
pub use handle::{Relay, RelayBuilder};
pub use settings::RelaySettings;
pub use status::RelayStatus;

pub use crate::store::{DEFAULT_LANES, MAX_LANES, lane_of};
