//! What an emit costs while old events are taken away, in turns with emits beside which nothing is.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use chrono::Utc;
use outbox_runtime::{CleanupConfig, Envelope, PublishError, Publisher, Relay, Retention};
use sea_orm::{ConnectionTrait, DatabaseConnection, Schema, Statement};
use tokio::{task::JoinSet, time::MissedTickBehavior};

use crate::{
    database::{BenchDatabase, DatabaseKind},
    order::{self, Order},
    report::{Case, GIVEN, Goal, Rounds, Side, percentile},
};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct CleanupArguments {
    #[arg(long, value_enum, default_value = "postgres")]
    pub(crate) database: DatabaseKind,
    /// Published events past the horizon at the start.
    #[arg(long, default_value_t = 1_000_000, default_value_if("quick", GIVEN, "5000"))]
    events: u32,
    /// Emits a second, over four writers.
    #[arg(long, default_value_t = 400)]
    rate: u32,
    /// Seconds of each slice.
    #[arg(long, default_value_t = 5, default_value_if("quick", GIVEN, "1"))]
    seconds: u32,
    /// Pauses between batches, as multiples of what a batch took.
    #[arg(long, default_value_t = 4)]
    rest: u32,
    /// Slices go on until all is deleted, however many rounds that takes.
    #[command(flatten)]
    pub(crate) rounds: Rounds,
}

struct Instantly;
impl Publisher for Instantly {
    async fn publish(&self, _: &Envelope) -> Result<(), PublishError> {
        Ok(())
    }
}

const WRITERS: u32 = 4;

pub(crate) async fn run(arguments: &CleanupArguments) -> Result<()> {
    let database = BenchDatabase::make(arguments.database).await?;
    let db = &database.conn;
    db.execute(&Schema::new(db.get_database_backend()).create_table_from_entity(order::Entity)).await?;
    database.fill_old(arguments.events).await?;
    let CleanupArguments { events, rate, seconds, rest, .. } = arguments;
    let name = format!(
        "p99 of an emit at {rate}/s on {:?}, {events} published events past the horizon, slices of {seconds} s, rest {rest}",
        arguments.database
    );
    let mut case = Case::of_two("cleanup", name, "µs", "beside cleanup", "without", Goal::AtMost(2.0));
    // The first slice warms caches and is not counted.
    slice(db, arguments, None).await?;
    let (mut all_ours, mut all_theirs) = (Vec::new(), Vec::new());
    let (mut deleted, mut cleaning) = (0, Duration::ZERO);
    while deleted < u64::from(*events) {
        // What cleanup leaves to the server's own care may fall into the slice after it: who goes first changes.
        let is_first = all_ours.len() <= all_theirs.len();
        let before = if is_first { None } else { Some(slice(db, arguments, None).await?.0) };
        let began = Instant::now();
        let (with, gone) = slice(db, arguments, Some(Retention::For(Duration::from_hours(24)))).await?;
        cleaning += began.elapsed();
        ensure!(gone > 0, "nothing was deleted in {seconds} s");
        deleted += gone;
        let without = if let Some(before) = before { before } else { slice(db, arguments, None).await?.0 };
        // In the last slice there was less and less to do.
        if deleted < u64::from(*events) || all_ours.is_empty() {
            case.record(Side::Ours, percentile(&with, 99));
            case.record(Side::Rival, percentile(&without, 99));
            all_ours.extend(with);
            all_theirs.extend(without);
        }
    }
    case.print(&arguments.rounds);
    if !arguments.rounds.json {
        for (name, all) in [("beside cleanup", &all_ours), ("without", &all_theirs)] {
            let [p50, p99, most] = [percentile(all, 50), percentile(all, 99), percentile(all, 100)];
            println!("{name}: {} emits, p50 {p50:.0} µs, p99 {p99:.0} µs, longest {most:.0} µs", all.len());
        }
        println!("ratio of all p99: {:.2}", percentile(&all_ours, 99) / percentile(&all_theirs, 99));
        println!("{deleted} events deleted in {:.0} s of slices with cleanup", cleaning.as_secs_f64());
    }
    let left = db
        .query_one_raw(Statement::from_string(
            db.get_database_backend(),
            "SELECT count(*) AS n FROM outbox_events WHERE aggregate_type = 'published'",
        ))
        .await?;
    let left: i64 = left.map_or(Ok(0), |row| row.try_get("", "n"))?;
    ensure!(left == 0, "{left} old events are left");
    database.drop().await
}

/// Emits for a while beside a relay that cleans, or does not; what each emit took in µs, and what was deleted.
async fn slice(
    db: &DatabaseConnection,
    arguments: &CleanupArguments,
    retention: Option<Retention>,
) -> Result<(Vec<f64>, u64)> {
    let mut relay = Relay::builder(db.clone(), Instantly);
    if let Some(retention) = retention {
        let pace = CleanupConfig::default().interval(Duration::from_millis(100)).pause_factor(arguments.rest);
        relay = relay.retention(retention).cleanup_config(pace);
    }
    let relay = relay.start().await?;
    let until = Instant::now() + Duration::from_secs(u64::from(arguments.seconds));
    let mut writers = JoinSet::new();
    for _ in 0..WRITERS {
        let db = db.clone();
        let mut ticks = tokio::time::interval(Duration::from_secs(1) * WRITERS / arguments.rate.max(1));
        // A stall delays all that was due meanwhile, and is counted for each.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
        writers.spawn(async move {
            let mut took = Vec::new();
            while Instant::now() < until {
                let due = ticks.tick().await;
                Order::place(Utc::now().timestamp_micros()).save(&db).await?;
                took.push(due.elapsed().as_secs_f64() * 1e6);
            }
            anyhow::Ok(took)
        });
    }
    let mut all = Vec::new();
    while let Some(took) = writers.join_next().await {
        all.extend(took??);
    }
    let status = relay.status();
    relay.stop().await?;
    let deleted = status.borrow().cleanup.deleted;
    Ok((all, deleted))
}
