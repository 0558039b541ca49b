//! The `admin` API and database roles.

pub mod publication;
pub mod repair_inbox;
pub mod repair_outbox;
mod roles;
pub mod sampler;
