//! Repeatedly kills the relay and consumers of each broker. No event may be lost, applied twice or applied out of
//! order.

use std::time::Duration;

use outbox_test_support::{
    Kind, TestDb,
    child::Child,
    fixtures,
    load::{report, scale},
    relay::save_orders,
};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

use super::adapters::{Kafka, Nats, Rabbit, Redis};

const PROGRAM: &str = "brokers::program::child_process";

struct Pipeline<'a> {
    broker: &'a str,
    port: String,
    destination: &'a str,
    producer: &'a TestDb,
    consumer: &'a TestDb,
}

impl Pipeline<'_> {
    async fn start(&self, role: &str, instance: &str) -> Child {
        let url = if role == "relay" { &self.producer.url } else { &self.consumer.url };
        let settings = [
            ("BROKER", self.broker),
            ("PORT", &*self.port),
            ("DESTINATION", self.destination),
            ("ROLE", role),
            ("INSTANCE", instance),
            ("URL", url),
        ];
        let mut child = Child::start_program(PROGRAM, &settings, &[]);
        child.wait_for_line(|line| line.starts_with("relay ") || line.starts_with("applied ")).await;
        child
    }
}

async fn assert_survives_kills(broker: &str, port: u16, destination: &str) {
    let seed = std::env::var("OUTBOX_TEST_SEED").map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    report(&format!("OUTBOX_TEST_SEED={seed}"));
    let mut rng = StdRng::seed_from_u64(seed);
    let producer = TestDb::new(Kind::Postgres).await;
    let consumer = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&producer).await;
    consumer.run("CREATE TABLE effects (nth bigserial PRIMARY KEY, aggregate_id text, sequence bigint)").await;
    let pipeline = Pipeline { broker, port: port.to_string(), destination, producer: &producer, consumer: &consumer };
    let (aggregates, events_per_aggregate) = scale((250, 20), (5_000, 20));
    let total = i64::try_from(aggregates).unwrap() * events_per_aggregate;
    let mut processes = [
        ("relay", "0", pipeline.start("relay", "0").await),
        ("consumer", "0", pipeline.start("consumer", "0").await),
        ("consumer", "1", pipeline.start("consumer", "1").await),
    ];
    let writing = async {
        for _ in 0..10 {
            save_orders(&producer, aggregates / 10, events_per_aggregate).await;
        }
    };
    let killing = async {
        for _ in 0..scale(4, 30) {
            // This sleep only spaces out the kills.
            tokio::time::sleep(Duration::from_millis(rng.random_range(1_000..3_000))).await;
            let (role, instance, child) = &mut processes[rng.random_range(0..3)];
            child.kill().await;
            *child = pipeline.start(role, instance).await;
        }
    };
    tokio::join!(writing, killing);
    let [relay, mut first, mut second] = processes.map(|(_, _, child)| child);
    first.kill().await;
    second.kill().await;
    // Two new consumers apply the remaining events. Count them in the database, because a commit from a killed consumer
    // may still complete.
    let mut first = pipeline.start("consumer", "0").await;
    let mut second = pipeline.start("consumer", "1").await;
    while consumer.count("SELECT count(*) FROM effects").await < total {
        let has_applied = |line: &str| line.starts_with("applied ");
        tokio::select! {
            _ = first.wait_for_line(has_applied) => {}
            _ = second.wait_for_line(has_applied) => {}
        }
        // The consumers print a line per transaction. Counting after each would fill their pipes and block them.
        let reading = async { tokio::join!(first.read_to_end(), second.read_to_end()) };
        let _ = tokio::time::timeout(Duration::from_secs(1), reading).await;
    }
    let count = async |sql: &str| consumer.count(sql).await;
    let lost = total - count("SELECT count(*) FROM (SELECT DISTINCT aggregate_id, sequence FROM effects) e").await;
    let duplicates = count("SELECT count(*) FROM effects").await - total;
    let inversions = count(
        "SELECT count(*) FROM (SELECT sequence - lag(sequence, 1, 0::bigint) \
         OVER (PARTITION BY aggregate_id ORDER BY nth) AS step
         FROM effects) e WHERE step <> 1",
    );
    let inversions = inversions.await;
    let parked = count("SELECT count(*) FROM outbox_consumer_parked").await;
    report(&format!(
        "{broker}: committed={total} lost={lost} inversions={inversions} double_effects={duplicates} parked={parked}"
    ));
    assert_eq!((lost, inversions, duplicates, parked), (0, 0, 0, 0), "seed {seed}");
    drop(relay);
}

#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn kafka() {
    let kafka = Kafka::start().await;
    assert_survives_kills("kafka", 0, &kafka.destination()).await;
}

#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn nats() {
    let nats = Nats::start().await;
    assert_survives_kills("nats", nats.port(), "").await;
}

#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn rabbitmq() {
    let rabbit = Rabbit::start().await;
    assert_survives_kills("rabbitmq", rabbit.port(), rabbit.exchange()).await;
    rabbit.clean().await;
}

#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn redis() {
    let redis = Redis::start().await;
    assert_survives_kills("redis", redis.port(), "").await;
}
