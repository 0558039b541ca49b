//! Table access. Each module contains the row types, queries and SQL of one topic, for all databases.
//!
//! A portable statement exists once, with fragments from `Dialect`. Where plans or locks matter, the variants for each
//! database are side by side. Lists are bound as one parameter. On MySQL, a write locks every row that it examines, so
//! writes go by primary key or force an index. Rows are decoded with `db::FromRow`, because SeaORM's traits do not know
//! how each dialect stores UUIDs and timestamps.
//!
//! The `outbox` and `inbox` modules list the writers of each table. In those lists, *operators* write through `admin`,
//! which the command line and the dashboard call.
//!
//! The comment at the top of a module describes the columns of its tables. The guide's chapter on tables describes
//! those of the tables that applications query.

pub(crate) mod cleanup;
#[cfg(feature = "admin")]
pub(crate) mod copy;

pub(crate) mod inbox;
pub(crate) mod migrations;
pub(crate) mod outbox;
pub(crate) mod parked;
pub(crate) mod parked_event;
pub(crate) mod parked_selection;
#[cfg(feature = "admin")]
pub(crate) mod payload_scan;
pub(crate) mod preview;
pub(crate) mod quiet;
pub(crate) mod row_security;
pub(crate) mod sql_mode;
pub(crate) mod stats;
#[cfg(feature = "testing")]
pub(crate) mod stepping;

pub use migrations::MigrateError;
#[cfg(feature = "relay")]
pub use migrations::{DEFAULT_LANES, MAX_LANES};
#[cfg(feature = "relay")]
pub use outbox::lane_hash::lane_of;

/// How long an event that was read from the log may wait in memory. An erasure does not reach such copies.
pub(crate) const MAX_BUFFER_AGE: std::time::Duration = std::time::Duration::from_mins(5);
