//! What an operator does with a running outbox.

mod backlog;
mod cleanup;
mod confirm;
mod doctor;
pub mod events;
pub mod parked;
pub mod quarantine;

mod requests;
#[cfg(feature = "metrics")]
mod sampler;
mod status;

pub use backlog::{Backlog, backlog};
pub use cleanup::Cleanup;
pub use confirm::{Publication, published};
pub use doctor::{Finding, Severity, examine};
pub use requests::{IDEMPOTENCY_KEY_RETENTION, delete_expired_idempotency_keys};
#[cfg(feature = "metrics")]
pub use sampler::Sampler;
pub use status::{LaneOwner, ParkedCount, RebuildInfo, RelayInfo, Status, status};

pub use crate::retention::{CleanupError, CleanupReport};
