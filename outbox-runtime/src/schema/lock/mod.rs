//! Lock files and the checks that compare them with the code.

mod aggregates;
#[cfg(all(feature = "_database", feature = "testing"))]
pub(super) mod contracts;
mod declared;
mod decode;
mod error;
mod event_type;
mod file;
mod git;
mod metadata;
mod open_enums;
mod schema_lock;
mod upcasts;
mod values;

pub use error::LockError;
pub use schema_lock::SchemaLock;
