//! Table access. Each module contains the row types, queries and SQL of one topic, for all databases.

pub(crate) mod cleanup;

pub(crate) mod inbox;
pub(crate) mod migrations;
pub(crate) mod outbox;
pub(crate) mod preview;
pub(crate) mod quarantine;
pub(crate) mod stats;

pub use migrations::{DEFAULT_LANES, MAX_LANES, apply::MigrateError};
pub use outbox::lanes::lane_of;
