//! Simulates the passage of time for the library's own tests of running services, which need the database clock.

use std::time::Duration;

use chrono::TimeDelta;
use sea_orm::DatabaseConnection;
use tokio_util::sync::CancellationToken;

use crate::{
    db::{Dialect, StoreError, autocommit},
    notify::signal,
    store::inbox::registry::{self, Entry, Registry},
    timers::fire_due,
};

/// The columns that [`advance_clock`] shifts, by table.
const TIMESTAMP_COLUMNS: [(&str, &[&str]); 19] = [
    ("outbox_events", &["recorded_at"]),
    ("outbox_fanout", &["relay_since"]),
    ("outbox_feed", &["oldest_at"]),
    ("outbox_feed_starts", &["published_until"]),
    ("outbox_expired", &["expired_until"]),
    ("outbox_cleanup_leases", &["warned_at"]),
    ("outbox_timers", &["due_at", "fire_at", "recurs_after"]),
    ("outbox_holds", &["retry_at", "since"]),
    ("outbox_published", &["published_at"]),
    ("outbox_idempotency_keys", &["recorded_at"]),
    ("outbox_consumer_processed", &["processed_at"]),
    ("outbox_consumer_positions", &["failing_since"]),
    ("outbox_consumer_parked", &["retry_at", "since"]),
    ("outbox_consumer_effects", &["started_at", "ended_at"]),
    ("outbox_consumer_attempts", &["failed_at", "expires_at"]),
    ("outbox_consumer_erasures", &["received_at", "next_pass_at"]),
    ("outbox_consumer_documents", &["stale_since", "due_at", "repeat_at"]),
    ("outbox_consumer_sagas", &["deadline", "stuck_since", "finished_at"]),
    ("outbox_consumer_saga_buffer", &["deadline", "retry_at"]),
];

/// Simulates that `duration` has passed, so that timers fire, retries and saga deadlines become due and old rows
/// expire. The events of the timers are in the outbox when this returns, unless one cannot be appended or another
/// transaction keeps its aggregate locked.
///
/// These depend on the database clock, which a test cannot set, so this moves the stored timestamps into the past
/// instead. Leases are unchanged because their owners are still running. Relays in this process check their holds
/// immediately, and consumers poll within two seconds. Do not call this during a catch-up or a replay, whose position
/// in the log does not move.
///
/// # Errors
/// Returns [`StoreError`] if a query fails. Missing tables are skipped.
pub async fn advance_clock(db: &DatabaseConnection, duration: Duration) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let micros = i64::try_from(duration.as_micros()).unwrap_or(i64::MAX);
    let interval = match dialect {
        Dialect::Postgres => "CAST($1 AS bigint) * interval '1 microsecond'",
        Dialect::MySql => "INTERVAL $1 MICROSECOND",
        Dialect::Sqlite => "$1",
    };
    for (table, columns) in TIMESTAMP_COLUMNS {
        if autocommit::query_one(db, &dialect.table_exists(table)).await?.is_none() {
            continue;
        }
        let assignments: Vec<_> = columns.iter().map(|column| format!("{column} = {column} - {interval}")).collect();
        let sql = format!("UPDATE {table} SET {}", assignments.join(", "));
        autocommit::execute(db, &dialect.statement(sql, [micros.into()])).await?;
    }
    if autocommit::query_one(db, &dialect.table_exists("outbox_consumer_registry")).await?.is_some() {
        // These times are compared with `recorded_at`, or with the clock.
        let shift = |Entry { record, .. }: &mut Entry| {
            for time in record.times_mut() {
                *time = time.checked_sub_signed(TimeDelta::microseconds(micros)).unwrap_or_default();
            }
        };
        for entry in registry::list(db).await? {
            Registry::of(db, &entry.name)?.update(db, &shift).await?;
        }
    }
    if autocommit::query_one(db, &dialect.table_exists("outbox_timers")).await?.is_some() {
        fire_due(db, &CancellationToken::new()).await?;
    }
    signal::repaired();
    Ok(())
}
