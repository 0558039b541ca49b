//! Transactions that stay consistent after failures and cancellation.

pub(crate) mod guard;
pub(crate) mod tx;
