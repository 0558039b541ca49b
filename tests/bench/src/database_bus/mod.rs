//! Compares `DatabaseBus` with `LocalBus`, and measures how it scales. PostgreSQL only.

mod backlog;
pub(crate) mod setup;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use clap::ValueEnum;
use futures_util::future::try_join_all;
use sea_orm::sqlx;
use tokio::time::sleep;

pub(crate) use self::backlog::drain_sample;
use self::setup::{CONNECTIONS, CONSUMER, Consumers, applied_rate, count_applied, wait_for};
use crate::{
    database::{BenchDatabase, connect_with},
    order::Order,
    report::{Case, Goal, IS_SET, RunOptions, Side, median},
};

const SUITE: &str = "database-bus";
const EVENTS_PER_AGGREGATE: u32 = 5;
const WRITERS: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum BusCase {
    /// Compares the rate at which pending events are relayed and applied.
    Throughput,
    /// Compares the time from a save to the consumer's commit in an idle process.
    Latency,
    /// Compares the throughput and peak memory use for a long and a short queue.
    Backlog,
    /// Measures the save rate with different numbers of subscriptions.
    Saves,
    /// Compares the queries of ten idle consumers with those of one.
    Idle,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DatabaseBusArguments {
    /// Cases to run. Defaults to all.
    #[arg(long = "case", value_enum)]
    cases: Vec<BusCase>,
    /// Number of events per measurement of throughput. The latency is measured with a hundredth of them.
    #[arg(long, default_value_t = 6_000, default_value_if("quick", IS_SET, "300"))]
    events: u32,
    /// Number of events in the long queue.
    #[arg(long, default_value_t = 1_000_000, default_value_if("quick", IS_SET, "3000"))]
    large: u32,
    /// Number of events in the short queue, and in each sample of the long one.
    #[arg(long, default_value_t = 10_000, default_value_if("quick", IS_SET, "300"))]
    small: u32,
    /// Duration of each measurement of the save rate, in milliseconds.
    #[arg(long, default_value_t = 700, default_value_if("quick", IS_SET, "50"))]
    millis: u64,
    /// Duration of the idle measurement, in seconds. It follows a warm-up of the same length.
    #[arg(long, default_value_t = 10, default_value_if("quick", IS_SET, "2"))]
    idle: u64,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

pub(crate) async fn run(arguments: &DatabaseBusArguments) -> Result<()> {
    let all = BusCase::value_variants();
    let cases = if arguments.cases.is_empty() { all } else { &arguments.cases };
    for case in cases {
        match case {
            BusCase::Throughput => Box::pin(throughput(arguments)).await?,
            BusCase::Latency => Box::pin(latency(arguments)).await?,
            BusCase::Backlog => Box::pin(backlog::run(arguments)).await?,
            BusCase::Saves => Box::pin(saves(arguments)).await?,
            BusCase::Idle => Box::pin(idle(arguments)).await?,
        }
    }
    Ok(())
}

fn against_local_bus(name: String, unit: &'static str) -> Case {
    Case::pair(SUITE, name, unit, "DatabaseBus", "LocalBus", Goal::ReportOnly)
}

async fn throughput(arguments: &DatabaseBusArguments) -> Result<()> {
    for consumers in [false, true].map(Consumers::one) {
        let name = format!("end to end, {}", consumers.settings());
        let mut case = against_local_bus(name, "events/s");
        let run_once = async |side| Box::pin(measure_throughput(consumers, side, arguments.events)).await;
        case.measure(&arguments.options, run_once).await?;
        case.print(&arguments.options);
    }
    Ok(())
}

/// Starts a service on pending events. Returns events per second, from the first one applied to the last.
async fn measure_throughput(consumers: Consumers, side: Side, events: u32) -> Result<f64> {
    let database = consumers.database(side).await?;
    database.fill_log(events, events.div_ceil(EVENTS_PER_AGGREGATE)).await?;
    database.fill_queue().await?;
    let db = connect_with(&database.url, CONNECTIONS).await?;
    let service = consumers.start(&db, side).await?;
    wait_for(&service, CONSUMER, |status| status.applied >= u64::from(events)).await?;
    service.stop().await?;
    db.close().await?;
    let applied = count_applied(&database).await?;
    ensure!(applied == events, "{applied} of {events} events were applied, {side:?}");
    let rate = applied_rate(&database, 0, events).await?;
    database.drop().await?;
    Ok(rate)
}

async fn latency(arguments: &DatabaseBusArguments) -> Result<()> {
    for consumers in [false, true].map(Consumers::one) {
        let name = format!("median idle latency, {}", consumers.settings());
        let mut case = against_local_bus(name, "µs");
        let run_once = async |side| Box::pin(measure_latency(consumers, side, arguments.events.div_ceil(100))).await;
        case.measure(&arguments.options, run_once).await?;
        case.print(&arguments.options);
    }
    Ok(())
}

/// Returns the median time from the end of a save until the consumer has committed its event, in microseconds.
async fn measure_latency(consumers: Consumers, side: Side, events: u32) -> Result<f64> {
    let (database, mut times) = (consumers.database(side).await?, Vec::new());
    let service = consumers.start(&database.conn, side).await?;
    for saved in 1..=events {
        // Let the previous event's completion and acknowledgement finish.
        sleep(Duration::from_millis(20)).await;
        Order::place(1).save(&database.conn).await?;
        let started = Instant::now();
        wait_for(&service, CONSUMER, |status| status.applied >= u64::from(saved)).await?;
        times.push(started.elapsed().as_secs_f64() * 1e6);
    }
    service.stop().await?;
    let applied = count_applied(&database).await?;
    ensure!(applied == events, "{applied} of {events} events were applied, {side:?}");
    database.drop().await?;
    Ok(median(&times))
}

async fn saves(arguments: &DatabaseBusArguments) -> Result<()> {
    // Allows for the variation between rounds.
    let goal = Goal::AtLeast(0.95);
    let duration = Duration::from_millis(arguments.millis);
    let name = "saves with 10 subscriptions, service stopped".to_owned();
    let mut case = Case::new(SUITE, name, "saves/s", 10, "10 subscriptions");
    case = case.against(1, "1 subscription", goal).against(0, "no subscription", goal);
    let run_once = async |count| {
        let database = Consumers { count, batching: false }.database(Side::Ours).await?;
        let rate = Box::pin(measure_saves(&database, duration)).await?;
        database.drop().await?;
        Ok(rate)
    };
    case.measure(&arguments.options, run_once).await?;
    case.print(&arguments.options);

    for (count, label) in [(1, "1 running consumer"), (10, "10 running consumers")] {
        let consumers = Consumers { count, batching: false };
        let mut case = against_local_bus(format!("saves with {label}"), "saves/s");
        let run_once = async |side| {
            let database = consumers.database(side).await?;
            // The handlers must not take the writers' connections.
            let db = connect_with(&database.url, CONNECTIONS).await?;
            let service = consumers.start(&db, side).await?;
            let rate = Box::pin(measure_saves(&database, duration)).await?;
            service.stop().await?;
            db.close().await?;
            database.drop().await?;
            Ok(rate)
        };
        case.measure(&arguments.options, run_once).await?;
        case.print(&arguments.options);
    }
    Ok(())
}

/// Returns saves per second, after a warm-up that opens the connections and prepares their statements.
async fn measure_saves(database: &BenchDatabase, duration: Duration) -> Result<f64> {
    let warm_up = save_for(database, duration / 4).await?;
    let started = Instant::now();
    let saved = save_for(database, duration).await?;
    let rate = f64::from(saved) / started.elapsed().as_secs_f64();
    let pool = database.conn.get_postgres_connection_pool();
    let logged: i64 = sqlx::query_scalar("SELECT count(*) FROM outbox_events").fetch_one(pool).await?;
    ensure!(logged == i64::from(warm_up + saved), "the log has {logged} of {} events", warm_up + saved);
    Ok(rate)
}

/// Saves new orders concurrently, and returns their number.
async fn save_for(database: &BenchDatabase, duration: Duration) -> Result<u32> {
    let deadline = Instant::now() + duration;
    let writers = (0..WRITERS).map(async |_| {
        let mut saved = 0_u32;
        while Instant::now() < deadline {
            Order::place(1).save(&database.conn).await?;
            saved += 1;
        }
        anyhow::Ok(saved)
    });
    Ok(try_join_all(writers).await?.into_iter().sum())
}

/// Runs a single round, because the intervals between queries are fixed.
async fn idle(arguments: &DatabaseBusArguments) -> Result<()> {
    let duration = Duration::from_secs(arguments.idle);
    // Both are idle, so they can run at the same time.
    let (ten, one) = tokio::try_join!(Box::pin(measure_idle(10, duration)), Box::pin(measure_idle(1, duration)))?;
    for ((subject, ten), one) in ["all queries", "queries without the inbox's"].into_iter().zip(ten).zip(one) {
        let name = format!("10 idle consumers, {subject}");
        let mut case = Case::pair(SUITE, name, "per minute", "10 consumers", "1 consumer", Goal::AtMost(2.0));
        case.record(Side::Ours, ten);
        case.record(Side::Baseline, one);
        case.print(&arguments.options);
    }
    Ok(())
}

/// Returns the queries per minute of an idle service, with and without those on the consumers' own tables.
async fn measure_idle(count: u32, duration: Duration) -> Result<[f64; 2]> {
    let consumers = Consumers { count, batching: false };
    let database = consumers.database(Side::Ours).await?;
    // A pool of this size is used directly, so the callback sees every statement.
    let mut db = connect_with(&database.url, 3).await?;
    let counters = Arc::new([AtomicU32::new(0), AtomicU32::new(0)]);
    let shared = Arc::clone(&counters);
    db.set_metric_callback(move |info| {
        let [all, without_inbox] = &*shared;
        all.fetch_add(1, Ordering::Relaxed);
        without_inbox.fetch_add((!info.statement.sql.contains("FROM public.consumer_")).into(), Ordering::Relaxed);
    });
    let service = consumers.start(&db, Side::Ours).await?;
    sleep(duration).await;
    for counter in counters.iter() {
        counter.store(0, Ordering::Relaxed);
    }
    sleep(duration).await;
    let per_minute = |counter: &AtomicU32| f64::from(counter.load(Ordering::Relaxed)) * 60.0 / duration.as_secs_f64();
    let [all, without_inbox] = &*counters;
    let rates = [per_minute(all), per_minute(without_inbox)];
    service.stop().await?;
    db.close().await?;
    database.drop().await?;
    Ok(rates)
}
