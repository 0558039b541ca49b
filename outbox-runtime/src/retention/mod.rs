//! Expiry of published events.
//!
//! Nothing expires by default. Pass a [`Retention`] to the [service](crate::ServiceBuilder::retention) or relay to
//! delete old events. Unpublished events are never deleted.

mod config;
pub(crate) mod error;
mod inherited;
mod log;
mod pass;
pub(crate) mod policy;
pub(crate) mod responses;
mod runner;
pub(crate) mod secrets;
pub(crate) mod status;

pub use config::CleanupConfig;
pub(crate) use config::CleanupSettings;
pub(crate) use error::CleanupError;
pub(crate) use log::LogRetention;
pub use policy::Retention;
pub(crate) use runner::CleanupRunner;
pub(crate) use status::CleanupReport;
pub use status::CleanupStatus;
