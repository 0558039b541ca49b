//! Monitoring, repair and maintenance of the outbox and inbox tables.
//!
//! These operations need only a database connection, so they can run in a different process than relays and consumers.
//! The `outbox` command line has further ones for operators, such as pausing a consumer or cancelling a timer.

mod activity;
mod cleanup;
mod consumers;
mod consumption;
mod copy;
mod decoding;
mod doctor;
pub mod erasure;
mod error;
mod idempotency;
mod local_types;
pub(crate) mod migrations;
mod names;
mod owner;
pub(crate) mod periodic;
mod positions;
mod producer;
mod rebuild;
#[doc(alias("dead letter", "dead letter queue", "DLQ", "error queue"))]
pub mod repair;
#[cfg(feature = "sagas")]
pub mod sagas;
#[cfg(feature = "metrics")]
mod sampler;
mod status;
mod subscriptions;
#[doc(hidden)]
pub mod unstable;
pub mod verify;
mod wait;

#[doc(hidden)]
pub use cleanup::Cleanup;
pub use consumers::fill_index;
pub use consumption::{Consumption, wait_for_consumer};
pub use decoding::{DecodeCount, DecodeReport, check_events};
pub use error::AdminError;
pub use idempotency::{IDEMPOTENCY_KEY_RETENTION, delete_expired_idempotency_keys};
pub use migrations::drop_tables;
pub use producer::copy_sequence;
pub use rebuild::{Rebuild, RebuildError, RebuildReport};
#[cfg(feature = "metrics")]
pub use sampler::Sampler;
pub use wait::{WaitError, wait_until_caught_up, wait_until_caught_up_with};

#[doc(hidden)]
pub use crate::retention::{error::CleanupError, status::CleanupReport};
pub use crate::store::migrations::Schema;
#[doc(hidden)]
pub use crate::store::{
    inbox::{instances::ConsumerState, record::ConsumerProgress},
    stats::consumers::{ConsumerHealth, ConsumerInstance, list as consumer_health},
};
