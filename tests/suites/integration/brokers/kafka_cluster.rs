//! Three Apache Kafka nodes with `min.insync.replicas=2`, under load. Each test has one consumer per group protocol.

use std::time::Duration;

use futures_util::future::join_all;
use outbox_brokers::{
    KafkaPublisher,
    rdkafka::admin::{AdminOptions, NewPartitions},
};
use outbox_runtime::{
    Relay,
    consumer::{ConsumerError, ConsumerStatus},
    transport::{PublishError, Publisher as _, Source as _, StartFrom},
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{add, event, make_ledger, until},
    wait::within,
};
use sea_orm::ConnectionTrait as _;
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{sleep, timeout},
};

use super::{
    from_beginning,
    kafka::{Kafka, admin},
};
use crate::brokers::server::Server;

const PROTOCOLS: [&str; 2] = ["classic", "consumer"];
const PAUSE: Duration = Duration::from_millis(500);

struct Member {
    status: watch::Receiver<ConsumerStatus>,
    task: JoinHandle<Result<(), ConsumerError>>,
}

/// A writer, relays and two consumers.
struct Pipeline {
    kafka: Kafka,
    db: TestDb,
    relays: Vec<Relay>,
    members: Vec<Member>,
    writer: JoinHandle<()>,
    is_writing: watch::Sender<bool>,
}

impl Pipeline {
    async fn start() -> Self {
        let kafka = Kafka::on(Server::start_kafka_cluster().await).with_topic(4).await;
        let db = TestDb::new(Kind::Postgres).await;
        make_ledger(&db.conn).await;
        let conn = db.connect_with(1).await;
        let (is_writing, continues) = watch::channel(true);
        let writer = tokio::spawn(async move {
            let append = r#"SELECT outbox_append('tally', id::text, 'ledger.added', 1, '{"amount": 1}')
                            FROM generate_series(1, 37) id"#;
            while *continues.borrow() {
                conn.execute_unprepared(append).await.unwrap();
                sleep(PAUSE).await;
            }
        });
        let mut pipeline = Self { kafka, db, relays: Vec::new(), members: Vec::new(), writer, is_writing };
        pipeline.add_relay().await;
        pipeline.add_members().await;
        pipeline.catch_up().await;
        pipeline
    }

    async fn add_relay(&mut self) {
        let publisher = KafkaPublisher::new(self.kafka.config()).unwrap();
        let relay = Relay::builder(self.db.conn.clone(), publisher).start().await.unwrap();
        drop(within(relay.status().wait_for(|status| status.published > 0)).await.unwrap());
        self.relays.push(relay);
    }

    /// Adds an instance to each consumer, and waits until it has applied an event.
    async fn add_members(&mut self) {
        for protocol in PROTOCOLS {
            let consumer =
                from_beginning(self.db.connect().await, protocol).start_from(StartFrom::Beginning).on(add::<1>);
            let mut status = consumer.status();
            let task = tokio::spawn(consumer.run(self.kafka.member_with(protocol)));
            until(&mut status, |status| status.applied > 0).await;
            self.members.push(Member { status, task });
        }
    }

    /// Waits a minute at most until both consumers have applied the events that are saved in the next two seconds.
    async fn catch_up(&self) {
        sleep(4 * PAUSE).await;
        let last = self.db.count("SELECT max(aggregate_sequence) FROM outbox_events").await;
        let saved =
            self.db.count(&format!("SELECT count(*) FROM outbox_events WHERE aggregate_sequence <= {last}")).await;
        let applied = async {
            while self.db.count(&format!("SELECT count(*) FROM ledger WHERE seq <= {last}")).await < 2 * saved {
                sleep(PAUSE).await;
            }
        };
        timeout(Duration::from_mins(1), applied).await.unwrap_or_else(|_| {
            let members: Vec<_> = self.members.iter().map(|member| *member.status.borrow()).collect();
            panic!("the consumers are behind: {members:?} {:?}", self.relays[0].status());
        });
    }

    /// Stops the writer, and checks that each consumer has applied each event once and in order.
    async fn finish(mut self) {
        self.is_writing.send_replace(false);
        (&mut self.writer).await.unwrap();
        self.catch_up().await;
        assert_eq!(self.db.rows("ledger").await, 2 * self.db.rows("outbox_events").await);
        let misplaced = "SELECT count(*) FROM (SELECT seq, row_number() OVER (PARTITION BY consumer, aggregate \
                         ORDER BY id) AS nth FROM ledger) effects WHERE seq <> nth";
        assert_eq!(self.db.count(misplaced).await, 0);
        self.db.until("SELECT count(*) FROM outbox_consumer_parked", 0).await;
        self.db.until("SELECT count(*) FROM outbox_pending", 0).await;
    }

    /// Returns the leader of the first partition, once every replica is in sync.
    async fn leader(&self) -> &Server {
        within(async {
            loop {
                let metadata =
                    admin(&self.kafka.config()).inner().fetch_metadata(None, Duration::from_secs(20)).unwrap();
                let topics = metadata.topics();
                if topics.iter().all(|topic| topic.partitions().iter().all(|partition| partition.isr().len() == 3)) {
                    let id = topics.iter().find(|topic| topic.name() == "outbox").unwrap().partitions()[0].leader();
                    let port = metadata.brokers().iter().find(|broker| broker.id() == id).unwrap().port();
                    return self.kafka.nodes().iter().find(|node| i32::from(node.port) == port).unwrap();
                }
                sleep(PAUSE).await;
            }
        })
        .await
    }
}

#[stage(clusters)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delivery_continues_without_a_killed_leader() {
    let mut pipeline = Pipeline::start().await;
    pipeline.leader().await.kill().await;
    pipeline.catch_up().await;
    pipeline.add_relay().await;
    pipeline.finish().await;
}

#[stage(clusters)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_wait_in_the_outbox_while_the_quorum_is_lost() {
    let pipeline = Pipeline::start().await;
    let db = &pipeline.db;
    let lost = &pipeline.kafka.nodes()[..2];
    join_all(lost.iter().map(Server::kill)).await;
    let saved = db.rows("outbox_events").await;
    // Exceeds the publish timeout and the relay's lease.
    sleep(Duration::from_secs(20)).await;
    let published = db.count("SELECT (SELECT count(*) FROM outbox_events) - count(*) FROM outbox_pending").await;
    assert!(published <= saved, "one replica acknowledged {} events", published - saved);
    join_all(lost.iter().map(Server::restart)).await;
    pipeline.finish().await;
}

#[stage(clusters)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delivery_continues_during_a_rolling_restart() {
    let pipeline = Pipeline::start().await;
    for node in pipeline.kafka.nodes() {
        pipeline.leader().await;
        node.stop().await;
        pipeline.catch_up().await;
        node.restart().await;
    }
    pipeline.finish().await;
}

/// The first relay keeps using four partitions, while the second uses nine.
#[stage(clusters)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_on_added_partitions_are_applied_in_order() {
    let mut pipeline = Pipeline::start().await;
    pipeline.add_members().await;
    let admin = admin(&pipeline.kafka.config());
    admin.create_partitions([&NewPartitions::new("outbox", 9)], &AdminOptions::new()).await.unwrap().remove(0).unwrap();
    pipeline.catch_up().await;
    pipeline.add_relay().await;
    pipeline.catch_up().await;
    let length = |partition| admin.inner().fetch_watermarks("outbox", partition, Duration::from_secs(20)).unwrap().1;
    assert!((4..9).map(length).sum::<i64>() > 0, "no event has used an added partition");
    pipeline.finish().await;
}

#[stage(clusters)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn instances_join_and_leave_under_load() {
    let mut pipeline = Pipeline::start().await;
    pipeline.add_members().await;
    for _ in 0..3 {
        pipeline.add_members().await;
        pipeline.members.drain(..PROTOCOLS.len()).for_each(|member| member.task.abort());
        pipeline.catch_up().await;
    }
    pipeline.finish().await;
}

#[stage(clusters)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn size_limit_of_the_topic_rejects_only_the_large_event() {
    let kafka = Kafka::on(Server::start_kafka_cluster().await).with_topic(1).await;
    kafka.configure_topic("max.message.bytes", "10000").await;
    let mut config = kafka.config();
    // The small events form a batch that also exceeds the limit.
    config.set("linger.ms", "500").set("message.timeout.ms", "60000");
    let publisher = KafkaPublisher::new(config).unwrap();
    publisher.publish(&event("first", 1)).await.unwrap();
    let mut events: Vec<_> = (0..100).map(|aggregate| event(&aggregate.to_string(), 1)).collect();
    events[50].payload = serde_json::json!({ "note": "x".repeat(20_000) });
    let mut results = join_all(events.iter().map(|event| publisher.publish(event))).await;
    let large = results.remove(50);
    assert!(matches!(large, Err(PublishError::Rejected { retryable: true, .. })), "{large:?}");
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    kafka.configure_topic("max.message.bytes", "100000").await;
    within(async { while publisher.publish(&events[50]).await.is_err() {} }).await;
}

#[stage(clusters)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disconnected_source_has_left_its_group() {
    let kafka = Kafka::private().await;
    let publisher = KafkaPublisher::new(kafka.config()).unwrap();
    let admin = admin(&kafka.config());
    within(async { while publisher.publish(&event("first", 1)).await.is_err() {} }).await;
    let members = || {
        let list = admin.inner().fetch_group_list(Some("billing"), Duration::from_secs(20)).unwrap();
        list.groups()[0].members().len()
    };
    let mut source = kafka.member_with("classic").group("billing");
    within(async { while source.next().await.is_err() {} }).await;
    assert_eq!(members(), 1);
    within(source.disconnect()).await;
    assert_eq!(members(), 0);
}
