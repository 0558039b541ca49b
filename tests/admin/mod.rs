//! Operating a running outbox.

mod alerts;
mod cli;
mod consumers;
mod help;
mod hostile;
mod roles;
