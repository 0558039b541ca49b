//! Compares the relay's throughput on a backlog with handwritten loops and other crates.

mod broker;
mod handwritten;

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::ValueEnum;
use outbox_runtime::Relay;

use self::{broker::FakeBroker, handwritten::Tables};
use crate::{
    cost::measure_cost,
    database::{BenchDatabase, DatabaseKind},
    growth::drain_shared,
    report::{Case, Goal, IS_SET, Measurement, RunOptions},
    rivals::{self, Rival},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum RelayCase {
    /// One relay and a broker that acknowledges immediately.
    Full,
    /// Like `full`, with only ten aggregates.
    Hot,
    /// Like `full`, with 1 ms broker latency to acknowledge.
    Slow,
    /// Two relays, compared with two loops that each read half of the lanes.
    Two,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RelayArguments {
    /// Cases to run. Defaults to all.
    #[arg(long = "case", value_enum)]
    cases: Vec<RelayCase>,
    #[arg(long, value_enum, default_value = "postgres")]
    pub(crate) database: DatabaseKind,
    /// Number of pending events at the start of each measurement.
    #[arg(long, default_value_t = 200_000, default_value_if("quick", IS_SET, "4000"))]
    events: u32,
    /// Number of aggregates that the events are spread over.
    #[arg(long, default_value_t = 20_000, default_value_if("quick", IS_SET, "400"))]
    aggregates: u32,
    /// Number of events per read, for both the relay and the handwritten loops.
    #[arg(long, default_value_t = 1_000)]
    batch: u32,
    /// Also builds and measures other outbox crates.
    #[arg(long)]
    rivals: bool,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Variant {
    Relay,
    Handwritten(Tables),
    Crate(Rival),
}

pub(crate) async fn run(arguments: &RelayArguments) -> Result<()> {
    let cases = if arguments.cases.is_empty() { RelayCase::value_variants() } else { &arguments.cases };
    for case in cases {
        // SQLite allows only one writer at a time.
        if *case != RelayCase::Two || arguments.database == DatabaseKind::Postgres {
            measure(arguments, *case).await?;
        }
    }
    Ok(())
}

async fn measure(arguments: &RelayArguments, scenario: RelayCase) -> Result<()> {
    let RelayArguments { events, batch, .. } = *arguments;
    let aggregates = if scenario == RelayCase::Hot { 10 } else { arguments.aggregates };
    let ack_delay = if scenario == RelayCase::Slow { Duration::from_millis(1) } else { Duration::ZERO };
    let is_postgres = arguments.database == DatabaseKind::Postgres;
    let description = match scenario {
        RelayCase::Full => "one relay",
        RelayCase::Hot => "one relay, hot aggregates",
        RelayCase::Slow => "one relay, 1 ms broker latency",
        RelayCase::Two => "two relays",
    };
    let name = format!(
        "{description}: {events} events over {aggregates} aggregates, batches of {batch}, {:?}",
        arguments.database
    );
    let mut case = Case::new("relay", name, "events/s", Variant::Relay, "ours").against(
        Variant::Handwritten(Tables::Ours),
        "handwritten, same tables",
        Goal::AtLeast(0.9),
    );
    if is_postgres && scenario != RelayCase::Two {
        case = case.against(Variant::Handwritten(Tables::PublishedAt), "handwritten, published_at", Goal::AtLeast(1.0));
    }
    if is_postgres && arguments.rivals && scenario == RelayCase::Full {
        for rival in Rival::ALL {
            let name = format!("{}, {} events", rival.name(), events.min(rival.max_drain_events()));
            case = case.against(Variant::Crate(rival), &name, Goal::ReportOnly);
        }
    }
    let database = BenchDatabase::create(arguments.database).await?;
    database.fill_log(events, aggregates).await?;
    // Give the planner the same statistics in the first round as in later ones.
    database.fill_queue().await?;
    let run_once = async |variant| {
        let broker = FakeBroker::new(aggregates, ack_delay);
        let tables = match variant {
            Variant::Crate(rival) => return rivals::drain(rival, events, aggregates).await,
            Variant::Handwritten(Tables::PublishedAt) => {
                handwritten::fill(&database).await?;
                Some(Tables::PublishedAt)
            }
            Variant::Handwritten(Tables::Ours) => Some(Tables::Ours),
            Variant::Relay => None,
        };
        if scenario == RelayCase::Two {
            database.clear(&["outbox_pending"]).await?;
        } else {
            database.fill_queue().await?;
        }
        let measurement = measure_cost(&database.conn, async || {
            let elapsed = match (tables, scenario) {
                (None, RelayCase::Two) => {
                    let ended = drain_shared(&database, 2, &broker, (events, batch as usize)).await?;
                    ended - broker.first_publish()?
                }
                (None, _) => drain_with_relay(&database, &broker, arguments).await?,
                (Some(tables), RelayCase::Two) => drain_with_two_loops(&database, tables, &broker, arguments).await?,
                (Some(tables), _) => {
                    let started = Instant::now();
                    let drain_all =
                        handwritten::drain(database.conn.clone(), tables, 0..=i16::MAX, batch, broker.clone());
                    let published = drain_all.await?;
                    ensure!(published == u64::from(events), "the handwritten loop published {published} events");
                    started.elapsed()
                }
            };
            Ok((f64::from(events) / elapsed.as_secs_f64(), u64::from(events)))
        })
        .await?;
        let out_of_order = broker.out_of_order();
        ensure!(
            variant != Variant::Relay || out_of_order == 0,
            "the relay published {out_of_order} events out of order"
        );
        // With two relays the measured cost includes filling the queue, so omit it.
        let cost = measurement.cost.filter(|_| scenario != RelayCase::Two);
        Ok(Measurement { cost, out_of_order: Some(out_of_order), ..measurement })
    };
    case.measure(&arguments.options, run_once).await?;
    case.print(&arguments.options);
    database.drop().await
}

/// Returns the time until the last event is completed. Excludes connection setup, as the handwritten loops do.
async fn drain_with_relay(
    database: &BenchDatabase,
    broker: &FakeBroker,
    arguments: &RelayArguments,
) -> Result<Duration> {
    let relay =
        Relay::builder(database.conn.clone(), broker.clone()).fetch_size(arguments.batch as usize).start().await?;
    let started = Instant::now();
    relay.status().wait_for(|status| status.published >= u64::from(arguments.events)).await?;
    let elapsed = started.elapsed();
    relay.stop().await?;
    Ok(elapsed)
}

async fn drain_with_two_loops(
    database: &BenchDatabase,
    tables: Tables,
    broker: &FakeBroker,
    arguments: &RelayArguments,
) -> Result<Duration> {
    database.queue_all().await?;
    let spawn_loop =
        |lanes| tokio::spawn(handwritten::drain(database.conn.clone(), tables, lanes, arguments.batch, broker.clone()));
    let (low, high) = (spawn_loop(0..=31), spawn_loop(32..=63));
    let published = low.await?? + high.await??;
    ensure!(published == u64::from(arguments.events), "the handwritten loops published {published} events");
    Ok(broker.first_publish()?.elapsed())
}
