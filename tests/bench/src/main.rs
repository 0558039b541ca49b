//! Benchmarks that measure the cost of the library and compare it with other outbox crates.
//!
//! Run with `cargo run --release -p outbox-bench -- relay`.
#![allow(clippy::print_stdout, reason = "results are printed to stdout")]

#[cfg(feature = "brokers")]
mod brokers;
mod bulk;
mod changes;
mod cleanup;
mod consumer;
mod cost;
mod dashboard;
mod database;
mod database_transport;
mod disk;
mod evolution;
mod fanout;
mod features;
mod growth;
mod idle;
mod index;
mod isolation;
mod latency;
mod machine;
mod memory;
mod modify_each;
mod order;
mod overhead;
mod peers;
mod playlist;
mod producer;
mod projection;
mod proxy;
mod relay;
mod report;
mod rivals;
mod saga;
mod sample;
mod soak;
mod stream;
mod test_clock;
mod timers;
mod upcast;
mod verify;

use std::{
    env,
    os::unix::process::CommandExt as _,
    process::{Command, ExitCode},
};

use clap::{Parser, Subcommand};

use self::database::DatabaseKind;

#[derive(Parser)]
#[command(about = "Benchmarks outbox-runtime")]
struct Arguments {
    #[command(subcommand)]
    suite: Suite,
}

#[derive(Debug, Subcommand)]
enum Suite {
    /// Compares saves and whole pipelines with other ordered outboxes, which it builds first.
    Peers(peers::PeersArguments),
    /// Measures the throughput of saving rows with events.
    Producer(producer::ProducerArguments),
    /// Measures the time and the statements of writes of many rows, and the rate of grouped writes.
    Bulk(bulk::BulkArguments),
    /// Compares reads, repairs and the command line with handwritten SQL, on small and large inputs.
    Features(features::FeaturesArguments),
    /// Compares `modify_each` with a handwritten loop, and measures its peak memory use.
    ModifyEach(modify_each::ModifyEachArguments),
    /// Child process of `modify-each`. Prints its peak memory use in kB.
    #[command(hide = true)]
    ModifyEachChild {
        url: String,
        rows: u32,
        #[arg(long)]
        by_hand: bool,
    },
    /// Compares `changes(…)` with a handwritten event that has the same values.
    Changes(changes::ChangesArguments),
    /// Measures the cost of global ordering.
    Stream(stream::StreamArguments),
    /// Measures relay throughput while draining a backlog.
    Relay(relay::RelayArguments),
    /// Measures the latency from commit to publish.
    Latency(latency::LatencyArguments),
    /// Measures consumer throughput with and without batching.
    Consumer(consumer::ConsumerArguments),
    /// Compares a projection's catch-up with its live throughput, and measures its peak memory use.
    Projection(projection::ProjectionArguments),
    /// Child process of `projection`. Prints its peak memory use in kB.
    #[command(hide = true)]
    ProjectionChild { url: String, events: u32, batch_size: usize },
    /// Compares the fill of an index with a handwritten loop, and measures its peak memory use.
    Index(index::IndexArguments),
    /// Child process of `index`. Prints its peak memory use in kB.
    #[command(hide = true)]
    IndexChild(index::ChildArguments),
    /// Measures the rate of saga transitions, also with many waiting sagas.
    Saga(saga::SagaArguments),
    /// Child process of `saga`. Prints its peak memory use in kB.
    #[command(hide = true)]
    SagaChild { url: String, sagas: u32 },
    /// Measures the cost of waiting timers, and of many that are due at once.
    Timers(timers::TimersArguments),
    /// Measures the cost of simulated time in a test. Use a debug build.
    TestClock(test_clock::TestClockArguments),
    /// Measures the time to decode and upcast an old payload.
    Upcast(upcast::UpcastArguments),
    /// Measures end-to-end throughput through real brokers.
    #[cfg(feature = "brokers")]
    Brokers(brokers::BrokersArguments),
    /// Measures how the database transport scales with consumers, instances and the size of the log.
    DatabaseTransport(database_transport::DatabaseTransportArguments),
    /// Child process of `database-transport`. Runs a replica until killed.
    #[command(hide = true)]
    DatabaseTransportChild {
        url: String,
        #[arg(long)]
        notify: bool,
    },
    /// Measures local delivery beside a relay, with the broker up and down.
    Fanout(fanout::FanoutArguments),
    /// Measures the latency of healthy aggregates while others fail, crash, block or are slow.
    Isolation(isolation::IsolationArguments),
    /// Child process of `isolation`. Runs a replica until it is killed or crashes.
    #[command(hide = true)]
    IsolationChild { incident: isolation::Incident, url: String },
    /// Measures save latency while cleanup deletes expired events.
    Cleanup(cleanup::CleanupArguments),
    /// Measures the disk space per event, before and after cleanup.
    Disk(disk::DiskArguments),
    /// Measures how the relay scales with table size, holds, lanes, relay count and long transactions.
    Growth(growth::GrowthArguments),
    /// Measures the decoding and compile-time cost of versioned events.
    Evolution(evolution::EvolutionArguments),
    /// Measures how the dashboard scales with the number of events.
    Dashboard(dashboard::DashboardArguments),
    /// Measures the time to verify a consumer.
    Verify(verify::VerifyArguments),
    /// Measures the time to sample all gauges with a large backlog.
    Sample(sample::SampleArguments),
    /// Counts the statements, connections and commits of an idle service.
    Idle(idle::IdleArguments),
    /// Child process of `idle`. Prints the result of one case.
    #[command(hide = true)]
    IdleChild(idle::IdleChildArguments),
    /// Measures idle CPU use and the delay caused by a slow aggregate.
    Overhead(overhead::OverheadArguments),
    /// Measures the peak memory use of a relay, a replay and a consumer with a backlog of large events.
    Memory(memory::MemoryArguments),
    /// Child process of `memory`. Prints its peak memory use in kB.
    #[command(hide = true)]
    MemoryChild { role: memory::Role, url: String, events: u32 },
    /// Runs a steady load while killing relays, to detect lost events, duplicates and resource leaks.
    Soak(soak::SoakArguments),
    #[command(hide = true)]
    SoakChild(soak::ChildArguments),
    /// Child process of `latency`. Runs a relay until killed.
    #[command(hide = true)]
    LatencyChild {
        #[arg(long)]
        url: String,
    },
    /// Child process of `growth` and `timers`. Drains a queue and prints its peak memory use in kB.
    #[command(hide = true)]
    Drain {
        #[arg(long)]
        url: String,
        #[arg(long)]
        events: u32,
    },
}

impl Suite {
    /// Returns the database to describe in the header and whether the output is JSON, or `None` for a child process.
    fn header(&self) -> Option<(Option<DatabaseKind>, bool)> {
        let postgres = Some(DatabaseKind::Postgres);
        Some(match self {
            Self::Peers(arguments) => (postgres, arguments.options.json),
            Self::Producer(arguments) => (postgres, arguments.options.json),
            Self::Bulk(arguments) => (Some(arguments.database), arguments.options.json),
            Self::Features(arguments) => (postgres, arguments.options.json),
            Self::ModifyEach(arguments) => (postgres, arguments.options.json),
            Self::Changes(arguments) => (postgres, arguments.options.json),
            Self::Relay(arguments) => (Some(arguments.database), arguments.options.json),
            Self::Latency(arguments) => (Some(arguments.database), arguments.options.json),
            Self::Consumer(arguments) => (postgres, arguments.options.json),
            Self::Projection(arguments) => (postgres, arguments.options.json),
            Self::Index(arguments) => (postgres, arguments.options.json),
            Self::Dashboard(arguments) => (postgres, arguments.options.json),
            Self::Verify(arguments) => (postgres, arguments.options.json),
            Self::Stream(arguments) => (postgres, arguments.options.json),
            Self::Saga(arguments) => (postgres, arguments.options.json),
            Self::Timers(arguments) => (postgres, arguments.options.json),
            Self::TestClock(arguments) => (Some(DatabaseKind::Sqlite), arguments.options.json),
            Self::Upcast(arguments) => (None, arguments.options.json),
            #[cfg(feature = "brokers")]
            Self::Brokers(arguments) => (postgres, arguments.options.json),
            Self::DatabaseTransport(arguments) => (postgres, arguments.options.json),
            Self::Fanout(arguments) => (Some(arguments.database), arguments.options.json),
            Self::Isolation(arguments) => (postgres, arguments.options.json),
            Self::Cleanup(arguments) => (Some(arguments.database), arguments.options.json),
            Self::Disk(arguments) => (Some(arguments.database), arguments.options.json),
            Self::Growth(arguments) => (postgres, arguments.options.json),
            Self::Evolution(arguments) => (None, arguments.options.json),
            Self::Sample(arguments) => (Some(arguments.database), arguments.options.json),
            Self::Idle(arguments) => (postgres, arguments.options.json),
            Self::Overhead(arguments) => (postgres, arguments.options.json),
            Self::Memory(arguments) => (postgres, arguments.options.json),
            Self::Soak(_) => (postgres, false),
            Self::SoakChild(_)
            | Self::ProjectionChild { .. }
            | Self::IdleChild(_)
            | Self::IndexChild(_)
            | Self::ModifyEachChild { .. }
            | Self::SagaChild { .. }
            | Self::DatabaseTransportChild { .. }
            | Self::IsolationChild { .. }
            | Self::LatencyChild { .. }
            | Self::MemoryChild { .. }
            | Self::Drain { .. } => {
                return None;
            }
        })
    }
}

/// Replaces this process with a script that starts servers and runs it again, unless that script is its parent.
fn ensure_servers(suite: &Suite) -> anyhow::Result<()> {
    if env::var_os("OUTBOX_TEST_WITH_SERVERS").is_some() {
        return Ok(());
    }
    let servers = match suite {
        #[cfg(feature = "brokers")]
        Suite::Brokers(_) => "brokers",
        _ => "databases",
    };
    let mut script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/with-servers"));
    if matches!(suite, Suite::Peers(_)) {
        // This suite controls the duration of commits, so it needs a server whose data is in memory.
        script.env("TMPDIR", "/dev/shm").env_remove("OUTBOX_TEST_POSTGRES");
    }
    Err(script.arg(servers).arg(env::current_exe()?).args(env::args_os().skip(1)).exec().into())
}

#[tokio::main]
async fn main() -> anyhow::Result<ExitCode> {
    let suite = Arguments::parse().suite;
    if let Some((database, json_output)) = suite.header() {
        if database.is_some_and(|kind| kind != DatabaseKind::Sqlite) {
            ensure_servers(&suite)?;
        }
        // `peers` measures other programs, which are always release builds. Counts do not depend on the build.
        // Applications run their tests in debug builds.
        let is_debug = env!("BENCH_PROFILE") != "release"
            && !matches!(suite, Suite::Peers(_) | Suite::Disk(_) | Suite::Idle(_) | Suite::TestClock(_));
        // Print the parsed arguments so that defaults are included.
        machine::describe(database, &format!("{suite:?}"), is_debug, json_output).await?;
    }
    let result = match suite {
        Suite::Peers(arguments) => peers::run(&arguments).await,
        Suite::Producer(arguments) => producer::run(&arguments).await,
        Suite::Bulk(arguments) => bulk::run(&arguments).await,
        Suite::Features(arguments) => features::run(&arguments).await,
        Suite::ModifyEach(arguments) => modify_each::run(&arguments).await,
        Suite::ModifyEachChild { url, rows, by_hand } => modify_each::run_child(&url, rows, by_hand).await,
        Suite::Changes(arguments) => changes::run(&arguments).await,
        Suite::Relay(arguments) => relay::run(&arguments).await,
        Suite::Latency(arguments) => latency::run(&arguments).await,
        Suite::Consumer(arguments) => consumer::run(&arguments).await,
        Suite::Projection(arguments) => projection::run(&arguments).await,
        Suite::ProjectionChild { url, events, batch_size } => projection::run_child(&url, events, batch_size).await,
        Suite::Index(arguments) => index::run(&arguments).await,
        Suite::IndexChild(arguments) => index::run_child(&arguments).await,
        Suite::Dashboard(arguments) => dashboard::run(&arguments).await,
        Suite::Verify(arguments) => verify::run(&arguments).await,
        Suite::Stream(arguments) => stream::run(&arguments).await,
        Suite::Saga(arguments) => saga::run(&arguments).await,
        Suite::SagaChild { url, sagas } => saga::run_child(&url, sagas).await,
        Suite::Timers(arguments) => timers::run(&arguments).await,
        Suite::TestClock(arguments) => test_clock::run(&arguments).await,
        Suite::Upcast(arguments) => upcast::run(arguments.payloads, &arguments.options).await,
        #[cfg(feature = "brokers")]
        Suite::Brokers(arguments) => brokers::run(&arguments).await,
        Suite::DatabaseTransport(arguments) => database_transport::run(&arguments).await,
        Suite::DatabaseTransportChild { url, notify } => database_transport::run_replica(&url, notify).await,
        Suite::Fanout(arguments) => fanout::run(&arguments).await,
        Suite::Isolation(arguments) => isolation::run(&arguments).await,
        Suite::IsolationChild { incident, url } => isolation::run_replica(incident, &url).await,
        Suite::Cleanup(arguments) => cleanup::run(&arguments).await,
        Suite::Disk(arguments) => disk::run(&arguments).await,
        Suite::Growth(arguments) => growth::run(&arguments).await,
        Suite::Evolution(arguments) => evolution::run(&arguments).await,
        Suite::Sample(arguments) => sample::run(&arguments).await,
        Suite::Idle(arguments) => idle::run(&arguments).await,
        Suite::IdleChild(arguments) => idle::run_child(&arguments).await,
        Suite::Overhead(arguments) => overhead::run(&arguments).await,
        Suite::Memory(arguments) => memory::run(&arguments).await,
        Suite::MemoryChild { role, url, events } => memory::run_child(role, &url, events).await,
        Suite::Soak(arguments) => soak::run(&arguments).await,
        Suite::SoakChild(arguments) => soak::run_child(&arguments).await,
        Suite::LatencyChild { url } => latency::relay(&url).await,
        Suite::Drain { url, events } => growth::drain_once(&url, events).await,
    };
    result.map(|()| report::exit_code())
}
