//! Commit notifications.

pub mod listener;
pub mod signal;
