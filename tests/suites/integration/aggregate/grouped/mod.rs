//! Concurrent calls on a pool that `group_writes` has marked share transactions, and keep their own results.

mod bursts;
mod failures;
mod pool;
mod sharing;
mod singly;
