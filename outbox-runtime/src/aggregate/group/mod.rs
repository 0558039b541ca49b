//! Lets concurrent calls of `save` and `modify` share a transaction.
//!
//! A call goes alone unless sharing pays. Otherwise it joins the *group* whose transaction is still beginning, or
//! starts one. No call waits for company, so groups become large only when they begin late: when the processors are
//! busy, the pool is empty, the row is locked, or two other groups are writing.
//!
//! Methods, hooks and closures run in the caller's task, so they see its task-local values. They use a
//! [`Seat`](super::bulk::seat::Seat), whose requests the group's own task merges and executes. After any failure that
//! proves a rollback, each call runs again alone, and so reports the same error as on any other pool.

mod call;
mod member;
mod pool;
mod transaction;
mod waves;

pub(super) use call::Call;
pub use pool::group_writes;
