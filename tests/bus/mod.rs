//! The database transport.

mod backfill;
mod delivery;
mod fixture;
mod operations;
mod read_your_writes;
