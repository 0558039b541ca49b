//! A broker's group belongs to one consumer.

use chrono::{TimeDelta, Utc};
use outbox_brokers::{KafkaSource, NatsSource, RabbitConnector, RabbitSource, RedisSource};
use outbox_runtime::{
    Consumer, Delivery, Envelope, Tx,
    testing::conformance::Broker,
    transport::{ConsumerInfo, Publisher as _, Source, StartFrom},
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{self, Added, until},
    wait::within,
};

use super::{
    adapters::{Kafka, Nats, Rabbit, Redis},
    from_beginning,
};

/// Returns an event that has just occurred.
pub(super) fn event(aggregate: &str, sequence: i64) -> Envelope {
    let mut event = consumer::event(aggregate, sequence);
    event.context.occurred_at = Utc::now();
    event
}

pub(super) async fn accept(_: Added, _: Delivery, _: &Tx) -> Result<(), outbox_runtime::HandlerError> {
    Ok(())
}

/// The consumers have separate databases, so only the broker can reveal the conflict.
async fn assert_second_consumer_is_refused(broker: &impl Broker) {
    let first = TestDb::new(Kind::Sqlite).await;
    let second = TestDb::new(Kind::Sqlite).await;
    let publisher = broker.publisher().await.unwrap();
    let mail = Consumer::builder(first.conn.clone(), "mail").on(accept);
    let mut status = mail.status();
    tokio::spawn(mail.run(broker.source("mail").await.unwrap()));
    until(&mut status, |status| status.health().ready).await;
    publisher.publish(&event("first", 1)).await.unwrap();
    until(&mut status, |status| status.applied == 1).await;

    for name in ["search", "mail"] {
        let other = Consumer::builder(second.conn.clone(), name).on(accept);
        let error = within(other.run(broker.source("mail").await.unwrap())).await.unwrap_err();
        let error = format!("{:#}", anyhow::Error::from(error));
        let (refused, owner) = error.split_once("cannot use group").unwrap_or_else(|| panic!("{error}"));
        assert!(refused.contains(&format!("`{name}`")) && owner.contains("mail"), "{error}");
    }
    for id in 0..40 {
        publisher.publish(&event(&id.to_string(), 1)).await.unwrap();
    }
    until(&mut status, |status| status.applied == 41).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn second_consumer_is_refused_on_nats() {
    assert_second_consumer_is_refused(&Nats::start().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn second_consumer_is_refused_on_redis() {
    assert_second_consumer_is_refused(&Redis::start().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn second_consumer_is_refused_on_rabbitmq() {
    let rabbit = Rabbit::start().await;
    assert_second_consumer_is_refused(&rabbit).await;
    rabbit.clean().await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn second_consumer_is_refused_on_kafka() {
    assert_second_consumer_is_refused(&Kafka::start().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn start_from_now_skips_nothing_after_the_group_is_lost() {
    let nats = Nats::start().await;
    let db = TestDb::new(Kind::Sqlite).await;
    let publisher = nats.publisher().await.unwrap();
    for group in ["lost", "replacement"] {
        let mail = Consumer::builder(db.conn.clone(), "mail").start_from(StartFrom::Now).on(accept);
        let mut status = mail.status();
        let run = tokio::spawn(mail.run(nats.source(group).await.unwrap()));
        until(&mut status, |status| status.health().ready).await;
        if group == "lost" {
            publisher.publish(&event("a", 1)).await.unwrap();
        }
        until(&mut status, |status| status.applied == 1).await;
        run.abort();
        assert!(run.await.unwrap_err().is_cancelled());
        publisher.publish(&event("b", 1)).await.unwrap();
    }
}

/// Runs a consumer that starts from now between the first and second events of 8 aggregates, in the group `lost`.
async fn start_between_events(broker: &impl Broker, db: &TestDb) {
    let publisher = broker.publisher().await.unwrap();
    for id in 0..8 {
        publisher.publish(&event(&id.to_string(), 1)).await.unwrap();
    }
    // Timestamps have a resolution of one millisecond.
    tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    let mail = Consumer::builder(db.conn.clone(), "mail").start_from(StartFrom::Now).on(accept);
    let run = tokio::spawn(mail.run(broker.source("lost").await.unwrap()));
    db.until("SELECT count(*) FROM outbox_consumer_registry WHERE json_type(record, '$.input.broker') = 'object'", 1)
        .await;
    run.abort();
    assert!(run.await.unwrap_err().is_cancelled());
    for id in 0..8 {
        publisher.publish(&event(&id.to_string(), 2)).await.unwrap();
    }
}

async fn assert_lost_group_resumes_at_the_first_start(broker: &impl Broker) {
    let db = TestDb::new(Kind::Sqlite).await;
    start_between_events(broker, &db).await;
    let mail = Consumer::builder(db.conn.clone(), "mail").start_from(StartFrom::Now).on(accept);
    let mut status = mail.status();
    tokio::spawn(mail.run(broker.source("replacement").await.unwrap()));
    let status = until(&mut status, |status| status.applied >= 8).await;
    assert_eq!((status.applied, status.joined_mid_stream, status.before_start), (8, 8, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn lost_group_resumes_at_the_first_start_on_nats() {
    assert_lost_group_resumes_at_the_first_start(&Nats::start().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn lost_group_resumes_at_the_first_start_on_redis() {
    assert_lost_group_resumes_at_the_first_start(&Redis::start().await).await;
}

/// The mock cluster cannot look up timestamps.
#[stage(kafka)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_group_resumes_at_the_first_start_on_kafka() {
    assert_lost_group_resumes_at_the_first_start(&Kafka::start().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn lost_group_drops_older_events_if_kafka_cannot_look_up_timestamps() {
    let kafka = Kafka::mock().await;
    let db = TestDb::new(Kind::Sqlite).await;
    start_between_events(&kafka, &db).await;
    let mail = Consumer::builder(db.conn.clone(), "mail").start_from(StartFrom::Now).on(accept);
    let mut status = mail.status();
    tokio::spawn(mail.run(kafka.source("replacement").await.unwrap()));
    let status = until(&mut status, |status| status.applied + status.before_start >= 16).await;
    assert_eq!((status.applied, status.before_start), (8, 8));
}

/// The group has no offsets, as if they had expired during a pause.
#[stage(kafka)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kafka_source_that_left_its_group_does_not_restart_at_the_oldest_event() {
    let kafka = Kafka::start().await;
    let mut config = kafka.config();
    let publisher = kafka.publisher().await.unwrap();
    config.set("session.timeout.ms", "6000").set("heartbeat.interval.ms", "500").set("max.poll.interval.ms", "6000");
    let mut source = KafkaSource::new(config, &[kafka.topic()]).unwrap();
    let mut info = ConsumerInfo::new(kafka.group("mail"));
    info.started_at = Some(Utc::now() + TimeDelta::seconds(16));
    within(async { while source.connect(&info).await.is_err() {} }).await;
    publisher.publish(&event("a", 1)).await.unwrap();
    // Exceeds the poll interval plus the ten seconds between checks of the group.
    tokio::time::sleep(std::time::Duration::from_millis(16_100)).await;
    publisher.publish(&event("a", 2)).await.unwrap();
    let first = within(async {
        loop {
            if let Ok(received) = source.next().await {
                break received.unwrap();
            }
        }
    });
    assert_eq!(first.await.envelope().context.aggregate_sequence, 2);
}

async fn assert_each_consumer_has_its_own_group<S: Source + 'static>(broker: &impl Broker, source: impl Fn() -> S) {
    let db = TestDb::new(Kind::Sqlite).await;
    let publisher = broker.publisher().await.unwrap();
    let mut statuses = ["mail", "search"].map(|name| {
        let consumer = Consumer::builder(db.conn.clone(), format!("{name}-{}", std::process::id())).on(accept);
        let status = consumer.status();
        tokio::spawn(consumer.run(source()));
        status
    });
    for status in &mut statuses {
        until(status, |status| status.health().ready).await;
    }
    for id in 0..41 {
        publisher.publish(&event(&id.to_string(), 1)).await.unwrap();
    }
    for status in &mut statuses {
        until(status, |status| status.applied == 41).await;
    }
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn sources_take_their_group_from_the_consumer() {
    let nats = Nats::start().await;
    let redis = Redis::start().await;
    let rabbit = Rabbit::start().await;
    let client = nats.client().await;
    assert_each_consumer_has_its_own_group(&nats, || NatsSource::new(client.clone())).await;
    assert_each_consumer_has_its_own_group(&redis, || RedisSource::new(redis.client())).await;
    let source = || RabbitSource::new(RabbitConnector::new(rabbit.address())).exchange(rabbit.exchange());
    assert_each_consumer_has_its_own_group(&rabbit, source).await;
    rabbit.clean().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn kafka_source_takes_its_group_from_the_consumer() {
    let kafka = Kafka::start().await;
    assert_each_consumer_has_its_own_group(&kafka, || kafka.member()).await;
}

/// Neither consumer can see the other's claim when it starts.
async fn assert_simultaneous_start_is_refused(broker: &impl Broker) {
    let db = TestDb::new(Kind::Sqlite).await;
    broker.publisher().await.unwrap().publish(&event("first", 1)).await.unwrap();
    let run = async |name| {
        from_beginning(db.conn.clone(), name).on(accept).run(broker.source("mail").await.unwrap()).await.unwrap_err()
    };
    let (error, ..) =
        within(futures_util::future::select_all(["mail", "search"].map(|name| Box::pin(run(name))))).await;
    assert!(format!("{:#}", anyhow::Error::from(error)).contains("cannot use group"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn consumers_that_start_together_do_not_share_a_group_on_nats() {
    assert_simultaneous_start_is_refused(&Nats::start().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn consumers_that_start_together_do_not_share_a_group_on_kafka() {
    assert_simultaneous_start_is_refused(&Kafka::start().await).await;
}

/// The first instance stops before it has received anything, so only subscribing can have stored its position.
async fn assert_start_from_now_skips_only_older_events(broker: &impl Broker) {
    let db = TestDb::new(Kind::Sqlite).await;
    let publisher = broker.publisher().await.unwrap();
    for id in 0..8 {
        // RabbitMQ refuses an event that no queue receives.
        let _ = publisher.publish(&event(&id.to_string(), 1)).await;
    }
    let mut first = broker.source("mail").await.unwrap();
    let mut info = ConsumerInfo::new("mail");
    info.start_from = StartFrom::Now;
    within(async { while first.connect(&info).await.is_err() {} }).await;
    drop(first);
    for id in 0..8 {
        publisher.publish(&event(&id.to_string(), 2)).await.unwrap();
    }
    // With this start, the consumer would apply the first events if it received them.
    let start = StartFrom::At(Utc::now() - TimeDelta::hours(1));
    let mail = Consumer::builder(db.conn.clone(), "mail").start_from(start).on(accept);
    let mut status = mail.status();
    tokio::spawn(mail.run(broker.source("mail").await.unwrap()));
    until(&mut status, |status| status.applied >= 8).await;
    let status = status.borrow();
    assert_eq!((status.applied, status.joined_mid_stream, status.conflicts), (8, 8, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn start_from_now_skips_only_older_events_on_nats() {
    assert_start_from_now_skips_only_older_events(&Nats::start().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn start_from_now_skips_only_older_events_on_redis() {
    assert_start_from_now_skips_only_older_events(&Redis::start().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn start_from_now_skips_only_older_events_on_kafka() {
    assert_start_from_now_skips_only_older_events(&Kafka::start().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn start_from_now_skips_only_older_events_on_rabbitmq() {
    let rabbit = Rabbit::start().await;
    assert_start_from_now_skips_only_older_events(&rabbit).await;
    rabbit.clean().await;
}

/// The broker may be unreachable when a consumer first starts.
async fn assert_late_subscription_begins_at_the_start(broker: &impl Broker) {
    let mut info = ConsumerInfo::new("mail");
    info.start_from = StartFrom::Now;
    info.started_at = Some(Utc::now() - TimeDelta::seconds(1));
    let published = event("a", 1);
    broker.publisher().await.unwrap().publish(&published).await.unwrap();
    let mut source = broker.source("mail").await.unwrap();
    within(async { while source.connect(&info).await.is_err() {} }).await;
    let received = within(source.next()).await.unwrap().unwrap();
    assert_eq!(received.envelope().context.event_id, published.context.event_id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn late_subscription_begins_at_the_start_on_nats() {
    assert_late_subscription_begins_at_the_start(&Nats::start().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn late_subscription_begins_at_the_start_on_redis() {
    assert_late_subscription_begins_at_the_start(&Redis::start().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn late_subscription_begins_at_the_start_on_kafka() {
    assert_late_subscription_begins_at_the_start(&Kafka::start().await).await;
}
