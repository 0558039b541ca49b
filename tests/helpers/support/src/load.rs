//! Sizes, generates and reports on large workloads.

use crate::{Kind, TestDb, mysql_series};

/// Selects a test's size: `full` if `OUTBOX_TEST_FULL` is set, otherwise `quick`.
pub fn scale<T>(quick: T, full: T) -> T {
    if std::env::var_os("OUTBOX_TEST_FULL").is_some() { full } else { quick }
}

/// Prints a progress message or measurement. Run with `--no-capture` to see it.
#[allow(clippy::print_stderr, reason = "reports measurements")]
pub fn report(message: &str) {
    eprintln!("{message}");
}

/// Describes the events that [`fill`] inserts.
#[derive(Clone, Copy, Debug)]
pub struct FillSpec {
    /// ID of the first aggregate. The others are numbered consecutively.
    pub first_id: i64,
    pub aggregates: i64,
    /// Events per aggregate. The aggregates are interleaved in `outbox_pending`.
    pub events: i64,
    /// The lane of every event. `None` assigns aggregates to lanes round-robin.
    pub lane: Option<i16>,
}

impl FillSpec {
    pub fn new(first_id: i64, aggregates: i64, events: i64) -> Self {
        Self { first_id, aggregates, events, lane: None }
    }
}

/// Bulk-inserts pending `tally` events with plain SQL, which is much faster than saving aggregates.
pub async fn fill(db: &TestDb, spec: FillSpec) {
    let FillSpec { first_id, aggregates, events, lane } = spec;
    let rows = aggregates * events;
    let numbers = match db.kind {
        Kind::Postgres => format!("SELECT generate_series(0, {}) AS n", rows - 1),
        Kind::Sqlite => format!(
            "WITH RECURSIVE numbers (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM numbers WHERE n < {}) \
             SELECT n FROM numbers",
            rows - 1
        ),
        Kind::MariaDb => mysql_series(rows),
    };
    let div = db.by_kind("/", "/", "DIV");
    // Event IDs increase with position. They include `first_id` to keep them distinct across calls.
    let hex = db.by_kind("printf('%08x', n)", "lpad(to_hex(n), 8, '0')", "lower(lpad(hex(n), 8, '0'))");
    let text = format!("'00000000-0000-7000-8000-{:04x}' || {hex}", first_id % 0xffff);
    let (id, name) = match db.kind {
        Kind::Postgres => (format!("CAST({text} AS uuid)"), format!("CAST({first_id} + n % {aggregates} AS text)")),
        Kind::Sqlite => (text, format!("CAST({first_id} + n % {aggregates} AS text)")),
        Kind::MariaDb => (
            format!("concat('00000000-0000-7000-8000-{:04x}', {hex})", first_id % 0xffff),
            format!("CAST({first_id} + n % {aggregates} AS char)"),
        ),
    };
    let occurred_at = db.by_kind("1000000000000000", "clock_timestamp()", "UTC_TIMESTAMP(6)");
    let lane =
        lane.map_or_else(|| format!("(n % {aggregates}) % (SELECT lanes FROM outbox_meta)"), |lane| lane.to_string());
    db.run(&format!(
        "INSERT INTO outbox_events (producer_id, sequence_name, sequence_id, \
           event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, \
           schema_version, payload, headers, occurred_at) \
         SELECT (SELECT producer_id FROM outbox_meta), 'tally', {name}, \
           {id}, 'tally', {name}, n {div} {aggregates} + 1, 'tally.opened', 1, \
           '{{\"total\": 0}}', '{{}}', {occurred_at} \
         FROM ({numbers}) numbers ORDER BY n"
    ))
    .await;
    let enqueue =
        format!("INSERT INTO outbox_pending (lane, event_id) SELECT {lane}, {id} FROM ({numbers}) numbers ORDER BY n");
    if db.kind == Kind::Postgres {
        // PostgreSQL counts the rows twice if the session reports them after the `ANALYZE` below.
        db.run_and_flush(&enqueue).await;
    } else {
        db.run(&enqueue).await;
    }
    let first = match db.kind {
        Kind::Postgres => format!("SELECT n FROM generate_series(0, {}) AS n", aggregates - 1),
        _ => format!("SELECT n FROM ({numbers}) numbers WHERE n < {aggregates}"),
    };
    db.run(&format!(
        "INSERT INTO outbox_sequences (sequence_name, sequence_id, last_sequence, producer_id) \
         SELECT 'tally', {name}, {events}, (SELECT producer_id FROM outbox_meta) FROM ({first}) numbers"
    ))
    .await;
    if db.kind == Kind::Postgres {
        db.run("ANALYZE outbox_events").await;
        db.run("ANALYZE outbox_pending").await;
    }
}
