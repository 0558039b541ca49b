//! Compares a projection's catch-up from the log with draining pending events. PostgreSQL only.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use outbox_runtime::{Delivery, Projection, Tx, consumer::ConsumerStatus, transport::DatabaseBus};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbBackend, Statement};
use tokio::time::timeout;

use crate::{
    database::{BenchDatabase, DatabaseKind, connect},
    database_bus::setup::{CREATE_APPLIED, applied_rate, count_applied, record},
    machine::{child_peak_memory, print_peak_memory},
    order::Raised,
    report::{Case, Goal, IS_SET, RunOptions, Side},
};

const SUITE: &str = "projection";
const BATCH_SIZE: usize = 64;
const EVENTS_PER_AGGREGATE: u32 = 10;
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
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

pub(crate) async fn run(arguments: &ProjectionArguments) -> Result<()> {
    let &ProjectionArguments { large, small, unbatched, ref options } = arguments;
    let against_live = |name| Case::pair(SUITE, name, "events/s", "catch-up", "live drain", Goal::AtLeast(0.8));
    let mut rate = against_live(format!("catching up on {large} events vs. {small} live, batches of {BATCH_SIZE}"));
    let name = format!("memory while catching up on {large} events vs. {small}");
    let mut memory = Case::pair(SUITE, name, "peak RSS in kB", "long log", "short log", Goal::AtMost(1.2));
    for round in 0..options.round_count {
        for side in rate.run_order(round) {
            let events = if side == Side::Ours { large } else { small };
            let (events_per_second, peak) = Box::pin(measure(side, events, BATCH_SIZE)).await?;
            rate.record(side, events_per_second);
            if side == Side::Ours {
                memory.record(side, peak);
            }
        }
        memory.record(Side::Baseline, Box::pin(measure(Side::Ours, small, BATCH_SIZE)).await?.1);
    }
    rate.print(options);
    memory.print(options);

    let mut rate = against_live(format!("catching up on {unbatched} events, default settings"));
    rate.measure(options, async |side| anyhow::Ok(Box::pin(measure(side, unbatched, 1)).await?.0)).await?;
    rate.print(options);
    Ok(())
}

/// Applies events from the log, or from the queue for the baseline. Returns the events per second, from the first one
/// applied to the last, and the peak resident memory in kB.
async fn measure(side: Side, events: u32, batch_size: usize) -> Result<(f64, f64)> {
    let database = BenchDatabase::create(DatabaseKind::Postgres).await?;
    let db = &database.conn;
    db.execute_unprepared(CREATE_APPLIED).await?;
    if side == Side::Baseline {
        // Catch up on the empty log, so that every event is live.
        Box::pin(project(db, 0, batch_size)).await?;
    }
    database.fill_log(events, events.div_ceil(EVENTS_PER_AGGREGATE)).await?;
    if side == Side::Baseline {
        database.fill_queue().await?;
    }
    db.execute_unprepared("VACUUM ANALYZE outbox_events").await?;
    database.checkpoint(events.into()).await?;

    let peak =
        child_peak_memory(&["projection-child", &database.url, &events.to_string(), &batch_size.to_string()]).await?;
    let applied = count_applied(&database).await?;
    ensure!(applied == events, "{applied} of {events} events were applied, {side:?}");
    let rate = applied_rate(&database).await?;
    database.drop().await?;
    Ok((rate, peak))
}

/// Runs in the child process. Applies the events and prints the peak resident memory in kB.
pub(crate) async fn run_child(url: &str, events: u32, batch_size: usize) -> Result<()> {
    Box::pin(project(&connect(url).await?, events, batch_size)).await?;
    print_peak_memory()
}

/// Runs the projection until it has applied `events` events and has caught up.
async fn project(db: &DatabaseConnection, events: u32, batch_size: usize) -> Result<()> {
    // The generated log does not use the aggregate name of `Order`.
    let builder = Projection::builder(db.clone(), "bench").aggregates(["order"]);
    let builder =
        if batch_size > 1 { builder.batch_size(batch_size).on_batch(record_all) } else { builder.on(record::<Raised>) };
    let projection = builder.start(DatabaseBus::new(db.clone()).source()).await?;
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
