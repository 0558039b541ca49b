//! Measures the cost of validating payloads, a relay's CPU use while idle, and the delay caused by events that it
//! cannot publish yet.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use outbox_runtime::{
    Envelope, Relay,
    transport::{Destination, PublishError, Publisher},
};
use sea_orm::{ConnectionTrait as _, DbBackend, Schema};
use tokio::{sync::watch, time::sleep};

use crate::{
    database::{BenchDatabase, DatabaseKind},
    order::{self, Order},
    report::{Case, Goal, IS_SET, RunOptions, Side},
};

/// Number of publishable events queued behind the blocked ones.
const READY: u32 = 1_000;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct OverheadArguments {
    /// Duration of each idle measurement, in seconds.
    #[arg(long, default_value_t = 15, default_value_if("quick", IS_SET, "1"))]
    seconds: u64,
    /// Number of blocked events, which belong to one slow aggregate.
    #[arg(long, default_value_t = 40_000, default_value_if("quick", IS_SET, "2000"))]
    blocked: u32,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

/// Takes 100 ms per event of the aggregate `slow`, and counts all other events.
#[derive(Clone, Default)]
struct CountingPublisher(watch::Sender<u32>);

impl Publisher for CountingPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        if event.context.aggregate_id == "slow" {
            sleep(Duration::from_millis(100)).await;
        } else {
            self.0.send_modify(|count| *count += 1);
        }
        Ok(())
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}

pub(crate) async fn run(arguments: &OverheadArguments) -> Result<()> {
    let OverheadArguments { seconds, blocked, options } = arguments;
    validation(options).await?;
    let mut case = Case::pair("overhead", "idle".into(), "CPU µs", "relay", "one core", Goal::AtMost(0.01));
    let db = BenchDatabase::create(DatabaseKind::Postgres).await?;
    let relay = Relay::builder(db.conn.clone(), CountingPublisher::default()).start().await?;
    relay.status().wait_for(|status| status.caught_up).await?;
    for _ in 0..options.round_count {
        let started = Instant::now();
        let used = cpu_micros()?;
        sleep(Duration::from_secs(*seconds)).await;
        case.record(Side::Ours, cpu_micros()? - used);
        case.record(Side::Baseline, started.elapsed().as_secs_f64() * 1e6);
    }
    case.print(options);
    relay.stop().await?;
    db.drop().await?;

    let name = format!("{READY} events behind {blocked} others in one lane");
    let mut case = Case::pair("overhead", name, "ms", "others blocked", "others publishable", Goal::ReportOnly);
    case.measure(options, async |side| drain_millis(*blocked, side == Side::Ours).await).await?;
    case.print(options);
    Ok(())
}

/// Compares all of `emit`, which serializes a payload and reads it back, with a save.
async fn validation(options: &RunOptions) -> Result<()> {
    let count: u32 = if options.quick { 50 } else { 2_000 };
    let name = "emit, including payload validation".into();
    let mut case = Case::pair("overhead", name, "µs", "emit", "save", Goal::AtMost(0.03));
    let db = BenchDatabase::create(DatabaseKind::Postgres).await?;
    db.conn.execute(&Schema::new(DbBackend::Postgres).create_table_from_entity(order::Entity)).await?;
    for _ in 0..options.round_count {
        let started = Instant::now();
        let orders: Vec<_> = (0..count).map(|cents| Order::place(cents.into())).collect();
        case.record(Side::Ours, started.elapsed().as_secs_f64() * 1e6 / f64::from(count));
        let started = Instant::now();
        for mut order in orders {
            order.save(&db.conn).await?;
        }
        case.record(Side::Baseline, started.elapsed().as_secs_f64() * 1e6 / f64::from(count));
    }
    case.print(options);
    db.drop().await
}

/// Returns the CPU time of this process's live threads. `/proc/self/stat` is too coarse for an idle process.
fn cpu_micros() -> Result<f64> {
    fs::read_dir("/proc/self/task")?.try_fold(0.0, |sum, thread| {
        let statistics = fs::read_to_string(thread?.path().join("schedstat"))?;
        Ok(sum + statistics.split(' ').next().context("schedstat is empty")?.parse::<f64>()? / 1e3)
    })
}

/// Returns the time until the relay has published the [`READY`] events that are queued behind `ahead` others.
async fn drain_millis(ahead: u32, are_blocked: bool) -> Result<f64> {
    let db = BenchDatabase::with_lanes(DatabaseKind::Postgres, 1).await?;
    let total = ahead + READY;
    let blocked = if are_blocked { ahead } else { 0 };
    db.fill_log(total, total).await?;
    let queue = format!(
        "INSERT INTO outbox_pending (lane, event_id) \
         SELECT 0, event_id FROM outbox_events, CAST(aggregate_id AS bigint) n ORDER BY n; \
         UPDATE outbox_events SET aggregate_id = 'slow', sequence_id = 'slow', \
           aggregate_sequence = aggregate_id::bigint + 1 \
         WHERE aggregate_id::bigint < {blocked}; \
         ANALYZE outbox_events, outbox_pending"
    );
    db.conn.execute_unprepared(&queue).await?;
    let publisher = CountingPublisher::default();
    let started = Instant::now();
    let relay = Relay::builder(db.conn.clone(), publisher.clone()).start().await?;
    publisher.0.subscribe().wait_for(|count| *count >= total - blocked).await?;
    let elapsed = started.elapsed();
    relay.stop().await?;
    db.drop().await?;
    Ok(elapsed.as_secs_f64() * 1e3)
}
