//! Compares a projection's catch-up through the feed with draining pending events. PostgreSQL only.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use outbox_runtime::{Delivery, Projection, Tx, consumer::ConsumerStatus, transport::DatabaseTransport};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbBackend, Statement, sqlx};
use tokio::time::timeout;

use crate::{
    database::{BenchDatabase, DatabaseKind, connect},
    database_transport::setup::{CREATE_APPLIED, applied_rate, count_applied, record},
    machine::{child_peak_memory, print_peak_memory},
    order::Raised,
    report::{Case, Goal, IS_SET, RunOptions, Side},
};

const SUITE: &str = "projection";
const BATCH_SIZE: usize = 64;
const EVENTS_PER_AGGREGATE: u32 = 10;
/// The most events that the database transport stores in one row of the feed.
const FULL_ROW: u32 = 512;
const TIMEOUT: Duration = Duration::from_mins(15);

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ProjectionArguments {
    /// Number of events in the long log.
    #[arg(long, default_value_t = 1_000_000, default_value_if("quick", IS_SET, "2000"))]
    large: u32,
    /// Number of events in the short log, and in the live queue.
    #[arg(long, default_value_t = 100_000, default_value_if("quick", IS_SET, "600"))]
    small: u32,
    /// Number of events per measurement without batching.
    #[arg(long, default_value_t = 5_000, default_value_if("quick", IS_SET, "100"))]
    unbatched: u32,
    /// Number of events in each row of the feed. Can be repeated.
    #[arg(long, default_values_t = [FULL_ROW, 1], value_parser = clap::value_parser!(u32).range(1..=512))]
    events_per_row: Vec<u32>,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

/// Where the events are when the projection starts.
#[derive(Clone, Copy, Debug)]
enum Backlog {
    /// In the queue, after the projection has subscribed.
    Pending,
    /// In the feed, before the projection has subscribed.
    Feed { events_per_row: u32 },
}

#[derive(Clone, Copy, Debug)]
struct Outcome {
    /// Events per second, from the first one applied to the last.
    rate: f64,
    peak_kb: f64,
}

pub(crate) async fn run(arguments: &ProjectionArguments) -> Result<()> {
    let &ProjectionArguments { large, small, unbatched, ref options, .. } = arguments;
    let against_live = |name| Case::pair(SUITE, name, "events/s", "catch-up", "live drain", Goal::AtLeast(0.8));
    for &events_per_row in &arguments.events_per_row {
        let feed = Backlog::Feed { events_per_row };
        let workload = format!("catching up on {large} events, {events_per_row} per feed row");
        let mut rate = against_live(format!("{workload}, vs. {small} live, batches of {BATCH_SIZE}"));
        let name = format!("memory while {workload}, vs. {small}");
        let mut memory = Case::pair(SUITE, name, "peak RSS in kB", "long log", "short log", Goal::AtMost(1.2));
        for round in 0..options.round_count {
            for side in rate.run_order(round) {
                if side == Side::Ours {
                    let outcome = measure(feed, large, BATCH_SIZE).await?;
                    rate.record(side, outcome.rate);
                    memory.record(side, outcome.peak_kb);
                } else {
                    rate.record(side, measure(Backlog::Pending, small, BATCH_SIZE).await?.rate);
                    memory.record(side, measure(feed, small, BATCH_SIZE).await?.peak_kb);
                }
            }
        }
        rate.print(options);
        memory.print(options);
    }

    let mut rate = against_live(format!("catching up on {unbatched} events, without batches"));
    rate.measure(options, async |side| {
        let backlog = if side == Side::Ours { Backlog::Feed { events_per_row: FULL_ROW } } else { Backlog::Pending };
        anyhow::Ok(measure(backlog, unbatched, 1).await?.rate)
    })
    .await?;
    rate.print(options);
    Ok(())
}

/// Fills a new database, and applies its events in a child process.
async fn measure(backlog: Backlog, events: u32, batch_size: usize) -> Result<Outcome> {
    let database = BenchDatabase::create(DatabaseKind::Postgres).await?;
    let db = &database.conn;
    db.execute_unprepared(CREATE_APPLIED).await?;
    if matches!(backlog, Backlog::Pending) {
        // Catch up on the empty log, so that every event is live.
        project(db, 0, batch_size).await?;
    }
    database.fill_log(events, events.div_ceil(EVENTS_PER_AGGREGATE)).await?;
    match backlog {
        Backlog::Pending => database.fill_queue().await?,
        Backlog::Feed { events_per_row } => fill_feed(&database, events, events_per_row).await?,
    }

    let peak_kb =
        child_peak_memory(&["projection-child", &database.url, &events.to_string(), &batch_size.to_string()]).await?;
    let applied = count_applied(&database).await?;
    ensure!(applied == events, "{applied} of {events} events were applied, {backlog:?}");
    let sql = "SELECT count(*) FROM outbox_feed_starts";
    let starts: i64 = sqlx::query_scalar(sql).fetch_one(db.get_postgres_connection_pool()).await?;
    ensure!(starts == 0, "the projection read the log by time instead of through the feed, {backlog:?}");
    let rate = applied_rate(&database).await?;
    database.drop().await?;
    Ok(Outcome { rate, peak_kb })
}

/// Stores the whole log in the feed, after the empty row with which every feed begins.
async fn fill_feed(database: &BenchDatabase, events: u32, events_per_row: u32) -> Result<()> {
    let insert = format!(
        "INSERT INTO outbox_feed (first_position, next_position, stamp, oldest_at, event_ids) \
         SELECT 0, 1, 0, NULL, ''::bytea UNION ALL \
         SELECT min(n), max(n) + 1, min(n), min(recorded_at), string_agg(uuid_send(event_id), '' ORDER BY n) \
         FROM (SELECT event_id, recorded_at, row_number() OVER (ORDER BY event_id) AS n FROM outbox_events) e \
         GROUP BY (n - 1) / {events_per_row}"
    );
    for sql in ["VACUUM ANALYZE outbox_events", insert.as_str(), "VACUUM ANALYZE outbox_feed"] {
        database.conn.execute_unprepared(sql).await?;
    }
    database.checkpoint(events.into()).await
}

/// Runs in the child process. Applies the events and prints the peak resident memory in kB.
pub(crate) async fn run_child(url: &str, events: u32, batch_size: usize) -> Result<()> {
    project(&connect(url).await?, events, batch_size).await?;
    print_peak_memory()
}

/// Runs the projection until it has applied `events` events and has caught up.
async fn project(db: &DatabaseConnection, events: u32, batch_size: usize) -> Result<()> {
    // The generated log does not use the aggregate name of `Order`.
    let builder = Projection::builder(db.clone(), "bench").table("bench_applied").aggregates(["order"]);
    let builder = if batch_size > 1 {
        builder.batch_size(batch_size).on_batch(record_all)
    } else {
        builder.batch_size(1).on(record::<Raised>)
    };
    let projection = builder.start(DatabaseTransport::new(db.clone()).source()).await?;
    let mut status = projection.status();
    let is_done = |status: &ConsumerStatus| status.caught_up && status.applied >= u64::from(events);
    // The borrowed status must be released before the projection can stop.
    let done = async { status.wait_for(is_done).await.map(drop) };
    Ok(projection.run_until(timeout(TIMEOUT, done)).await?.context("the projection did not catch up")??)
}

async fn record_all(events: Vec<(Raised, Delivery)>, tx: &Tx) -> Result<()> {
    let sql = "INSERT INTO bench_applied (aggregate_id, sequence) SELECT * FROM unnest($1::text[], $2::bigint[])";
    let (ids, sequences): (Vec<String>, Vec<i64>) =
        events.iter().map(|(_, delivery)| (delivery.aggregate_id().to_owned(), delivery.aggregate_sequence())).unzip();
    tx.execute_raw(Statement::from_sql_and_values(DbBackend::Postgres, sql, [ids.into(), sequences.into()])).await?;
    Ok(())
}
