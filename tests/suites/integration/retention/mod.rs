//! Deletion of expired rows.

pub mod cleanup;
mod expired;
pub mod inbox;
pub mod policy;
mod service;
