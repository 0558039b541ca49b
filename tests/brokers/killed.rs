//! Relay and consumers of each broker, killed again and again: nothing is lost, nothing takes effect twice or out of order.

use std::time::Duration;

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

use super::adapters::{Kafka, Nats, Rabbit, Redis};
use crate::{
    drill::{child::Child, scale, tell},
    fixtures,
    relay::orders,
    support::{Kind, TestDb},
};

const PROGRAM: &str = "brokers::program::program";

struct Line<'l> {
    broker: &'l str,
    port: String,
    destination: &'l str,
    producer: &'l TestDb,
    consumer: &'l TestDb,
}

impl Line<'_> {
    async fn start(&self, role: &str, part: &str) -> Child {
        let url = if role == "relay" { &self.producer.url } else { &self.consumer.url };
        let settings = [
            ("BROKER", self.broker),
            ("PORT", &*self.port),
            ("DESTINATION", self.destination),
            ("ROLE", role),
            ("PART", part),
            ("URL", url),
        ];
        let mut child = Child::of(PROGRAM, &settings, &[]);
        child.hear(|line| line.starts_with("relay ") || line.starts_with("applied ")).await;
        child
    }
}

async fn survives(broker: &str, port: u16, destination: &str) {
    let seed = std::env::var("OUTBOX_TEST_SEED").map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    tell(&format!("OUTBOX_TEST_SEED={seed}"));
    let mut chance = StdRng::seed_from_u64(seed);
    let (producer, consumer) = (TestDb::new(Kind::Postgres).await, TestDb::new(Kind::Postgres).await);
    fixtures::create_tables(&producer).await;
    consumer.run("CREATE TABLE effects (nth bigserial PRIMARY KEY, aggregate_id text, sequence bigint)").await;
    let line = Line { broker, port: port.to_string(), destination, producer: &producer, consumer: &consumer };
    let (aggregates, of_each) = scale((250, 20), (5_000, 20));
    let all = i64::try_from(aggregates).unwrap() * of_each;
    let mut programs = [
        ("relay", "0", line.start("relay", "0").await),
        ("consumer", "0", line.start("consumer", "0").await),
        ("consumer", "1", line.start("consumer", "1").await),
    ];
    let writing = async {
        for _ in 0..10 {
            orders(&producer, aggregates / 10, of_each).await;
        }
    };
    let killing = async {
        for _ in 0..scale(4, 30) {
            // The rhythm of the kills, and nothing that is waited for.
            tokio::time::sleep(Duration::from_millis(chance.random_range(1_000..3_000))).await;
            let (role, part, child) = &mut programs[chance.random_range(0..3)];
            child.kill().await;
            *child = line.start(role, part).await;
        }
    };
    tokio::join!(writing, killing);
    let [relay, mut one, mut other] = programs.map(|(_, _, child)| child);
    one.kill().await;
    other.kill().await;
    // Together they have the rest to do. A commit of one that was killed may still come.
    let (mut one, mut other) = (line.start("consumer", "0").await, line.start("consumer", "1").await);
    while consumer.count("SELECT count(*) FROM effects").await < all {
        let has_applied = |line: &str| line.starts_with("applied ");
        tokio::select! {
            _ = one.hear(has_applied) => {}
            _ = other.hear(has_applied) => {}
        }
    }
    let count = async |sql: &str| consumer.count(sql).await;
    let lost = all - count("SELECT count(*) FROM (SELECT DISTINCT aggregate_id, sequence FROM effects) e").await;
    let twice = count("SELECT count(*) FROM effects").await - all;
    let inversions = count(
        "SELECT count(*) FROM (SELECT sequence - lag(sequence, 1, 0::bigint) OVER (PARTITION BY aggregate_id ORDER BY nth) AS step
         FROM effects) e WHERE step <> 1",
    );
    let (inversions, parked) = (inversions.await, count("SELECT count(*) FROM consumer_parked").await);
    tell(&format!(
        "{broker}: committed={all} lost={lost} inversions={inversions} double_effects={twice} parked={parked}"
    ));
    assert_eq!((lost, inversions, twice, parked), (0, 0, 0, 0), "seed {seed}");
    drop(relay);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn kafka() {
    let kafka = Kafka::start().await;
    survives("kafka", 0, &kafka.destination()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn nats() {
    let nats = Nats::start().await;
    survives("nats", nats.port(), "").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn rabbitmq() {
    let rabbit = Rabbit::start().await;
    survives("rabbitmq", rabbit.port(), rabbit.exchange()).await;
    rabbit.clean().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn redis() {
    let redis = Redis::start().await;
    survives("redis", redis.port(), "").await;
}
