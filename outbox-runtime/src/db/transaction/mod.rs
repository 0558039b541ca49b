//! Transactions that stay consistent after failures and cancellation.

pub(super) mod guard;
pub(super) mod liveness;
mod sqlite;
pub(super) mod tx;
