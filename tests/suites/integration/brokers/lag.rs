//! The lag that sources report, and their detection of dropped messages.

use std::{ops::Range, time::Duration};

use outbox_brokers::{
    PARTITIONS,
    async_nats::jetstream,
    rdkafka::producer::{FutureProducer, FutureRecord, Producer as _},
    redis,
};
use outbox_runtime::{
    testing::conformance::Broker,
    transport::{ConsumerInfo, DatabaseTransport, Lag, Publisher as _, Source},
};
use outbox_test_support::{TestDb, consumer::event, database_transport::append, wait::within};

use super::{
    adapters::{Kafka, Nats, Rabbit, Redis},
    server::Server,
};

async fn connect<B: Broker>(broker: &B) -> B::Source {
    let mut source = broker.source("billing").await.unwrap();
    within(source.connect(&ConsumerInfo::new("billing"))).await.unwrap();
    source
}

async fn publish(broker: &impl Broker, events: i64) {
    let publisher = broker.publisher().await.unwrap();
    for sequence in 1..=events {
        within(publisher.publish(&event("a", sequence))).await.unwrap();
    }
}

async fn until_lag(source: &impl Source, events: u64, has_lost_messages: bool) -> Lag {
    within(async {
        loop {
            match source.lag().unwrap().await {
                Ok(lag) if (lag.events, lag.has_lost_messages) == (events, has_lost_messages) => return lag,
                _ => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    })
    .await
}

fn is_drained(lag: &Lag) -> bool {
    !lag.partitions.is_empty() && lag.partitions.values().all(Range::is_empty)
}

async fn drain(source: &mut impl Source, events: usize) {
    for _ in 0..events {
        within(source.next()).await.unwrap().unwrap().acknowledge().await.unwrap();
    }
    until_lag(&*source, 0, false).await;
}

/// Checks a source without partitions. `prefetched` is the number of messages that the broker does not count.
async fn assert_lag(broker: &impl Broker, prefetched: u64) {
    let mut source = connect(broker).await;
    publish(broker, 20).await;
    assert!(until_lag(&source, 20 - prefetched, false).await.partitions.is_empty());
    drain(&mut source, 20).await;
}

/// Checks that only an acknowledgement passes a partition's end, and that it does so while later messages wait.
async fn assert_progress(broker: &impl Broker) {
    publish(broker, 1).await;
    let mut source = connect(broker).await;
    let delivery = within(source.next()).await.unwrap().unwrap();
    let lag = until_lag(&source, 1, false).await;
    let (name, first) = lag.partitions.iter().find(|(_, range)| !range.is_empty()).unwrap();

    within(broker.publisher().await.unwrap().publish(&event("a", 2))).await.unwrap();
    assert!(until_lag(&source, 2, false).await.partitions[name].start < first.end);
    delivery.acknowledge().await.unwrap();
    let busy = until_lag(&source, 1, false).await;
    assert!(busy.partitions[name].start >= first.end && !is_drained(&busy), "{busy:?}");
    drain(&mut source, 1).await;
    assert!(is_drained(&until_lag(&source, 0, false).await));
}

#[stage(extended)]
#[tokio::test]
async fn kafka_reports_its_progress() {
    assert_progress(&Kafka::start().await.subscribing()).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn nats_reports_its_progress() {
    assert_progress(&Nats::start().await).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn redis_reports_its_progress() {
    assert_progress(&Redis::start().await).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn emptied_and_deleted_redis_streams_are_drained() {
    let broker = Redis::start().await;
    let source = connect(&broker).await;
    let mut connection = broker.connection().await;
    publish(&broker, 3).await;
    assert!(!is_drained(&until_lag(&source, 3, false).await));
    let keys: Vec<_> = (0..PARTITIONS).map(|partition| format!("{{outbox}}:{partition}")).collect();
    for key in &keys {
        redis::cmd("XTRIM").arg(key).arg("MAXLEN").arg(0).query_async::<()>(&mut connection).await.unwrap();
    }
    assert!(is_drained(&until_lag(&source, 0, true).await));
    redis::cmd("DEL").arg(keys).query_async::<()>(&mut connection).await.unwrap();
    assert!(is_drained(&until_lag(&source, 0, false).await));
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn kafka_reports_its_lag() {
    assert_lag(&Kafka::start().await, 0).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn rabbitmq_reports_its_lag() {
    let broker = Rabbit::start().await;
    assert_lag(&broker, 16).await;
    broker.clean().await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn rabbitmq_reports_a_backlog_that_it_prefetches_when_connecting() {
    let broker = Rabbit::start().await;
    connect(&broker).await.disconnect().await;
    publish(&broker, 3).await;
    let mut source = connect(&broker).await;
    until_lag(&source, 3, false).await;
    drain(&mut source, 3).await;
    broker.clean().await;
}

#[stage(kafka)]
#[tokio::test]
async fn missing_kafka_topic_has_no_lag() {
    let kafka = Kafka::start().await;
    let missing = || Kafka::at(&format!("{}-missing", kafka.destination()));
    for broker in [missing(), missing().subscribing()] {
        until_lag(&connect(&broker).await, 0, false).await;
    }
}

/// Reads `source`, which must deliver nothing, until its lag satisfies `is_expected`.
async fn until_idle_lag(source: &mut impl Source, is_expected: impl Fn(&Lag) -> bool) {
    within(async {
        while !source.lag().unwrap().await.is_ok_and(|lag| is_expected(&lag)) {
            assert!(tokio::time::timeout(Duration::from_millis(200), source.next()).await.is_err());
        }
    })
    .await;
}

#[stage(kafka)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kafka_transactions_leave_no_lag() {
    const TIMEOUT: Duration = Duration::from_secs(30);
    let settings = "transaction.state.log.replication.factor=1\ntransaction.state.log.min.isr=1\n\
                    transaction.state.log.num.partitions=1\n";
    let kafka = Kafka::on(vec![Server::start_kafka(settings).await]).with_topic(1).await.subscribing();
    let producer: FutureProducer = kafka.config().set("transactional.id", "foreign").create().unwrap();
    producer.init_transactions(TIMEOUT).unwrap();
    let begin_and_send = async || {
        producer.begin_transaction().unwrap();
        producer.send(FutureRecord::to(kafka.topic()).key("a").payload("{}"), TIMEOUT).await.unwrap();
    };
    let ends_at = |lag: &Lag, end: u128| lag.partitions.values().any(|range| range.end == end);
    let mut source = connect(&kafka).await;

    // The message has offset 0, and the marker of its transaction has offset 1.
    begin_and_send().await;
    producer.commit_transaction(TIMEOUT).unwrap();
    let delivery = within(source.next()).await.unwrap().unwrap();
    // This outlasts a commit, which must not pass the unacknowledged message.
    assert!(tokio::time::timeout(Duration::from_secs(3), source.next()).await.is_err());
    until_lag(&source, 2, false).await;
    delivery.acknowledge().await.unwrap();
    until_idle_lag(&mut source, |lag| lag.events == 0 && is_drained(lag) && ends_at(lag, 2)).await;

    begin_and_send().await;
    producer.abort_transaction(TIMEOUT).unwrap();
    until_idle_lag(&mut source, |lag| lag.events == 0 && is_drained(lag) && ends_at(lag, 4)).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn nats_reports_its_lag_and_dropped_messages() {
    let broker = Nats::start().await;
    let context = jetstream::new(broker.client().await);
    let mut config = context.get_stream("outbox").await.unwrap().cached_info().config.clone();
    config.max_messages = 2;
    context.update_stream(config).await.unwrap();
    drop(connect(&broker).await);
    publish(&broker, 20).await;
    let mut source = connect(&broker).await;
    until_lag(&source, 2, true).await;
    drain(&mut source, 2).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn redis_reports_its_lag_and_dropped_messages() {
    let broker = Redis::start().await;
    let mut source = connect(&broker).await;
    publish(&broker, 20).await;
    until_lag(&source, 20, false).await;
    let mut connection = broker.connection().await;
    for partition in 0..PARTITIONS {
        let mut trim = redis::cmd("XTRIM");
        trim.arg(format!("{{outbox}}:{partition}")).arg("MAXLEN").arg(2);
        trim.query_async::<()>(&mut connection).await.unwrap();
    }
    until_lag(&source, 2, true).await;
    drain(&mut source, 2).await;
}

#[databases(sqlite, postgres, mariadb)]
async fn database_transport_reports_its_lag(db: TestDb) {
    let transport = DatabaseTransport::new(db.conn.clone());
    let mut source = transport.source();
    within(source.connect(&ConsumerInfo::new("billing"))).await.unwrap();
    for sequence in 1..=3 {
        append(&db.conn, &event("a", sequence)).await.unwrap();
    }
    until_lag(&source, 3, false).await;
    drain(&mut source, 3).await;
}
