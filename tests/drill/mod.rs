//! What a relay must stand: processes that are stopped and killed, clocks that are wrong, backlogs, outages, crowds.
//!
//! `tests/run drills` runs them at full scale by setting `OUTBOX_TEST_FULL`.

mod backlog;
mod backlog_stats;
pub mod child;
mod clock_skew;
mod duplicate_work;
mod effects;
mod frozen_relay;
mod held_backlog;
mod hold_release;
mod hot_aggregate;
mod killed;
mod late_commits;
mod membership;
mod outage;
mod program;
mod renewal;
mod sqlite;

use std::{collections::HashMap, time::Duration};

use outbox_runtime::{Envelope, PublishError, Publisher};

pub use clock_skew::faked;
pub use program::say;

use crate::support::{Kind, TestDb, mysql_series, publisher::Recorder};

/// Selects a test's size: `full` if `OUTBOX_TEST_FULL` is set, otherwise `quick`.
pub fn scale<T>(quick: T, full: T) -> T {
    if std::env::var_os("OUTBOX_TEST_FULL").is_some() { full } else { quick }
}

/// Some figures of a run, to be read with `--no-capture`.
#[allow(clippy::print_stderr, reason = "it is what a long run is for")]
pub fn tell(figures: &str) {
    eprintln!("{figures}");
}

/// Where the rows of [`fill`] stand.
#[derive(Clone, Copy, Debug)]
pub struct Filling {
    /// The aggregates are called by the numbers from here on.
    pub first_id: i64,
    pub aggregates: i64,
    /// Of each aggregate; they alternate in the order of positions.
    pub events: i64,
    /// All in this lane, or spread over all lanes by number.
    pub lane: Option<i16>,
    /// Not to be published for an hour.
    pub is_scheduled: bool,
}

impl Filling {
    pub fn new(first_id: i64, aggregates: i64, events: i64) -> Self {
        Self { first_id, aggregates, events, lane: None, is_scheduled: false }
    }
}

/// Stores committed events of tallies by plain SQL, a million within seconds.
pub async fn fill(db: &TestDb, filling: Filling) {
    let Filling { first_id, aggregates, events, lane, is_scheduled } = filling;
    let rows = aggregates * events;
    let numbers = match db.kind {
        Kind::Postgres => format!("SELECT generate_series(0, {}) AS n", rows - 1),
        Kind::Sqlite => format!(
            "WITH RECURSIVE numbers (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM numbers WHERE n < {}) SELECT n FROM numbers",
            rows - 1
        ),
        Kind::MariaDb => mysql_series(rows),
    };
    let div = db.either("/", "/", "DIV");
    // Ids of their own for each filling, in the order of positions.
    let hex = db.either("printf('%08x', n)", "lpad(to_hex(n), 8, '0')", "lower(lpad(hex(n), 8, '0'))");
    let text = format!("'00000000-0000-7000-8000-{:04x}' || {hex}", first_id % 0xffff);
    let (id, name) = match db.kind {
        Kind::Postgres => (format!("CAST({text} AS uuid)"), format!("CAST({first_id} + n % {aggregates} AS text)")),
        Kind::Sqlite => (text, format!("CAST({first_id} + n % {aggregates} AS text)")),
        Kind::MariaDb => (
            format!("concat('00000000-0000-7000-8000-{:04x}', {hex})", first_id % 0xffff),
            format!("CAST({first_id} + n % {aggregates} AS char)"),
        ),
    };
    let micros = db.either("1000000000000000", "clock_timestamp()", "UTC_TIMESTAMP(6)");
    let lane =
        lane.map_or_else(|| format!("(n % {aggregates}) % (SELECT lanes FROM outbox_meta)"), |lane| lane.to_string());
    let later = match db.kind {
        Kind::Postgres => "clock_timestamp() + interval '1 hour'",
        Kind::Sqlite => "CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000 + 3600000000",
        Kind::MariaDb => "UTC_TIMESTAMP(6) + INTERVAL 1 HOUR",
    };
    let available = if is_scheduled { later } else { "NULL" };
    db.run(&format!(
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, schema_version, \
           payload, headers, occurred_at) \
         SELECT {id}, 'tally', {name}, n {div} {aggregates} + 1, 'tally.opened', 1, '{{\"total\": 0}}', '{{}}', {micros} \
         FROM ({numbers}) numbers ORDER BY n"
    ))
    .await;
    db.run(&format!(
        "INSERT INTO outbox_pending (lane, event_id, available_at) SELECT {lane}, {id}, {available} FROM ({numbers}) numbers ORDER BY n"
    ))
    .await;
    let first = match db.kind {
        Kind::Postgres => format!("SELECT n FROM generate_series(0, {}) AS n", aggregates - 1),
        _ => format!("SELECT n FROM ({numbers}) numbers WHERE n < {aggregates}"),
    };
    db.run(&format!(
        "INSERT INTO outbox_sequences (aggregate_type, aggregate_id, last_sequence) \
         SELECT 'tally', {name}, {events} FROM ({first}) numbers"
    ))
    .await;
    if db.kind == Kind::Postgres {
        db.run("ANALYZE outbox_events").await;
        db.run("ANALYZE outbox_pending").await;
    }
}

/// Every aggregate's events arrived in sequence from 1 on, none twice. Returns how many there were of each.
pub fn assert_once_and_in_order(log: &[Envelope]) -> HashMap<String, i64> {
    let mut last: HashMap<String, i64> = HashMap::new();
    for event in log {
        let context = &event.context;
        let last = last.entry(context.aggregate_id.clone()).or_default();
        assert_eq!(context.aggregate_sequence, *last + 1, "{} of {}", event.event_type, context.aggregate_id);
        *last += 1;
    }
    last
}

/// As [`assert_once_and_in_order`], where an event may arrive again, with its id.
pub fn assert_in_order(log: &[Envelope]) -> HashMap<String, i64> {
    let mut last: HashMap<String, i64> = HashMap::new();
    let mut ids = HashMap::new();
    for event in log {
        let context = &event.context;
        let last = last.entry(context.aggregate_id.clone()).or_default();
        assert!(
            context.aggregate_sequence <= *last + 1,
            "{} after {last} of {}",
            context.aggregate_sequence,
            context.aggregate_id
        );
        *last = context.aggregate_sequence.max(*last);
        let id = ids.entry((context.aggregate_id.clone(), context.aggregate_sequence)).or_insert(context.event_id);
        assert_eq!(*id, context.event_id, "a second copy has the id of the first");
    }
    last
}

/// A broker that takes its time over the events of some aggregates.
#[derive(Clone, Debug)]
pub struct Slow<F> {
    pub recorder: Recorder,
    pub takes: F,
}

impl<F> Publisher for Slow<F>
where
    F: Fn(&Envelope) -> Option<Duration> + Send + Sync + 'static,
{
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        if let Some(time) = (self.takes)(event) {
            tokio::time::sleep(time).await;
        }
        self.recorder.record(event);
        Ok(())
    }
}

/// Returns when the query's number is right: looked at whenever the database has answered, for at most `limit`.
pub async fn until(db: &TestDb, limit: Duration, sql: &str, is_right: impl Fn(i64) -> bool) {
    let started = std::time::Instant::now();
    let mut looks = tokio::time::interval(Duration::from_millis(20));
    loop {
        looks.tick().await;
        let found = db.count(sql).await;
        if is_right(found) {
            return;
        }
        assert!(started.elapsed() < limit, "{sql}: {found} after {limit:?}");
    }
}
