//! Operating a running outbox.

mod alerts;
pub mod cli;
mod consumers;
mod help;
mod hostile;
mod roles;
