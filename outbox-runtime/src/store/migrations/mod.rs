//! Creates, upgrades and checks the outbox and inbox tables.
//!
//! Each schema's meta table is its migration ledger. A migration writes the revision last. MySQL commits each DDL
//! statement, so this is what distinguishes a complete schema from an interrupted migration.
//!
//! An old build keeps running after a newer one has migrated, and cannot know what that migration changed. The
//! migration therefore records the oldest revision that can still use the tables. The old build may also run its own
//! `migrate`. That reverts nothing, because it applies only the migrations above the recorded revision.
//! Statements name their columns, so an added column changes no prepared statement.
//!
//! SeaORM's migrator takes no lock, and sharing its ledger would change what the application's rollbacks revert.
//!
//! `script.rs` lists the migrations. `plan.rs` decides which of them a database needs, and `apply.rs` runs them.

pub(crate) mod apply;
mod check;
#[cfg(feature = "testing")]
pub(crate) mod clear;
mod columns;
mod error;
mod format_0;
#[cfg(feature = "admin")]
pub(crate) mod indexes;
pub(crate) mod placement;
mod plan;
#[cfg_attr(not(feature = "relay"), allow(unreachable_pub, reason = "`relay` exports the lane counts"))]
mod schema;
pub(crate) mod script;
mod second_inbox;
mod session;

pub(crate) use check::{check_inbox, check_outbox, check_revision, check_tables, find_schemas, is_copy, read_inbox_id};
pub use error::MigrateError;
#[cfg(feature = "testing")]
pub(crate) use schema::is_library_table;
#[cfg_attr(not(feature = "relay"), allow(unreachable_pub, reason = "`relay` exports the lane counts"))]
pub use schema::{DEFAULT_LANES, MAX_LANES, Schema};
pub(crate) use schema::{has_outbox, pin_schemas};
