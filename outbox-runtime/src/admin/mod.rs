//! Monitoring, repair and maintenance of the outbox and inbox tables.
//!
//! These operations need only a database connection, so they can run in a different process than relays and consumers.

mod activity;
mod cleanup;
mod consumers;
mod consumption;
mod copy;
pub mod debezium;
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
pub mod sagas;
#[cfg(feature = "metrics")]
mod sampler;
mod status;
mod subscriptions;
pub mod timers;
#[doc(hidden)]
pub mod unstable;
pub mod verify;
mod wait;

#[doc(hidden)]
pub use cleanup::Cleanup;
pub use consumers::{drop_event_type, failing_documents, fill_index, pause_consumer, resume_consumer, start_consumer};
pub use consumption::{Consumption, wait_for_consumer};
pub use copy::set_copy;
pub use decoding::{DecodeCount, DecodeReport, check_events};
pub use error::AdminError;
pub use idempotency::{IDEMPOTENCY_KEY_RETENTION, delete_expired_idempotency_keys};
pub use local_types::publish_event_type;
pub use migrations::{check_schema, drop_tables};
pub use owner::reset_owner;
pub use producer::{copy_sequence, producer_id, set_producer_id};
pub use rebuild::{Omission, Rebuild, RebuildError, RebuildReport, keep_tables};
#[cfg(feature = "metrics")]
pub use sampler::Sampler;
pub use subscriptions::{retire_feed, retire_relay, subscriptions, unsubscribe};
pub use wait::{WaitError, wait_until_caught_up, wait_until_caught_up_with};

#[doc(hidden)]
pub use crate::retention::{error::CleanupError, status::CleanupReport};
pub use crate::store::{inbox::documents::FailingDocument, migrations::Schema, stats::subscriptions::SubscriptionInfo};
#[doc(hidden)]
pub use crate::store::{
    inbox::{instances::ConsumerState, record::ConsumerProgress},
    stats::consumers::{ConsumerHealth, ConsumerInstance, list as consumer_health},
};
