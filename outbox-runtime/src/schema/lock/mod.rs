//! The lock: the files in the repository, what is compared, and what is wrong.

mod against;
mod aggregates;
mod check;
mod compare;
mod file;
mod problem;
mod report;

pub use check::SchemaLock;
pub use problem::{LockError, LockProblem};
pub use report::{LockReport, LockedVersion};
