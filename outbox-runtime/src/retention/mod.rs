//! Archives and deletes rows whose retention has expired.

mod archive;
mod config;
mod error;
mod pass;
pub(crate) mod policy;
mod runner;
mod status;

pub use archive::ArchiveSink;
pub(crate) use archive::SharedSink;
pub use config::CleanupConfig;
pub use error::CleanupError;
pub use policy::Retention;
pub(crate) use runner::{CleanupRunner, DEFAULT_LEASE};
pub use status::{CleanupReport, CleanupStatus};

pub use crate::store::cleanup::archive::{ArchivedEvent, ArchivedRepair};
