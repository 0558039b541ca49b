//! Deletion of expired rows.

pub mod cleanup;
mod expired;
pub mod inbox;
mod inherited;
pub mod policy;
mod service;
