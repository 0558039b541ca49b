//! Database plumbing that is independent of the library's tables: transactions, pools and error classification.

pub(crate) mod autocommit;
pub(crate) mod classify;
mod error;
#[cfg_attr(not(feature = "postgres"), allow(dead_code, reason = "only PostgreSQL keeps plans"))]
pub(crate) mod plans;
pub(crate) mod pool;
pub(crate) mod transaction;

pub(crate) use classify::{
    RIGHTS, has_hung_up, is_event_stored_already, is_outage, is_transient, lacks_a_right, may_miss_tables,
    refuses_the_values,
};
pub use error::StoreError;
pub use transaction::tx::{Tx, TxError};
pub(crate) use transaction::{
    guard::{Begun, begin, is_gone},
    tx::{Open, Scope, latest},
};
