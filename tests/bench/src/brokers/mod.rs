//! Compares end-to-end throughput with publishing the same messages directly through the broker's client.

mod harness;
mod hot;
mod server;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use clap::ValueEnum;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use outbox_runtime::{
    Consumer, Envelope, Relay,
    transport::{Publisher as _, StartFrom},
};
use sea_orm::ConnectionTrait as _;

use self::harness::{BrokerHarness, Kafka, Message, Nats, Rabbit, Redis};
use crate::{
    consumer::{self, record_effect},
    database::{BenchDatabase, DatabaseKind, connect_with},
    report::{Case, Goal, IS_SET, RunOptions, median},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Broker {
    Nats,
    Redis,
    #[value(name = "rabbitmq")]
    RabbitMq,
    Kafka,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct BrokersArguments {
    /// Brokers to measure. Defaults to all.
    #[arg(long = "broker", value_enum)]
    brokers: Vec<Broker>,
    /// Number of events per measurement.
    #[arg(long, default_value_t = 20_000, default_value_if("quick", IS_SET, "400"))]
    events: u32,
    /// Number of aggregates that the events are spread over.
    #[arg(long, default_value_t = 2_000, default_value_if("quick", IS_SET, "40"))]
    aggregates: u32,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Variant {
    /// Ends when the consumer commits the last event.
    Effects,
    /// Measured in the same run as `Effects`. Ends when the last event is published.
    Published,
    Client,
}

pub(crate) async fn run(arguments: &BrokersArguments) -> Result<()> {
    let brokers = if arguments.brokers.is_empty() { Broker::value_variants() } else { &arguments.brokers };
    for broker in brokers {
        match broker {
            Broker::Nats => measure::<Nats>("NATS", arguments).await?,
            Broker::Redis => {
                measure::<Redis>("Redis", arguments).await?;
                hot::measure(arguments).await?;
            }
            Broker::RabbitMq => measure::<Rabbit>("RabbitMQ", arguments).await?,
            Broker::Kafka => measure::<Kafka>("Kafka", arguments).await?,
        }
    }
    Ok(())
}

async fn measure<H: BrokerHarness>(broker: &str, arguments: &BrokersArguments) -> Result<()> {
    let BrokersArguments { events, aggregates, options, .. } = arguments;
    let messages: Vec<Message> = consumer::generate_events(*events, *aggregates)?.iter().map(Message::from).collect();
    let name = format!("{events} events of {aggregates} aggregates through {broker}");
    let mut case = Case::new("brokers", name, "events/s", Variant::Effects, "commit to effect")
        .against(Variant::Published, "commit to broker, same run", Goal::ReportOnly)
        .against(Variant::Client, "client only, to broker", Goal::ReportOnly);
    let mut published = Vec::new();
    let mut effects = Vec::new();
    for round in 0..options.round_count {
        for variant in case.run_order(round) {
            if variant == Variant::Published {
                continue;
            }
            let harness = H::start().await?;
            let rate = |elapsed: Duration| f64::from(*events) / elapsed.as_secs_f64();
            if variant == Variant::Client {
                // Warm up. The first publish takes half a second on some brokers.
                harness.send(messages.first().context("--events must be at least 1")?).await?;
                let started = Instant::now();
                // Match the relay's default in-flight limit.
                let sends = stream::iter(&messages).map(|message| harness.send(message));
                sends.buffer_unordered(256).try_collect::<()>().await?;
                case.record(variant, rate(started.elapsed()));
            } else {
                let (to_broker, to_effect) = run_pipeline(&harness, arguments).await?;
                case.record(Variant::Published, rate(to_broker));
                case.record(variant, rate(to_effect));
                published.push(to_broker.as_secs_f64());
                effects.push(to_effect.as_secs_f64());
            }
            harness.teardown().await?;
        }
    }
    case.print(options);
    if !options.json {
        let bottleneck = if median(&effects) > 1.1 * median(&published) { "the consumer" } else { "publishing" };
        println!("bottleneck: {bottleneck}\n");
    }
    Ok(())
}

/// Returns the time until all events are published and the time until all are applied.
async fn run_pipeline<H: BrokerHarness>(harness: &H, arguments: &BrokersArguments) -> Result<(Duration, Duration)> {
    // Each run has a new broker or topic, so the relay and the consumer must not have state from the previous one.
    let database = BenchDatabase::create(DatabaseKind::Postgres).await?;
    database.fill_log(arguments.events, arguments.aggregates).await?;
    database.conn.execute_unprepared(consumer::CREATE_EFFECTS).await?;
    let events = u64::from(arguments.events);
    let db = connect_with(&database.url, 18).await?;
    let consumer = Consumer::builder(db.clone(), "bench").start_from(StartFrom::Beginning);
    let consumer = consumer.on(record_effect).start(harness.source().await?).await?;
    let applied = consumer.status();
    let work = async {
        let publisher = harness.publisher().await?;
        // Warm up with an event type that the consumer does not handle. Retry, because some brokers reject messages
        // until the consumer has subscribed.
        let warmup = Envelope::new("bench.hello", 1, serde_json::Value::Null);
        while publisher.publish(&warmup).await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let relay = Relay::builder(database.conn.clone(), publisher)
            .poll_interval(Duration::from_millis(5), Duration::from_millis(20))
            .start()
            .await?;
        let mut sent = relay.status();
        let mut applied = applied.clone();
        sent.wait_for(|status| status.caught_up).await?;
        database.queue_all().await?;
        let started = Instant::now();
        let to_broker = async { sent.wait_for(|status| status.published >= events).await.map(|_| started.elapsed()) };
        let to_effect = async { applied.wait_for(|status| status.applied >= events).await.map(|_| started.elapsed()) };
        let elapsed = tokio::try_join!(to_broker, to_effect)?;
        relay.stop().await?;
        anyhow::Ok(elapsed)
    };
    let limit = Duration::from_mins(10);
    let elapsed = consumer.run_until(tokio::time::timeout(limit, work)).await?;
    let elapsed = elapsed.context("events not applied within ten minutes")??;
    db.close().await?;
    database.drop().await?;
    Ok(elapsed)
}
