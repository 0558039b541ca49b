//! The database transport.

mod delivery;
mod failover;
mod fanout;
mod feed;
mod filtering;
mod operations;
mod outages;
mod read_your_writes;
mod schemas;
mod subscribing;
mod unlinked;
mod waiting;
