//! Queries that find and delete expired rows.
//!
//! A scan only proposes candidates. The deletion checks every condition again, including the lease.
//!
//! On MySQL a `DELETE` waits for every locked row that its conditions examine, and meanwhile blocks other statements,
//! including relay heartbeats. There, a non-locking read repeats the checks and the `DELETE` goes by primary key.

pub(crate) mod inbox;
pub(crate) mod lease;
pub(crate) mod log;
pub(crate) mod projections;
pub(crate) mod retentions;
pub(crate) mod scan;
