//! Expiry and archiving of published events.
//!
//! Nothing expires by default. Pass a [`Retention`] to the [relay](crate::relay::RelayBuilder::retention) to
//! delete old events, and add an [`ArchiveSink`] to store them elsewhere first. Unpublished events are never deleted.

mod archive;
mod config;
pub(crate) mod error;
mod pass;
pub(crate) mod policy;
mod runner;
pub(crate) mod status;

pub use archive::ArchiveSink;
pub(crate) use archive::SharedSink;
pub use config::CleanupConfig;
pub(crate) use config::CleanupSettings;
pub(crate) use error::CleanupError;
pub use policy::Retention;
pub(crate) use runner::{CleanupRunner, DEFAULT_LEASE};
pub(crate) use status::CleanupReport;
pub use status::CleanupStatus;

pub use crate::store::cleanup::archive::{ArchivedEvent, ArchivedRepair};
