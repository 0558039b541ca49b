//! Deletion and archiving of expired rows.

pub mod archive;
pub mod cleanup;
mod expired;
pub mod inbox;
pub mod policy;
mod service;
