//! Commit notifications.

pub mod cdc;
pub mod listener;
pub mod signal;
