//! The database transport.

mod delivery;
pub mod fixture;
mod operations;
mod read_your_writes;
mod schemas;
mod subscribing;
