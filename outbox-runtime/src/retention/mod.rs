//! Archives and deletes rows whose retention has expired.

pub(crate) mod archive;
pub(crate) mod cleanup;
pub(crate) mod policy;

pub use archive::{ArchiveSink, ArchivedEvent, ArchivedRepair};
pub use cleanup::CleanupConfig;
pub use policy::Retention;
