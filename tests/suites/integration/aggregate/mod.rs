//! Tests that a save writes the row, its sequence number and its events in one transaction.

mod append;
mod application_errors;
mod batches;
mod cancellation;
mod children;
mod concurrency;
mod erasure;
mod fixtures;
mod generated;
mod grouped;
mod history;
mod hooks;
mod idempotency;
mod idioms;
mod ignored_errors;
mod ignored_fields;
mod in_projection;
mod keys;
mod lifecycle;
mod loading;
mod locking;
mod many_rows;
mod missing_events;
mod model;
mod modify;
mod modify_each;
mod outside_transaction;
mod overwrites;
mod partial_save;
mod pending_events;
mod plain_values;
mod positions;
mod random_edits;
mod random_schemas;
mod reading;
mod relations;
mod reparenting;
mod retry;
mod reused_keys;
mod rollback;
mod root_reuse;
mod round_trips;
mod savepoint;
mod scale;
mod silent;
mod sqlite_recovery;
mod streams;
mod structs;
mod transact;
mod unsaved;

use outbox_runtime::prelude::*;
use outbox_test_support::TestDb;

/// Runs `transact` with the default policy.
async fn in_tx<T, F>(db: &TestDb, work: F) -> anyhow::Result<T>
where
    F: for<'t> AsyncFnOnce(&'t Tx) -> anyhow::Result<T> + Clone + Send,
{
    transact(&db.conn, work).await
}
