//! Measures the relay while a long transaction prevents vacuum from removing dead rows.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use chrono::Utc;
use outbox_runtime::{
    Envelope, Relay,
    transport::{Destination, PublishError, Publisher},
};
use sea_orm::{ConnectionTrait, IsolationLevel, TransactionTrait as _};
use tokio::{task::JoinSet, time::MissedTickBehavior};

use super::{GrowthArguments, drain, drain::TimestampPublisher, throughput_case};
use crate::{
    database::{BenchDatabase, DatabaseKind},
    report::{Case, Goal, Side, median, percentile},
};

struct RunStats {
    rate: f64,
    p50: f64,
    p99: f64,
    dead: i64,
}

pub(super) async fn run(arguments: &GrowthArguments) -> Result<()> {
    let GrowthArguments { events, seconds, rate, .. } = arguments;
    let baseline = measure(arguments, false).await?;
    let pinned = measure(arguments, true).await?;
    let name = format!("draining {events} events after {seconds} s at {rate} events/s with an open transaction");
    let mut case = throughput_case(name, "open transaction", "no open transaction", 0.8);
    case.record(Side::Ours, pinned.rate);
    case.record(Side::Baseline, baseline.rate);
    case.print(&arguments.options);
    let name =
        format!("emit to publish, p99 of the last sixth of {seconds} s at {rate} events/s with an open transaction");
    let mut tail = Case::pair("growth", name, "ms", "open transaction", "no open transaction", Goal::ReportOnly);
    tail.record(Side::Ours, pinned.p99);
    tail.record(Side::Baseline, baseline.p99);
    tail.print(&arguments.options);
    if !arguments.options.json {
        for (name, stats) in [("open transaction", pinned), ("no open transaction", baseline)] {
            let RunStats { p50, p99, dead, .. } = stats;
            println!(
                "{name}: emit to publish p50 {p50:.1} ms, p99 {p99:.1} ms at the end; dead rows in the queue {dead}"
            );
        }
    }
    Ok(())
}

async fn measure(arguments: &GrowthArguments, pin: bool) -> Result<RunStats> {
    let database = BenchDatabase::create(DatabaseKind::Postgres).await?;
    let open = if pin {
        let tx = database.conn.begin_with_config(Some(IsolationLevel::RepeatableRead), None).await?;
        tx.execute_unprepared("SELECT 1").await?;
        Some(tx)
    } else {
        None
    };
    let emitted = arguments.rate * arguments.seconds;

    let publisher = LatencyPublisher::default();
    let relay = Relay::builder(database.conn.clone(), publisher.clone())
        .poll_interval(Duration::from_millis(5), Duration::from_millis(20))
        .start()
        .await?;
    emit(&database, arguments).await?;
    drain::wait_for_published(&mut [relay.status()], u64::from(emitted)).await?;
    relay.stop().await?;
    let (p50, p99) = publisher.recent_percentiles(emitted as usize / 6);
    let dead = database.dead_rows().await?;

    database.add_backlog(arguments.events).await?;
    // Include startup in the measurement, because the first read has to scan past the dead rows.
    let started = Instant::now();
    let relay = Relay::builder(database.conn.clone(), TimestampPublisher::default()).start().await?;
    drain::wait_for_published(&mut [relay.status()], u64::from(arguments.events)).await?;
    let rate = f64::from(arguments.events) / started.elapsed().as_secs_f64();
    relay.stop().await?;
    if let Some(tx) = open {
        tx.rollback().await?;
    }
    database.drop().await?;
    Ok(RunStats { rate, p50, p99, dead })
}

/// Commits single events at a steady rate.
async fn emit(database: &BenchDatabase, arguments: &GrowthArguments) -> Result<()> {
    const PER_TICK: u32 = 8;
    let mut ticks = tokio::time::interval(Duration::from_secs(1) * PER_TICK / arguments.rate);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
    let mut commits = JoinSet::new();
    for _ in 0..arguments.rate * arguments.seconds / PER_TICK {
        ticks.tick().await;
        for _ in 0..PER_TICK {
            let db = database.conn.clone();
            commits.spawn(async move { db.execute_unprepared(BenchDatabase::EMIT).await });
        }
        while let Some(done) = commits.try_join_next() {
            done??;
        }
    }
    while let Some(done) = commits.join_next().await {
        done??;
    }
    Ok(())
}

/// Records each event's latency from emit to publish, in milliseconds.
#[derive(Clone, Debug, Default)]
struct LatencyPublisher {
    latencies: Arc<Mutex<Vec<f64>>>,
}

impl LatencyPublisher {
    /// Returns the median and 99th percentile latency of the last `events` events.
    fn recent_percentiles(&self, events: usize) -> (f64, f64) {
        let latencies = self.latencies.lock().map(|latencies| latencies.clone()).unwrap_or_default();
        let recent: Vec<f64> = latencies.iter().rev().take(events).copied().collect();
        (median(&recent), percentile(&recent, 99))
    }
}

impl Publisher for LatencyPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        let latency = Utc::now() - event.context.occurred_at;
        let micros = latency.num_microseconds().context("latency overflow").map_err(PublishError::unavailable)?;
        #[allow(clippy::cast_precision_loss, reason = "latencies are far below 2^52 µs")]
        self.latencies.lock().map_err(|_| PublishError::unavailable("poisoned"))?.push(micros as f64 / 1_000.0);
        Ok(())
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}
