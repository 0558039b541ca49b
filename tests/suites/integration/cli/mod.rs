//! The command-line interface.

pub mod consumers;
pub mod help;
pub mod invalid_input;
pub mod leaks;
pub mod lifecycle;
pub mod logs;
pub mod mistakes;
mod new_handlers;
pub mod outbox;
pub mod projections;
mod rebuild;
mod retire;
pub mod shards;
mod stored_errors;
pub mod subscriptions;
pub mod suggestions;
mod tenants;
pub mod timers;
pub mod verify;
