//! Measures the disk space per event with three consumers, and counts the rows that cleanup leaves.

use std::{
    iter,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use outbox_runtime::{
    consumer::ConsumerState,
    prelude::*,
    retention::{CleanupConfig, Retention},
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, Statement};
use serde_json::json;
use uuid::Uuid;

use crate::{
    database::{BenchDatabase, DatabaseKind},
    database_transport::setup::{TIMEOUT, wait_for},
    order::{Order, Placed},
    report::{IS_SET, RunOptions},
};

const CONSUMERS: [&str; 3] = ["billing", "shipping", "reporting"];
/// The tables that grow with every event or aggregate. The queue and the feed hold only a backlog.
const TABLES: [&str; 4] =
    ["outbox_events", "outbox_consumer_processed", "outbox_sequences", "outbox_consumer_positions"];
const PAYLOAD_BYTES: usize = 206;
const EVENTS_PER_TRANSACTION: usize = 1_000;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DiskArguments {
    #[arg(long, value_enum, default_value = "postgres")]
    pub(crate) database: DatabaseKind,
    /// Number of events per case. The suite ignores `--rounds`.
    #[arg(long, default_value_t = 20_000, default_value_if("quick", IS_SET, "200"))]
    events: u32,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

pub(crate) async fn run(arguments: &DiskArguments) -> Result<()> {
    for per_aggregate in [1, 10] {
        measure(arguments, per_aggregate).await?;
    }
    Ok(())
}

async fn measure(arguments: &DiskArguments, per_aggregate: usize) -> Result<()> {
    let database = BenchDatabase::create(arguments.database).await?;
    let db = &database.conn;
    let events = f64::from(arguments.events);
    fill(db, arguments.events, per_aggregate).await?;
    let mut sizes = Vec::new();
    for table in TABLES {
        sizes.push((table, count_rows(db, table).await?, table_bytes(&database, table).await?));
    }
    clean_up(db).await?;

    let case = format!("{events} events on {:?}, {per_aggregate} per aggregate", arguments.database);
    let mut total = 0.0;
    let mut permanent = 0.0;
    let mut lines = Vec::new();
    let mut tables = Vec::new();
    for (table, rows, bytes) in sizes {
        // Files keep their size after a deletion, so only the remaining rows show how much space is still in use.
        let kept = count_rows(db, table).await?;
        let per_row = bytes / rows;
        total += bytes / events;
        permanent += kept * per_row / events;
        lines.push(format!("  {table:<20}{per_row:>6.0} bytes per row, {rows} rows, {kept} after cleanup"));
        tables.push(json!({ "table": table, "bytes": bytes, "rows": rows, "rows_after_cleanup": kept }));
    }
    if arguments.options.json {
        let per_event = json!({ "before_cleanup": total, "after_cleanup": permanent });
        println!("{}", json!({ "suite": "disk", "case": case, "tables": tables, "bytes_per_event": per_event }));
    } else {
        println!("{case}\n{}", lines.join("\n"));
        for (label, bytes) in [("without retention", total), ("never deleted", permanent)] {
            let per_year = bytes * 365e6 / 1e9;
            println!("  {label:<20}{bytes:>6.0} bytes per event, {per_year:.0} GB a year at a million events a day");
        }
    }
    database.drop().await
}

async fn accept(_: Placed, _: Delivery, _: &Tx) -> Result<(), HandlerError> {
    Ok(())
}

/// Starts the consumers, and waits until they receive events live. `retention` applies to the log and the inboxes.
async fn start(db: &DatabaseConnection, retention: Option<Duration>) -> Result<Service> {
    let cleanup = CleanupConfig::default().interval(Duration::from_millis(200)).pause_factor(0);
    let mut builder = Service::builder(db.clone());
    if let Some(age) = retention {
        builder = builder.retention(Retention::For(age)).cleanup_config(cleanup);
    }
    for name in CONSUMERS {
        builder = builder.consumer(name, |consumer| {
            let consumer = consumer.on(accept).batch_size(256);
            match retention {
                Some(age) => consumer.inbox_retention(age).cleanup_config(cleanup),
                None => consumer,
            }
        });
    }
    let service = builder.start().await?;
    for name in CONSUMERS {
        wait_for(&service, name, |status| status.state() == ConsumerState::Running).await?;
    }
    Ok(service)
}

/// Appends the events, and waits until every consumer has applied them.
async fn fill(db: &DatabaseConnection, events: u32, per_aggregate: usize) -> Result<()> {
    let mut event = Placed { cents: 4_200, note: String::new() };
    event.note = "x".repeat(PAYLOAD_BYTES - serde_json::to_string(&event)?.len());
    let ids = iter::repeat_with(Uuid::now_v7).flat_map(|id| iter::repeat_n(id, per_aggregate));
    let ids: Vec<Uuid> = ids.take(usize::try_from(events)?).collect();
    let service = start(db, None).await?;
    let mut appended = 0_u64;
    for chunk in ids.chunks(EVENTS_PER_TRANSACTION) {
        let events: Vec<_> = chunk.iter().map(|id| (*id, event.clone())).collect();
        transact(db, async |tx| Order::append_all(tx, events.clone()).await).await?;
        appended += u64::try_from(chunk.len())?;
        for name in CONSUMERS {
            wait_for(&service, name, |status| status.applied >= appended).await?;
        }
    }
    service.stop().await?;
    Ok(())
}

/// Runs the service with a short retention until the log and the inboxes are empty.
async fn clean_up(db: &DatabaseConnection) -> Result<()> {
    let service = start(db, Some(Duration::from_secs(1))).await?;
    let started = Instant::now();
    for table in ["outbox_events", "outbox_consumer_processed"] {
        while count_rows(db, table).await? > 0.0 {
            ensure!(started.elapsed() < TIMEOUT, "cleanup did not empty {table}");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
    service.stop().await?;
    Ok(())
}

/// Returns the size of a table, including its indexes.
async fn table_bytes(database: &BenchDatabase, table: &str) -> Result<f64> {
    let sql = match database.kind {
        DatabaseKind::Postgres => format!("SELECT pg_total_relation_size('{table}')"),
        DatabaseKind::MariaDb => {
            database.conn.execute_unprepared(&format!("ANALYZE TABLE {table}")).await?;
            format!(
                "SELECT CAST(data_length + index_length AS SIGNED) FROM information_schema.tables \
                 WHERE table_schema = DATABASE() AND table_name = '{table}'"
            )
        }
        DatabaseKind::Sqlite => {
            format!("SELECT sum(pgsize) FROM dbstat JOIN sqlite_master USING (name) WHERE tbl_name = '{table}'")
        }
    };
    query_number(&database.conn, sql).await
}

async fn count_rows(db: &DatabaseConnection, table: &str) -> Result<f64> {
    query_number(db, format!("SELECT count(*) FROM {table}")).await
}

#[allow(clippy::cast_precision_loss, reason = "sizes and counts are far below 2^52")]
async fn query_number(db: &DatabaseConnection, sql: String) -> Result<f64> {
    let row = db.query_one_raw(Statement::from_string(db.get_database_backend(), sql)).await?;
    let number: i64 = row.context("query returned no rows")?.try_get_by_index(0)?;
    Ok(number as f64)
}
