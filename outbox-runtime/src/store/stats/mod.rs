//! Read-only queries for status reports, metrics and diagnostics.

#[cfg(feature = "admin")]
pub(crate) mod activity;
#[cfg(feature = "admin")]
pub(crate) mod backlog;
#[cfg(feature = "admin")]
pub(crate) mod consumers;
pub(crate) mod coverage;
pub(crate) mod database;
pub(crate) mod doctor;
#[cfg(feature = "admin")]
pub(crate) mod jobs;
pub(crate) mod marks;
pub(crate) mod names;
pub(crate) mod overview;
pub(crate) mod passed;
pub(crate) mod progress;
pub(super) mod query;
#[cfg(feature = "admin")]
pub(crate) mod slots;
pub(crate) mod subscriptions;
pub(crate) mod verify;
