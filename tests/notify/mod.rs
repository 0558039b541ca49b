//! Notifications of commits.

pub mod listener;
pub mod signal;
