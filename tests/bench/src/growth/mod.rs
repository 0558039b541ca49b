//! Measures how the relay scales by running the same workload at two sizes. PostgreSQL only.

pub(crate) mod drain;
mod long_transaction;
mod memory;
mod relays;

use anyhow::Result;
use clap::ValueEnum;
use tokio::try_join;

use crate::{
    database::{BenchDatabase, DatabaseKind},
    report::{Case, Goal, IS_SET, RunOptions, Side},
};

pub(crate) use self::memory::drain_once;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum GrowthCase {
    /// Compares the throughput and peak memory use for a long and a short backlog.
    Backlog,
    /// Compares a log that retains millions of published events with one that has none.
    Kept,
    /// Compares many held aggregates, each blocking 100 events, with no holds.
    Holds,
    /// Compares 1,024 lanes with 16.
    Lanes,
    /// Compares two relays with one.
    Relays,
    /// Measures the effect of a long transaction that prevents vacuum from removing dead rows.
    Pinned,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct GrowthArguments {
    /// Cases to run. Defaults to all.
    #[arg(long = "case", value_enum)]
    cases: Vec<GrowthCase>,
    /// Number of events in the long backlog.
    #[arg(long, default_value_t = 1_000_000, default_value_if("quick", IS_SET, "3000"))]
    large: u32,
    /// Number of events in the short backlog.
    #[arg(long, default_value_t = 10_000, default_value_if("quick", IS_SET, "1000"))]
    small: u32,
    /// Number of retained events in the `kept` case.
    #[arg(long, default_value_t = 5_000_000, default_value_if("quick", IS_SET, "3000"))]
    kept: u32,
    /// Number of held aggregates in the `holds` case.
    #[arg(long, default_value_t = 1_000, default_value_if("quick", IS_SET, "20"))]
    held: u32,
    /// Number of events to drain in all cases except `backlog`.
    #[arg(long, default_value_t = 100_000, default_value_if("quick", IS_SET, "1000"))]
    events: u32,
    /// Duration of the write load in the `pinned` case, in seconds.
    #[arg(long, default_value_t = 180, default_value_if("quick", IS_SET, "1"))]
    seconds: u32,
    /// Events saved per second in the `pinned` case.
    #[arg(long, default_value_t = 800, default_value_if("quick", IS_SET, "200"))]
    rate: u32,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

const EVENTS_PER_AGGREGATE: u32 = 5;

fn throughput_case(name: String, label: &str, baseline: &str, goal: f64) -> Case {
    Case::pair("growth", name, "events/s", label, baseline, Goal::AtLeast(goal))
}

pub(crate) async fn run(arguments: &GrowthArguments) -> Result<()> {
    let all = GrowthCase::value_variants();
    let cases = if arguments.cases.is_empty() { all } else { &arguments.cases };
    for case in cases {
        match case {
            GrowthCase::Backlog => backlog(arguments).await?,
            GrowthCase::Kept => kept(arguments).await?,
            GrowthCase::Holds => holds(arguments).await?,
            GrowthCase::Lanes => lanes(arguments).await?,
            GrowthCase::Relays => relays::run(arguments).await?,
            GrowthCase::Pinned => long_transaction::run(arguments).await?,
        }
    }
    Ok(())
}

async fn database_with_log(events: u32) -> Result<BenchDatabase> {
    let database = BenchDatabase::create(DatabaseKind::Postgres).await?;
    database.fill_log(events, events.div_ceil(EVENTS_PER_AGGREGATE)).await?;
    Ok(database)
}

async fn backlog(arguments: &GrowthArguments) -> Result<()> {
    let GrowthArguments { large, small, .. } = *arguments;
    let name = format!("draining {large} events vs. {small}");
    let case = throughput_case(name, "long backlog", "short backlog", 0.55);
    let (long, short) = try_join!(database_with_log(large), database_with_log(small))?;
    memory::compare(arguments, &long, &short).await?;
    compare_drains(arguments, [(long, large), (short, small)], case).await
}

async fn kept(arguments: &GrowthArguments) -> Result<()> {
    let (full, empty) = try_join!(database_with_log(arguments.events), database_with_log(arguments.events))?;
    full.fill_published(arguments.kept).await?;
    let name = format!("draining {} events with {} published events in the log", arguments.events, arguments.kept);
    let case = throughput_case(name, "full log", "empty log", 0.8);
    compare_drains(arguments, [(full, arguments.events), (empty, arguments.events)], case).await
}

async fn holds(arguments: &GrowthArguments) -> Result<()> {
    const BLOCKED_PER_HOLD: u32 = 100;
    let (held, free) = try_join!(database_with_log(arguments.events), database_with_log(arguments.events))?;
    let name =
        format!("draining {} events with {} holds of {BLOCKED_PER_HOLD} events", arguments.events, arguments.held);
    held.fill_holds(arguments.held, BLOCKED_PER_HOLD).await?;
    let case = throughput_case(name, "with holds", "without holds", 0.8);
    compare_drains(arguments, [(held, arguments.events), (free, arguments.events)], case).await
}

async fn lanes(arguments: &GrowthArguments) -> Result<()> {
    let (many, few) = try_join!(
        BenchDatabase::with_lanes(DatabaseKind::Postgres, 1_024),
        BenchDatabase::with_lanes(DatabaseKind::Postgres, 16)
    )?;
    for database in [&many, &few] {
        database.fill_log(arguments.events, arguments.events.div_ceil(EVENTS_PER_AGGREGATE)).await?;
    }
    let case = throughput_case(
        format!("draining {} events from 1,024 lanes", arguments.events),
        "1,024 lanes",
        "16 lanes",
        0.55,
    );
    compare_drains(arguments, [(many, arguments.events), (few, arguments.events)], case).await
}

/// Drains the two databases alternately, prints the result and drops them.
async fn compare_drains(arguments: &GrowthArguments, sides: [(BenchDatabase, u32); 2], mut case: Case) -> Result<()> {
    let [ours, baseline] = &sides;
    let run_once = async |side| {
        let (database, events) = if side == Side::Ours { ours } else { baseline };
        database.fill_queue().await?;
        drain::measure(&database.conn, *events).await
    };
    case.measure(&arguments.options, run_once).await?;
    case.print(&arguments.options);
    let [(ours, _), (baseline, _)] = sides;
    try_join!(ours.drop(), baseline.drop()).map(drop)
}
