//! Deletion and archiving of expired rows.

pub mod archive;
pub mod cleanup;
pub mod inbox;
pub mod policy;
