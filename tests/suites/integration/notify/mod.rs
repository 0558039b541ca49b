//! Commit notifications.

pub mod listener;
pub mod live;
pub mod signal;
