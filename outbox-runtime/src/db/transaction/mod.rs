//! Transactions that stay consistent after failures and cancellation.
//!
//! Applications ignore errors and cancel futures, and databases roll back on their own. `Tx` tracks these cases, and
//! refuses to commit a row without its events. The workarounds for sqlx are confined to this module.
//!
//! sqlx can lose track of a connection whose statement is cancelled. Except on SQLite, a cancelled statement therefore
//! finishes in a background task. Send every statement through `TransactionGuard`, `ConnectionRef` or
//! `db/autocommit.rs`, and never directly to a pool.
//!
//! An application's plain `DatabaseTransaction` cannot be moved to a task, so `AtomicSection` keeps a cancelled save
//! from being committed there. MySQL offers no way to do that, so it refuses such a save unless the caller uses
//! `NotCancelSafe`.

pub(super) mod atomic;
pub(super) mod child_keys;
pub(super) mod connection;
pub(super) mod enclosing;
pub(super) mod guard;
pub(super) mod liveness;
pub(super) mod session;
pub(super) mod spawn_on_drop;
mod sqlite;
pub(super) mod tx;
pub(super) mod unsaved;
mod writes;
