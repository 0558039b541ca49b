//! Measures the relay's throughput on a backlog, and compares it with other crates.

mod broker;

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use outbox_runtime::Relay;

use self::broker::FakeBroker;
use crate::{
    cost::measure_cost,
    database::{BenchDatabase, DatabaseKind},
    report::{Case, Goal, IS_SET, Measurement, RunOptions},
    rivals::{self, Rival},
};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RelayArguments {
    #[arg(long, value_enum, default_value = "postgres")]
    pub(crate) database: DatabaseKind,
    /// Number of pending events at the start of each measurement.
    #[arg(long, default_value_t = 200_000, default_value_if("quick", IS_SET, "4000"))]
    events: u32,
    /// Number of aggregates that the events are spread over.
    #[arg(long, default_value_t = 20_000, default_value_if("quick", IS_SET, "400"))]
    aggregates: u32,
    /// Number of events per read.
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
    HotAggregates,
    SlowBroker,
    Crate(Rival),
}

pub(crate) async fn run(arguments: &RelayArguments) -> Result<()> {
    let RelayArguments { events, aggregates, batch, database, .. } = *arguments;
    let name = format!("one relay: {events} events over {aggregates} aggregates, batches of {batch}, {database:?}");
    let mut case = Case::new("relay", name, "events/s", Variant::Relay, "ours")
        .against(Variant::HotAggregates, "10 aggregates", Goal::ReportOnly)
        .against(Variant::SlowBroker, "1 ms broker latency", Goal::ReportOnly);
    if database == DatabaseKind::Postgres && arguments.rivals {
        for rival in Rival::ALL {
            let name = format!("{}, {} events", rival.name(), events.min(rival.max_drain_events()));
            case = case.against(Variant::Crate(rival), &name, Goal::ReportOnly);
        }
    }
    let run_once = async |variant: Variant| match variant {
        Variant::Relay => measure(arguments, aggregates, Duration::ZERO).await,
        Variant::HotAggregates => measure(arguments, 10, Duration::ZERO).await,
        Variant::SlowBroker => measure(arguments, aggregates, Duration::from_millis(1)).await,
        Variant::Crate(rival) => rivals::drain(rival, events, aggregates).await,
    };
    case.measure(&arguments.options, run_once).await?;
    case.print(&arguments.options);
    Ok(())
}

async fn measure(arguments: &RelayArguments, aggregates: u32, ack_delay: Duration) -> Result<Measurement> {
    let database = BenchDatabase::create(arguments.database).await?;
    database.fill_log(arguments.events, aggregates).await?;
    database.fill_queue().await?;
    let broker = FakeBroker::new(aggregates, ack_delay);
    let measurement = measure_cost(&database.conn, async || {
        let elapsed = drain_with_relay(&database, &broker, arguments).await?;
        Ok((f64::from(arguments.events) / elapsed.as_secs_f64(), u64::from(arguments.events)))
    })
    .await?;
    let out_of_order = broker.out_of_order();
    ensure!(out_of_order == 0, "the relay published {out_of_order} events out of order");
    database.drop().await?;
    Ok(Measurement { out_of_order: Some(out_of_order), ..measurement })
}

/// Returns the time until the last event is completed. Excludes connection setup.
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
