//! Expiry and archiving of published events.
//!
//! Nothing expires by default. Pass a [`Retention`] to the [service](crate::ServiceBuilder::retention) or relay to
//! delete old events, and add an [`ArchiveSink`] to store them elsewhere first. Unpublished events are never deleted.

mod archive;
mod config;
pub(crate) mod error;
mod log;
mod pass;
pub(crate) mod policy;
mod runner;
pub(crate) mod status;

pub use archive::ArchiveSink;
pub(crate) use archive::SharedSink;
pub use config::CleanupConfig;
pub(crate) use config::CleanupSettings;
pub(crate) use error::CleanupError;
pub(crate) use log::{LogRetention, RetentionTask};
pub use policy::Retention;
pub(crate) use runner::{CleanupRunner, DEFAULT_LEASE};
pub(crate) use status::CleanupReport;
pub use status::CleanupStatus;

pub use crate::store::cleanup::archive::{ArchivedEvent, ArchivedRepair};
