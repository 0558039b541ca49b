//! Lock files and the checks that compare them with the code.

mod additions;
mod aggregates;
mod baseline;
#[cfg(feature = "_database")]
mod changes;
mod compatible;
#[cfg(all(feature = "_database", feature = "testing"))]
pub(super) mod contracts;
mod declared;
mod decode;
mod determinism;
mod drafts;
mod dropped;
mod error;
mod event_type;
mod examples;
mod exposure;
mod file;
mod findings;
mod git;
mod line_set;
mod map_order;
mod metadata;
mod new_versions;
mod patterns;
mod probe;
mod readers;
mod schema_lock;
mod schemas;
mod upcasts;
mod values;
mod variants;

pub use error::LockError;
pub use readers::Readers;
#[cfg(feature = "_database")]
pub(crate) use readers::{DeclaredReader, ReaderKind, ReaderShape};
pub use schema_lock::SchemaLock;
