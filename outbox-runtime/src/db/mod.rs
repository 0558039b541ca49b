//! Database plumbing that is independent of the library's tables: transactions, pools and error classification.

pub(crate) mod autocommit;
pub(crate) mod classify;
mod error;
#[cfg_attr(not(feature = "postgres"), allow(dead_code, reason = "only PostgreSQL keeps plans"))]
pub(crate) mod plans;
pub(crate) mod pool;
pub(crate) mod transaction;

pub(crate) use classify::{
    PERMISSION_HINT, is_connection_lost, is_duplicate_event, is_invalid_data, is_outage, is_permission_denied,
    is_transient, may_be_missing_table,
};
pub use error::StoreError;
pub use transaction::tx::{Tx, TxError};
pub(crate) use transaction::{
    guard::{TransactionGuard, begin, is_gone},
    tx::{Open, Scope, latest},
};
