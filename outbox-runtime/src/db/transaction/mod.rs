//! Transactions that stay consistent after failures and cancellation.

pub(super) mod atomic;
pub(super) mod child_keys;
pub(super) mod connection;
pub(super) mod enclosing;
pub(super) mod guard;
pub(super) mod liveness;
mod mysql;
mod postgres;
pub(super) mod session;
mod sharing;
pub(super) mod spawn_on_drop;
mod sqlite;
pub(super) mod tx;
pub(super) mod unsaved;
mod writes;
