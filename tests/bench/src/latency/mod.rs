//! Measures the latency from a commit until the publisher is called.

mod baseline;
mod child;

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use anyhow::Result;
use clap::ValueEnum;
use outbox_runtime::{
    Envelope, Relay,
    transport::{Destination, PublishError, Publisher},
};
use rand::Rng as _;
use sea_orm::DatabaseConnection;
use tokio::task::JoinSet;
use uuid::Uuid;

pub(crate) use self::child::relay;
use crate::{
    database::{BenchDatabase, DatabaseKind},
    order::Order,
    report::{Case, Goal, IS_SET, RunOptions, percentile, selected_or_all},
    rivals::{self, Rival, RivalOptions},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Load {
    /// Infrequent events, with the producer and the relay in one process.
    Idle,
    /// Half of the maximum save rate.
    Half,
    /// Like `idle`, with the relay in a separate process. PostgreSQL only.
    Programs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct LatencyArguments {
    /// Cases to run. Defaults to all.
    #[arg(long = "case", value_enum)]
    cases: Vec<Load>,
    #[arg(long, value_enum, default_value = "postgres")]
    pub(crate) database: DatabaseKind,
    /// Number of events per measurement. The `half` case uses ten times as many.
    #[arg(long, default_value_t = 200, default_value_if("quick", IS_SET, "10"))]
    events: u32,
    #[command(flatten)]
    rivals: RivalOptions,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Variant {
    Ours,
    Notify,
    Read,
    Crate(Rival),
}

pub(crate) async fn run(arguments: &LatencyArguments) -> Result<()> {
    for load in selected_or_all(&arguments.cases) {
        if *load != Load::Programs || arguments.database == DatabaseKind::Postgres {
            measure(arguments, *load).await?;
        }
    }
    Ok(())
}

async fn measure(arguments: &LatencyArguments, load: Load) -> Result<()> {
    let database = BenchDatabase::with_orders(arguments.database).await?;
    let db = &database.conn;
    // Mean interval between events in the idle cases.
    let idle = Duration::from_millis(25);
    let (writers, interval, events, description) = match load {
        Load::Idle => (1, idle, arguments.events, "idle".to_owned()),
        Load::Programs => (1, idle, arguments.events, "idle, relay in a separate process".to_owned()),
        Load::Half => {
            let peak = max_rate(db, if arguments.options.quick { 200 } else { 2_000 }).await?;
            let interval = Duration::from_secs_f64(2.0 * f64::from(WRITERS) / peak);
            (WRITERS, interval, arguments.events * 10, format!("at {:.0} events/s, half of the maximum", peak / 2.0))
        }
    };
    let case = |description: String, label: &str, notify_label: &str| {
        let mut case =
            Case::new("latency", format!("{description}, {:?}", arguments.database), "µs", Variant::Ours, label);
        if arguments.database == DatabaseKind::Postgres {
            case = case.against(Variant::Notify, notify_label, Goal::ReportOnly);
        }
        case.against(Variant::Read, "single queue read, median", Goal::ReportOnly)
    };
    let mut median = case(format!("median, {description}"), "commit to publisher, median", "LISTEN/NOTIFY, median");
    let mut tail = case(format!("p99, {description}"), "commit to publisher, p99", "LISTEN/NOTIFY, median");
    if load == Load::Idle && arguments.database == DatabaseKind::Postgres {
        median = arguments.rivals.add_baselines(median, Variant::Crate);
    }
    for round in 0..arguments.options.round_count {
        for variant in median.run_order(round) {
            let pacer = || Pacer::new(idle, arguments.events);
            let latencies = match variant {
                Variant::Ours if load == Load::Programs => child::commit_to_publish(db, &database.url, pacer()).await?,
                Variant::Ours => commit_to_publish(db, writers, Pacer::new(interval, events / writers)).await?,
                // Measure the baseline under the same load.
                Variant::Notify if load == Load::Half => {
                    let background = commit_to_publish(db, writers, Pacer::new(interval, events / writers));
                    let (latencies, background) =
                        tokio::join!(baseline::notify(db, Pacer::new(idle, arguments.events)), background);
                    background?;
                    latencies?
                }
                Variant::Notify => baseline::notify(db, pacer()).await?,
                Variant::Read => baseline::read(db, pacer()).await?,
                Variant::Crate(rival) => vec![rivals::latency(rival, arguments.events).await?],
            };
            median.record(variant, percentile(&latencies, 50));
            tail.record(variant, percentile(&latencies, if variant == Variant::Ours { 99 } else { 50 }));
        }
    }
    median.print(&arguments.options);
    tail.print(&arguments.options);
    database.drop().await
}

const WRITERS: u32 = 8;

/// Schedules a fixed number of events at jittered intervals.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pacer {
    interval: Duration,
    remaining: u32,
    due: Instant,
}

impl Pacer {
    pub(crate) fn new(interval: Duration, events: u32) -> Self {
        Self { interval, remaining: events, due: Instant::now() }
    }

    /// Restarts the schedule from now, so that setup time does not cause a burst.
    fn reset(&mut self) {
        self.due = Instant::now();
    }

    /// Waits until the next event is due. Returns `false` if none remain.
    async fn next(&mut self) -> bool {
        if self.remaining == 0 {
            return false;
        }
        self.remaining -= 1;
        // Jitter prevents commits from synchronizing with the poll interval.
        self.due += self.interval.mul_f64(rand::rng().random_range(0.5..1.5));
        tokio::time::sleep_until(self.due.into()).await;
        true
    }
}

/// Records when each event was first published.
#[derive(Clone, Debug, Default)]
struct TimestampPublisher(Arc<Mutex<HashMap<Uuid, Instant>>>);

impl Publisher for TimestampPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        let now = Instant::now();
        self.0.lock().unwrap_or_else(PoisonError::into_inner).entry(event.context.event_id).or_insert(now);
        Ok(())
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}

/// Returns each event's latency from commit to publish, in µs.
async fn commit_to_publish(db: &DatabaseConnection, writers: u32, pacer: Pacer) -> Result<Vec<f64>> {
    let publisher = TimestampPublisher::default();
    let relay = Relay::builder(db.clone(), publisher.clone()).start().await?;
    relay.status().wait_for(|status| status.caught_up).await?;
    let committed = write(db, writers, pacer).await?;
    relay.status().wait_for(|status| status.published >= committed.len() as u64).await?;
    relay.stop().await?;
    let published_at = publisher.0.lock().unwrap_or_else(PoisonError::into_inner);
    let latency =
        |(event_id, at): &(Uuid, Instant)| Some(micros(published_at.get(event_id)?.saturating_duration_since(*at)));
    Ok(committed.iter().filter_map(latency).collect())
}

/// Saves orders and returns each event's ID with the time at which its commit returned.
pub(crate) async fn write(db: &DatabaseConnection, writers: u32, pacer: Pacer) -> Result<Vec<(Uuid, Instant)>> {
    let mut tasks = JoinSet::new();
    for _ in 0..writers {
        let db = db.clone();
        let mut pacer = pacer;
        tasks.spawn(async move {
            let mut committed = Vec::new();
            pacer.reset();
            while pacer.next().await {
                let saved = Order::place(1).save(&db).await?;
                let at = Instant::now();
                committed.extend(saved.events.iter().map(|event| (event.event_id, at)));
            }
            anyhow::Ok(committed)
        });
    }
    let mut all = Vec::new();
    while let Some(committed) = tasks.join_next().await {
        all.extend(committed??);
    }
    Ok(all)
}

/// Returns the unthrottled save rate while a relay is running, in events per second.
async fn max_rate(db: &DatabaseConnection, events: u32) -> Result<f64> {
    let relay = Relay::builder(db.clone(), TimestampPublisher::default()).start().await?;
    let started = Instant::now();
    let committed = write(db, WRITERS, Pacer::new(Duration::ZERO, events / WRITERS)).await?;
    let elapsed = started.elapsed();
    relay.status().wait_for(|status| status.published >= committed.len() as u64).await?;
    relay.stop().await?;
    #[allow(clippy::cast_precision_loss, reason = "only a few thousand events")]
    Ok(committed.len() as f64 / elapsed.as_secs_f64())
}

fn micros(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}
