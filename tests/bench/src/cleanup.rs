//! Compares save latency with and without concurrent cleanup.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use chrono::Utc;
use outbox_runtime::{
    Envelope, Relay,
    retention::{CleanupConfig, Retention},
    transport::{Destination, PublishError, Publisher},
};
use sea_orm::{ConnectionTrait, DatabaseConnection, Schema, Statement};
use tokio::{task::JoinSet, time::MissedTickBehavior};

use crate::{
    database::{BenchDatabase, DatabaseKind},
    order::{self, Order},
    report::{Case, Goal, IS_SET, RunOptions, Side, percentile},
};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct CleanupArguments {
    #[arg(long, value_enum, default_value = "postgres")]
    pub(crate) database: DatabaseKind,
    /// Number of expired events. The suite runs until all are deleted and ignores `--rounds`.
    #[arg(long, default_value_t = 1_000_000, default_value_if("quick", IS_SET, "5000"))]
    events: u32,
    /// Total saves per second across four writers.
    #[arg(long, default_value_t = 400)]
    rate: u32,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 5, default_value_if("quick", IS_SET, "1"))]
    seconds: u32,
    /// Pause between cleanup batches, as a multiple of the batch duration.
    #[arg(long, default_value_t = 4)]
    rest: u32,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

struct NoopPublisher;
impl Publisher for NoopPublisher {
    async fn publish(&self, _: &Envelope) -> Result<(), PublishError> {
        Ok(())
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}

const WRITERS: u32 = 4;

pub(crate) async fn run(arguments: &CleanupArguments) -> Result<()> {
    let database = BenchDatabase::create(arguments.database).await?;
    let db = &database.conn;
    db.execute(&Schema::new(db.get_database_backend()).create_table_from_entity(order::Entity)).await?;
    database.fill_expired(arguments.events).await?;
    let CleanupArguments { events, rate, seconds, rest, .. } = arguments;
    let name = format!(
        "p99 save latency at {rate}/s on {:?}, {events} expired events, {seconds} s per run, pause factor {rest}",
        arguments.database
    );
    let mut case = Case::pair("cleanup", name, "µs", "with cleanup", "without cleanup", Goal::AtMost(2.0));
    // Warm the caches.
    measure_saves(db, arguments, None).await?;
    let mut all_ours = Vec::new();
    let mut all_baseline = Vec::new();
    let mut deleted = 0;
    let mut cleanup_time = Duration::ZERO;
    while deleted < u64::from(*events) {
        // Vary the order, because background work caused by cleanup can slow down the following measurement.
        let cleanup_first = all_ours.len() <= all_baseline.len();
        let before = if cleanup_first { None } else { Some(measure_saves(db, arguments, None).await?.0) };
        let started = Instant::now();
        let (with, newly_deleted) =
            measure_saves(db, arguments, Some(Retention::For(Duration::from_hours(24)))).await?;
        cleanup_time += started.elapsed();
        ensure!(newly_deleted > 0, "nothing was deleted in {seconds} s");
        deleted += newly_deleted;
        let without = if let Some(before) = before { before } else { measure_saves(db, arguments, None).await?.0 };
        // Cleanup runs out of work during the last measurement, so discard it unless it is the only one.
        if deleted < u64::from(*events) || all_ours.is_empty() {
            case.record(Side::Ours, percentile(&with, 99));
            case.record(Side::Baseline, percentile(&without, 99));
            all_ours.extend(with);
            all_baseline.extend(without);
        }
    }
    case.print(&arguments.options);
    if !arguments.options.json {
        for (name, all) in [("with cleanup", &all_ours), ("without cleanup", &all_baseline)] {
            let [p50, p99, max] = [percentile(all, 50), percentile(all, 99), percentile(all, 100)];
            println!("{name}: {} saves, p50 {p50:.0} µs, p99 {p99:.0} µs, max {max:.0} µs", all.len());
        }
        println!("overall p99 ratio: {:.2}", percentile(&all_ours, 99) / percentile(&all_baseline, 99));
        println!("{deleted} events deleted in {:.0} s of cleanup", cleanup_time.as_secs_f64());
    }
    let remaining = db
        .query_one_raw(Statement::from_string(
            db.get_database_backend(),
            "SELECT count(*) AS n FROM outbox_events WHERE sequence_name = 'published'",
        ))
        .await?;
    let remaining: i64 = remaining.map_or(Ok(0), |row| row.try_get("", "n"))?;
    ensure!(remaining == 0, "{remaining} expired events were not deleted");
    database.drop().await
}

/// Saves orders while a relay runs, with cleanup if `retention` is set. Returns the latency of each save in µs and the
/// number of events deleted.
async fn measure_saves(
    db: &DatabaseConnection,
    arguments: &CleanupArguments,
    retention: Option<Retention>,
) -> Result<(Vec<f64>, u64)> {
    let mut relay = Relay::builder(db.clone(), NoopPublisher);
    if let Some(retention) = retention {
        let config = CleanupConfig::default().interval(Duration::from_millis(100)).pause_factor(arguments.rest);
        relay = relay.retention(retention).cleanup_config(config);
    }
    let relay = relay.start().await?;
    let deadline = Instant::now() + Duration::from_secs(u64::from(arguments.seconds));
    let mut writers = JoinSet::new();
    for _ in 0..WRITERS {
        let db = db.clone();
        let mut ticks = tokio::time::interval(Duration::from_secs(1) * WRITERS / arguments.rate.max(1));
        // Avoid coordinated omission: a stall counts against every save that was due during it.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
        writers.spawn(async move {
            let mut latencies = Vec::new();
            while Instant::now() < deadline {
                let due = ticks.tick().await;
                Order::place(Utc::now().timestamp_micros()).save(&db).await?;
                latencies.push(due.elapsed().as_secs_f64() * 1e6);
            }
            anyhow::Ok(latencies)
        });
    }
    let mut all = Vec::new();
    while let Some(latencies) = writers.join_next().await {
        all.extend(latencies??);
    }
    let status = relay.status();
    relay.stop().await?;
    let deleted = status.borrow().cleanup.deleted;
    Ok((all, deleted))
}
