//! Measures how the database transport scales with consumers, instances and the size of the log. PostgreSQL only.

pub(crate) mod instances;
pub(crate) mod setup;

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;
use futures_util::future::try_join_all;
use sea_orm::{ConnectionTrait as _, sqlx};

pub(crate) use self::instances::run_replica;
use self::setup::{Consumers, Others, count_applied, wait_for};
use crate::{
    cost::measure_cost,
    database::{BenchDatabase, connect_with},
    order::Order,
    report::{Case, Goal, IS_SET, Measurement, RunOptions, Side},
};

const SUITE: &str = "database-transport";
pub(crate) const WRITERS: usize = 8;
/// Enough for a consumer's default concurrency and its background work.
pub(crate) const CONNECTIONS: u32 = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum TransportCase {
    /// Compares the WAL per event of 50 consumers of 50 aggregates with that of one consumer.
    Consumers,
    /// Counts the transactions of 10 consumers for 90 events that only one of them handles.
    Transactions,
    /// Measures a save followed by `wait_for_consumer`, with one and three processes.
    Instances,
    /// Compares the end-to-end throughput with a large and an empty log.
    Log,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DatabaseTransportArguments {
    /// Cases to run. Defaults to all.
    #[arg(long = "case", value_enum)]
    cases: Vec<TransportCase>,
    /// Number of events per measurement of WAL or throughput.
    #[arg(long, default_value_t = 3_000, default_value_if("quick", IS_SET, "100"))]
    events: u32,
    /// Number of saves per measurement of latency.
    #[arg(long, default_value_t = 30, default_value_if("quick", IS_SET, "3"))]
    requests: u32,
    /// Number of events in the large log.
    #[arg(long, default_value_t = 1_000_000, default_value_if("quick", IS_SET, "3000"))]
    large: u32,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

pub(crate) async fn run(arguments: &DatabaseTransportArguments) -> Result<()> {
    let cases = if arguments.cases.is_empty() { TransportCase::value_variants() } else { &arguments.cases };
    for case in cases {
        match case {
            TransportCase::Consumers => compare_consumers(arguments).await?,
            TransportCase::Transactions => count_transactions(&arguments.options).await?,
            TransportCase::Instances => instances::run(arguments).await?,
            TransportCase::Log => compare_logs(arguments).await?,
        }
    }
    Ok(())
}

async fn compare_consumers(arguments: &DatabaseTransportArguments) -> Result<()> {
    let name = "WAL per event, 50 consumers of 50 aggregates".to_owned();
    let mut case = Case::new(SUITE, name, "bytes", 50_u32, "50 consumers").against(1, "1 consumer", Goal::AtMost(1.5));
    let run_once = async |count: u32| {
        let consumers = Consumers { count, others: Others::Aggregates };
        let database = consumers.database().await?;
        let measurement = save_and_apply(&database, consumers, arguments.events, WRITERS).await?;
        database.drop().await?;
        anyhow::Ok(Measurement { value: measurement.cost.context("no cost was measured")?.wal_bytes, ..measurement })
    };
    case.measure(&arguments.options, run_once).await?;
    case.print(&arguments.options);
    Ok(())
}

async fn count_transactions(options: &RunOptions) -> Result<()> {
    // Every event has its own aggregate ID, so no transaction overwrites the position that another has written.
    const COUNT: &str =
        "SELECT CAST(count(DISTINCT CAST(xmin AS text)) AS double precision) FROM outbox_consumer_positions";
    for (others, label) in [(Others::Aggregates, "other aggregates"), (Others::Types, "other types of one aggregate")] {
        let consumers = Consumers { count: 10, others };
        let name = format!("90 events and 10 consumers, 9 of them for {label}");
        let mut case = Case::pair(SUITE, name, "inbox transactions", "10 consumers", "limit", Goal::AtMost(1.0));
        for _ in 0..options.round_count {
            let database = consumers.database().await?;
            let measurement = save_and_apply(&database, consumers, 90, 1).await?;
            let value: f64 = sqlx::query_scalar(COUNT).fetch_one(database.conn.get_postgres_connection_pool()).await?;
            database.drop().await?;
            case.record(Side::Ours, Measurement { value, ..measurement });
            case.record(Side::Baseline, 200.0_f64);
        }
        case.print(options);
    }
    Ok(())
}

async fn compare_logs(arguments: &DatabaseTransportArguments) -> Result<()> {
    let name = format!("end to end with {} events in the log", arguments.large);
    let mut case = Case::pair(SUITE, name, "events/s", "large log", "empty log", Goal::AtLeast(0.8));
    let large = Consumers::ONE.database().await?;
    let empty = Consumers::ONE.database().await?;
    large.fill_published(arguments.large).await?;
    large.conn.execute_unprepared("VACUUM ANALYZE outbox_events").await?;
    large.checkpoint(arguments.large.into()).await?;
    let run_once = async |side: Side| {
        let database = if side == Side::Ours { &large } else { &empty };
        save_and_apply(database, Consumers::ONE, arguments.events, WRITERS).await
    };
    case.measure(&arguments.options, run_once).await?;
    case.print(&arguments.options);
    large.drop().await?;
    empty.drop().await
}

/// Saves new orders next to a service. Returns events per second, until every consumer has applied or ignored them.
async fn save_and_apply(
    database: &BenchDatabase,
    consumers: Consumers,
    events: u32,
    writers: usize,
) -> Result<Measurement> {
    let before = count_applied(database).await?;
    // The handlers must not take the writers' connections.
    let db = connect_with(&database.url, CONNECTIONS).await?;
    let service = consumers.start(&db, false).await?;
    let measurement = measure_cost(&database.conn, async move || {
        let started = Instant::now();
        let saves = (0..writers).map(|writer| async move {
            for _ in (0..events).skip(writer).step_by(writers) {
                Order::place(1).save(&database.conn).await?;
            }
            anyhow::Ok(())
        });
        try_join_all(saves).await?;
        for name in consumers.names() {
            wait_for(&service, &name, |status| status.applied + status.unhandled >= u64::from(events)).await?;
        }
        let rate = f64::from(events) / started.elapsed().as_secs_f64();
        // Stopping stores the last cursors, and closing flushes the server's statistics.
        service.stop().await?;
        db.close().await?;
        Ok((rate, u64::from(events)))
    });
    let measurement = measurement.await?;
    let applied = count_applied(database).await? - before;
    ensure!(applied == events, "{applied} of {events} events were applied");
    Ok(measurement)
}
