//! From a commit through a broker to the effect, beside the broker's own client, which only publishes the same messages.

mod server;
mod wire;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use clap::ValueEnum;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use outbox_runtime::{Consumer, Publisher as _, RawEvent, Relay};
use sea_orm::ConnectionTrait as _;

use self::wire::{Kafka, Message, Nats, Rabbit, Redis, Wire};
use crate::{
    consumer::{self, effect},
    database::{BenchDatabase, DatabaseKind, connect_with},
    report::{Case, GIVEN, Goal, Rounds, median},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Broker {
    Nats,
    Redis,
    #[value(name = "rabbitmq")]
    RabbitMq,
    /// What speaks its protocol.
    Kafka,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct BrokersArguments {
    /// Only these; all if none is named.
    #[arg(long = "broker", value_enum)]
    brokers: Vec<Broker>,
    /// Events of each slice.
    #[arg(long, default_value_t = 20_000, default_value_if("quick", GIVEN, "400"))]
    events: u32,
    /// Aggregates they are spread over.
    #[arg(long, default_value_t = 2_000, default_value_if("quick", GIVEN, "40"))]
    aggregates: u32,
    /// Deliveries that may share a transaction of the consumer's.
    #[arg(long, default_value_t = 100)]
    batch: usize,
    #[command(flatten)]
    pub(crate) rounds: Rounds,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    /// Until the last effect is committed.
    Effects,
    /// Of the same run, until the broker has the last event.
    Published,
    Client,
}

pub(crate) async fn run(arguments: &BrokersArguments) -> Result<()> {
    let brokers = if arguments.brokers.is_empty() { Broker::value_variants() } else { &arguments.brokers };
    for broker in brokers {
        match broker {
            Broker::Nats => Box::pin(measure::<Nats>("NATS", arguments)).await?,
            Broker::Redis => Box::pin(measure::<Redis>("Redis", arguments)).await?,
            Broker::RabbitMq => Box::pin(measure::<Rabbit>("RabbitMQ", arguments)).await?,
            Broker::Kafka => Box::pin(measure::<Kafka>("Kafka's protocol", arguments)).await?,
        }
    }
    Ok(())
}

async fn measure<W: Wire>(broker: &str, arguments: &BrokersArguments) -> Result<()> {
    let BrokersArguments { events, aggregates, rounds, .. } = arguments;
    let database = BenchDatabase::make(DatabaseKind::Postgres).await?;
    database.fill_log(*events, *aggregates).await?;
    database.conn.execute_unprepared(consumer::EFFECTS).await?;
    let messages: Vec<Message> = consumer::log(*events, *aggregates)?.iter().map(Message::from).collect();
    let name = format!("{events} events of {aggregates} aggregates through {broker}");
    let mut case = Case::new("brokers", name, "events/s", Way::Effects, "commit to effect")
        .beside(Way::Published, "commit to broker, same run", Goal::Stated)
        .beside(Way::Client, "the client alone, to broker", Goal::Stated);
    let (mut published, mut effects) = (Vec::new(), Vec::new());
    for round in 0..rounds.number {
        for way in case.turns(round) {
            if way == Way::Published {
                continue;
            }
            let wire = W::start().await?;
            let rate = |took: Duration| f64::from(*events) / took.as_secs_f64();
            if way == Way::Client {
                // The first takes longer, with some brokers half a second.
                wire.send(messages.first().context("no event")?).await?;
                let began = Instant::now();
                // As many on their way as a relay has.
                let sends = stream::iter(&messages).map(|message| wire.send(message));
                sends.buffer_unordered(256).try_collect::<()>().await?;
                case.record(way, rate(began.elapsed()));
            } else {
                let (to_broker, to_effect) = through(&wire, &database, arguments).await?;
                case.record(Way::Published, rate(to_broker));
                case.record(way, rate(to_effect));
                published.push(to_broker.as_secs_f64());
                effects.push(to_effect.as_secs_f64());
            }
            wire.end().await?;
        }
    }
    case.print(rounds);
    if !rounds.json {
        let slow = if median(&effects) > 1.1 * median(&published) { "the consumer" } else { "publishing" };
        println!("what takes longest: {slow}\n");
    }
    database.drop().await
}

/// How long until the broker had all of it, and until all had taken effect.
async fn through<W: Wire>(
    wire: &W,
    database: &BenchDatabase,
    arguments: &BrokersArguments,
) -> Result<(Duration, Duration)> {
    database.clear(&["outbox_pending", "bench_effects", "processed_events", "consumer_positions"]).await?;
    let events = u64::from(arguments.events);
    let db = connect_with(&database.url, 18).await?;
    let consumer = Consumer::builder(db.clone(), "bench").batch(arguments.batch).on(effect);
    let applied = consumer.status();
    let source = wire.source().await?;
    let work = async {
        let publisher = wire.publisher().await?;
        // The first takes longer, and some brokers take none before the consumer has come. It is of no type that is known there.
        let hello = RawEvent::new("bench.hello", 1, serde_json::Value::Null).into();
        while publisher.publish(&hello).await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let relay = Relay::builder(database.conn.clone(), publisher)
            .poll(Duration::from_millis(5), Duration::from_millis(20))
            .start()
            .await?;
        let (mut sent, mut applied) = (relay.status(), applied.clone());
        sent.wait_for(|status| status.caught_up).await?;
        database.queue_all().await?;
        let began = Instant::now();
        let to_broker = async { sent.wait_for(|status| status.published >= events).await.map(|_| began.elapsed()) };
        let to_effect = async { applied.wait_for(|status| status.applied >= events).await.map(|_| began.elapsed()) };
        let took = tokio::try_join!(to_broker, to_effect)?;
        relay.stop().await?;
        anyhow::Ok(took)
    };
    let limit = Duration::from_mins(10);
    let took = tokio::select! {
        ended = consumer.run(source) => {
            ended?;
            bail!("the consumer has ended")
        }
        took = tokio::time::timeout(limit, work) => took.context("not all took effect in ten minutes")??,
    };
    db.close().await?;
    Ok(took)
}
