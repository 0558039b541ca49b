//! Several instances of a consumer divide the work, and NATS survives the loss of a node.

use std::time::Duration;

use outbox_brokers::{NatsPublisher, NatsSource, async_nats};
use outbox_runtime::{
    consumer::ConsumerStatus,
    testing::conformance::Broker,
    transport::{Publisher, Source},
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{add, effects, event, make_ledger},
    wait::within,
};
use tokio::{sync::watch, task::JoinSet, time::sleep};

use super::{
    adapters::{Kafka, Nats, Rabbit, Redis},
    from_beginning,
};
use crate::brokers::server::Server;

/// Enough to use nearly every partition.
const AGGREGATES: i64 = 128;

struct Group<P> {
    db: TestDb,
    publisher: P,
    members: Vec<watch::Receiver<ConsumerStatus>>,
    tasks: JoinSet<Result<(), outbox_runtime::consumer::ConsumerError>>,
    sequence: i64,
}

impl<P: Publisher> Group<P> {
    async fn new(publisher: P) -> Self {
        let db = TestDb::new(Kind::Postgres).await;
        make_ledger(&db.conn).await;
        Self { db, publisher, members: Vec::new(), tasks: JoinSet::new(), sequence: 0 }
    }

    fn join(&mut self, source: impl Source + 'static) {
        let consumer = from_beginning(self.db.conn.clone(), "ledger").on(add::<1>);
        self.members.push(consumer.status());
        self.tasks.spawn(consumer.run(source));
    }

    /// Publishes one event per aggregate, and returns how many of them each member applied.
    async fn round(&mut self) -> Vec<u64> {
        let applied = |group: &Self| group.members.iter().map(|status| status.borrow().applied).collect::<Vec<_>>();
        let before = applied(self);
        self.sequence += 1;
        for aggregate in 0..AGGREGATES {
            let event = event(&aggregate.to_string(), self.sequence);
            within(async {
                while self.publisher.publish(&event).await.is_err() {
                    sleep(Duration::from_millis(100)).await;
                }
            })
            .await;
        }
        self.db.until("SELECT count(*) FROM ledger", self.sequence * AGGREGATES).await;
        applied(self).iter().zip(before).map(|(after, before)| after - before).collect()
    }

    /// Adds the members one by one, and publishes until each of them applies a tenth of a round.
    async fn share<S: Source + 'static>(&mut self, source: impl AsyncFn(usize) -> S) {
        for index in 0..3 {
            self.join(source(index).await);
            while self.round().await.iter().any(|applied| *applied < AGGREGATES.unsigned_abs() / 10) {
                assert!(self.sequence < 200, "the instances do not share the work: {:?}", self.round().await);
                sleep(Duration::from_millis(200)).await;
            }
        }
        self.check_order().await;
    }

    async fn check_order(&self) {
        for aggregate in 0..AGGREGATES {
            assert_eq!(effects(&self.db.conn, &aggregate.to_string()).await, (1..=self.sequence).collect::<Vec<_>>());
        }
    }
}

async fn check(broker: &impl Broker<Source: 'static>) {
    let source = async |_| broker.source("ledger").await.unwrap();
    let mut group = Group::new(broker.publisher().await.unwrap()).await;
    group.share(source).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn three_instances_share_nats() {
    check(&Nats::start().await).await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn three_instances_share_redis() {
    check(&Redis::start().await).await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn three_instances_share_rabbitmq() {
    let rabbit = Rabbit::start().await;
    check(&rabbit).await;
    rabbit.clean().await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn three_instances_share_kafka() {
    check(&Kafka::start().await.subscribing()).await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn nats_cluster_continues_after_its_stream_leader_is_killed() {
    let nodes = Server::start_nats_cluster().await;
    let addresses: Vec<_> = nodes.iter().map(|node| format!("127.0.0.1:{}", node.port)).collect();
    // Each client starts on another node, so that one of them loses its connection.
    let connect = async |first: usize| {
        let options = async_nats::ConnectOptions::new().retain_servers_order();
        options.connect([&addresses[first..], &addresses[..first]].concat()).await.unwrap()
    };
    let context = async_nats::jetstream::new(connect(0).await);
    let config = async_nats::jetstream::stream::Config {
        name: "outbox".into(),
        subjects: vec!["outbox.*".into()],
        num_replicas: nodes.len(),
        ..Default::default()
    };
    // The cluster has to elect a leader first.
    while context.create_stream(config.clone()).await.is_err() {
        sleep(Duration::from_millis(200)).await;
    }
    let source = async |node| NatsSource::new(connect(node).await).ack_wait(Duration::from_secs(2));
    let mut group = Group::new(NatsPublisher::new(connect(0).await)).await;
    group.share(source).await;

    let stream = context.get_stream("outbox").await.unwrap();
    let leader = stream.cached_info().cluster.clone().unwrap().leader.unwrap();
    nodes.iter().find(|node| node.port.to_string() == leader).unwrap().kill().await;
    for _ in 0..3 {
        group.round().await;
    }
    group.check_order().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn nats_source_reads_a_backlog_of_maximum_size_messages() {
    let nats = Nats::start().await;
    let mut group = Group::new(nats.publisher().await.unwrap()).await;
    for sequence in 1..=20 {
        let mut large = event("a", sequence);
        large.payload["note"] = "x".repeat(if sequence % 3 == 0 { 10 } else { 1_040_000 }).into();
        group.publisher.publish(&large).await.unwrap();
    }
    group.join(NatsSource::new(nats.client().await).ack_wait(Duration::from_mins(5)));
    group.db.until("SELECT count(*) FROM ledger", 20).await;
}

/// A consumer stops reading when its buffer is full, for example because it cannot reach its database.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn nats_instance_that_stops_reading_loses_its_partitions() {
    let nats = Nats::start().await;
    let mut stuck = nats.source("ledger").await.unwrap();
    stuck.connect(&super::reordering("ledger")).await.unwrap();
    let mut group = Group::new(nats.publisher().await.unwrap()).await;
    group.join(nats.source("ledger").await.unwrap());
    group.round().await;
}
