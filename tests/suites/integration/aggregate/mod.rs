//! Tests that a save writes the row, its sequence number and its events in one transaction.

mod append;
mod application_errors;
mod cancellation;
mod children;
mod concurrency;
mod hooks;
mod idempotency;
mod idioms;
mod ignored_errors;
mod in_projection;
mod keys;
mod lifecycle;
mod model;
mod outside_transaction;
mod partial_save;
mod pending_events;
mod retry;
mod rollback;
mod root_reuse;
mod round_trips;
mod savepoint;
mod skip_hooks;
mod sqlite_recovery;
mod streams;
mod transact;
