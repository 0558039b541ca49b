//! Queries that delete expired rows.

pub(crate) mod lease;
