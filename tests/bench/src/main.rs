//! Measures the framework beside the same work written by hand, and beside others.
//!
//! Run with `cargo run --release -p outbox-bench -- relay`.
#![allow(clippy::print_stdout, reason = "the figures are its output")]

#[cfg(feature = "brokers")]
mod brokers;
mod cleanup;
mod consumer;
mod cost;
mod database;
mod evolution;
mod growth;
mod latency;
mod machine;
mod order;
mod overhead;
mod producer;
mod relay;
mod report;
mod rivals;
mod sample;
mod soak;
mod upcast;

use clap::{Parser, Subcommand};

use self::database::DatabaseKind;

#[derive(Parser)]
#[command(about = "Measures outbox-runtime beside the same work written by hand")]
struct Arguments {
    #[command(subcommand)]
    suite: Suite,
}

#[derive(Debug, Subcommand)]
enum Suite {
    /// What it costs to save events with a row.
    Producer(producer::ProducerArguments),
    /// Drains a full queue with a publisher that acknowledges at once.
    Relay(relay::RelayArguments),
    /// How long after a commit the publisher is called.
    Latency(latency::LatencyArguments),
    /// Applies events: inbox and handler in one transaction.
    Consumer(consumer::ConsumerArguments),
    /// Reads payloads of an old version.
    Upcast(upcast::UpcastArguments),
    /// From a commit through a broker to the effect.
    #[cfg(feature = "brokers")]
    Brokers(brokers::BrokersArguments),
    /// Emits while old events are deleted.
    Cleanup(cleanup::CleanupArguments),
    /// What growing tables cost: backlog, published events, holds, lanes, relays, memory, an open transaction.
    Growth(growth::GrowthArguments),
    /// What a history of events costs: reading old payloads, compiling their versions.
    Evolution(evolution::EvolutionArguments),
    /// What one sample of all gauges costs beside a long backlog.
    Sample(sample::SampleArguments),
    /// Measures idle CPU use and the delay caused by slow or scheduled events.
    Overhead(overhead::OverheadArguments),
    /// A steady stream of events for a long time, while relays are killed: does anything grow?
    Soak(soak::SoakArguments),
    #[command(hide = true)]
    SoakPart(soak::PartArguments),
    /// Relays for `latency` until it is killed.
    #[command(hide = true)]
    LatencyPart {
        #[arg(long)]
        url: String,
    },
    /// Drains a queue and prints the most memory it took, in kB: a part of `growth`.
    #[command(hide = true)]
    Drain {
        #[arg(long)]
        url: String,
        #[arg(long)]
        events: u32,
    },
}

impl Suite {
    /// What to say of the machine, and whether beside JSON. `None`: it is a part of another run.
    fn header(&self) -> Option<(Option<DatabaseKind>, bool)> {
        let postgres = Some(DatabaseKind::Postgres);
        Some(match self {
            Self::Producer(arguments) => (postgres, arguments.rounds.json),
            Self::Relay(arguments) => (Some(arguments.database), arguments.rounds.json),
            Self::Latency(arguments) => (Some(arguments.database), arguments.rounds.json),
            Self::Consumer(arguments) => (postgres, arguments.rounds.json),
            Self::Upcast(arguments) => (None, arguments.rounds.json),
            #[cfg(feature = "brokers")]
            Self::Brokers(arguments) => (postgres, arguments.rounds.json),
            Self::Cleanup(arguments) => (Some(arguments.database), arguments.rounds.json),
            Self::Growth(arguments) => (postgres, arguments.rounds.json),
            Self::Evolution(arguments) => (None, arguments.rounds.json),
            Self::Sample(arguments) => (Some(arguments.database), arguments.rounds.json),
            Self::Overhead(arguments) => (postgres, arguments.rounds.json),
            Self::Soak(_) => (postgres, false),
            Self::SoakPart(_) | Self::LatencyPart { .. } | Self::Drain { .. } => return None,
        })
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let suite = Arguments::parse().suite;
    if let Some((database, beside_json)) = suite.header() {
        // With what was not given.
        machine::describe(database, &format!("{suite:?}"), beside_json).await?;
    }
    match suite {
        Suite::Producer(arguments) => Box::pin(producer::run(&arguments)).await,
        Suite::Relay(arguments) => Box::pin(relay::run(&arguments)).await,
        Suite::Latency(arguments) => Box::pin(latency::run(&arguments)).await,
        Suite::Consumer(arguments) => Box::pin(consumer::run(&arguments)).await,
        Suite::Upcast(arguments) => upcast::run(arguments.payloads, &arguments.rounds).await,
        #[cfg(feature = "brokers")]
        Suite::Brokers(arguments) => Box::pin(brokers::run(&arguments)).await,
        Suite::Cleanup(arguments) => Box::pin(cleanup::run(&arguments)).await,
        Suite::Growth(arguments) => Box::pin(growth::run(&arguments)).await,
        Suite::Evolution(arguments) => Box::pin(evolution::run(&arguments)).await,
        Suite::Sample(arguments) => Box::pin(sample::run(&arguments)).await,
        Suite::Overhead(arguments) => Box::pin(overhead::run(&arguments)).await,
        Suite::Soak(arguments) => Box::pin(soak::run(&arguments)).await,
        Suite::SoakPart(arguments) => Box::pin(soak::run_part(&arguments)).await,
        Suite::LatencyPart { url } => Box::pin(latency::relay(&url)).await,
        Suite::Drain { url, events } => Box::pin(growth::drain_once(&url, events)).await,
    }
}
