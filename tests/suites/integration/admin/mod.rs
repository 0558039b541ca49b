//! The `admin` API and database roles.

mod consumers;
mod copy;
mod debezium;
mod decoding;
mod disk;
mod doctor;
pub mod erasure;
mod erasure_readers;
mod erasure_report;
pub mod fanout;
mod periodic;
mod producer_id;
pub mod repair_inbox;
pub mod repair_outbox;
mod responses;
pub mod roles;
pub mod sampler;
pub mod slots;
mod tenancy;
mod tenants;
mod unhandled;
pub mod verify;
