//! Table access. Each module contains the row types, queries and SQL of one topic, for all databases.

pub(crate) mod cleanup;
pub(crate) mod dialect;
pub(crate) mod inbox;
mod lane;
mod migrations;
pub(crate) mod outbox;
#[cfg(feature = "testing")]
pub(crate) mod passing;
pub(crate) mod stats;

pub(crate) use lane::lane_hash;
pub use lane::lane_of;
pub use migrations::{DEFAULT_LANES, MAX_LANES, inbox_migrations, migrations, outbox_migrations};
