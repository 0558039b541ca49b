//! Relays publish only to the broker whose identity is recorded for their outbox.

use std::{collections::HashSet, time::Duration};

use outbox_brokers::{HttpPublisher, RedisPublisher, async_nats::jetstream, redis};
use outbox_runtime::{
    Relay,
    admin::{self, repair::Audit, unstable::Severity},
    testing::conformance::Broker,
    transport::{ConsumerInfo, Publisher, Source as _},
};
use outbox_test_support::{
    Kind, TestDb, fixtures,
    publisher::Recorder,
    relay::{fast_relay, long_lease_relay, pending, save_orders},
    verify::finding,
    wait::within,
};

use super::{
    adapters::{Kafka, Nats, Rabbit, Redis},
    http::Receiver,
};
use crate::brokers::server::Server;

const PENDING: &str = "SELECT count(*) FROM outbox_pending";
const CLAIMED_LANES: &str = "SELECT count(*) FROM outbox_lanes WHERE claimed_by IS NOT NULL";

async fn outbox() -> TestDb {
    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    db
}

async fn start_relay(db: &TestDb, client: redis::Client) -> Relay {
    long_lease_relay(&db.conn, RedisPublisher::new(client)).start().await.unwrap()
}

/// Saves one event, and waits until a relay has published it.
async fn publish_one(db: &TestDb) {
    save_orders(db, 1, 1).await;
    db.until(PENDING, 0).await;
}

async fn until_refused(relay: &Relay) {
    let names_remedy =
        |reason: &str| reason.contains("has the identity") && reason.contains("`outbox reset-owner --reason TEXT`");
    let mut status = relay.status();
    let refused = status.wait_for(|status| {
        let health = status.health();
        !health.ready && health.reason.is_some_and(|reason| names_remedy(&reason))
    });
    drop(within(refused).await.unwrap());
}

async fn assert_accepted(db: &TestDb, publisher: impl Publisher) {
    let relay = long_lease_relay(&db.conn, publisher).start().await.unwrap();
    publish_one(db).await;
    relay.stop().await.unwrap();
}

async fn assert_refused(db: &TestDb, publisher: impl Publisher) {
    save_orders(db, 20, 1).await;
    let relay = long_lease_relay(&db.conn, publisher).start().await.unwrap();
    until_refused(&relay).await;
    relay.stop().await.unwrap();
    assert_eq!(pending(db).await, 20);
}

/// Reads the broker from its beginning until `count` distinct events have arrived.
async fn receive(broker: &impl Broker, count: usize) {
    let mut source = broker.source("billing").await.unwrap();
    let mut ids = HashSet::new();
    while ids.len() < count {
        let incoming = within(Box::pin(source.next())).await.unwrap().unwrap();
        ids.insert(incoming.envelope().context.event_id);
        incoming.acknowledge().await.unwrap();
    }
}

async fn assert_events_are_not_split<B: Broker>(recorded: &B, other: &B) {
    let db = outbox().await;
    // The publish timeout must exceed the clients' timeouts.
    let builder = |publisher: B::Publisher| {
        fast_relay(&db.conn, publisher).lease(Duration::from_secs(9)).publish_timeout(Duration::from_secs(7))
    };
    let first = builder(recorded.publisher().await.unwrap()).start().await.unwrap();
    // The identity is recorded even if the relay has nothing to publish.
    db.until("SELECT count(profile ->> 'identity') FROM outbox_owner", 1).await;
    publish_one(&db).await;
    let second = builder(other.publisher().await.unwrap()).start().await.unwrap();
    until_refused(&second).await;
    drop(within(second.status().wait_for(|status| status.standby && status.lanes == 0)).await.unwrap());

    save_orders(&db, 50, 2).await;
    drop(within(first.status().wait_for(|status| status.published >= 101)).await.unwrap());
    db.until(PENDING, 0).await;
    receive(recorded, 101).await;
    assert_eq!(second.status().borrow().published, 0);
    second.stop().await.unwrap();
    first.stop().await.unwrap();
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires Redis"]
async fn relays_with_different_redis_servers_do_not_split_the_events() {
    let recorded = Redis::start().await;
    let other = Redis::start().await;
    assert_events_are_not_split(&recorded, &other).await;
}

/// Uses mock clusters, because `tests/scripts/serve` gives every real one the same ID.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires Kafka"]
async fn relays_with_different_kafka_clusters_do_not_split_the_events() {
    let recorded = Kafka::mock().await;
    let other = Kafka::mock().await;
    assert_events_are_not_split(&recorded, &other).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires Redis"]
async fn redis_is_recognized_at_another_address_after_a_restart() {
    let redis = Redis::start().await;
    let db = outbox().await;
    let relay = start_relay(&db, redis.client()).await;
    publish_one(&db).await;
    relay.stop().await.unwrap();

    redis.interrupt().await.unwrap();
    redis.restore().await.unwrap();
    let relay = start_relay(&db, redis::Client::open(format!("redis://localhost:{}/", redis.port())).unwrap()).await;
    publish_one(&db).await;
    relay.stop().await.unwrap();
    receive(&redis, 2).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn emptied_redis_is_refused_until_the_owner_is_reset(db: TestDb) {
    fixtures::create_tables(&db).await;
    let server = Server::start_redis("--appendonly no").await;
    let redis = Redis::at(server.port);
    let relay = start_relay(&db, redis.client()).await;
    publish_one(&db).await;

    server.kill().await;
    save_orders(&db, 20, 1).await;
    drop(within(relay.status().wait_for(|status| status.broker_unavailable)).await.unwrap());
    server.restart().await;
    until_refused(&relay).await;
    assert_eq!(pending(&db).await, 20);

    db.until(CLAIMED_LANES, 0).await;
    admin::unstable::reset_owner(&db.conn, Audit::new("ada", "Redis lost its data")).await.unwrap();
    db.until(PENDING, 0).await;
    receive(&redis, 20).await;
    drop(within(relay.status().wait_for(|status| status.health().ready)).await.unwrap());
    relay.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires Redis"]
async fn resetting_the_owner_switches_to_another_redis() {
    let old = Redis::start().await;
    let new = Redis::start().await;
    let db = outbox().await;
    let relay = start_relay(&db, old.client()).await;
    publish_one(&db).await;
    relay.stop().await.unwrap();

    admin::unstable::reset_owner(&db.conn, Audit::new("ada", "new server")).await.unwrap();
    let relay = start_relay(&db, new.client()).await;
    publish_one(&db).await;
    relay.stop().await.unwrap();
    receive(&new, 1).await;

    save_orders(&db, 20, 1).await;
    let relay = start_relay(&db, old.client()).await;
    until_refused(&relay).await;
    relay.stop().await.unwrap();
    assert_eq!(pending(&db).await, 20);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires Redis"]
async fn redis_user_without_get_or_set_needs_a_broker_name() {
    for denied in ["-get", "-set"] {
        let redis = Redis::start().await;
        let db = outbox().await;
        let mut connection = redis.connection().await;
        redis::cmd("ACL").arg("SETUSER").arg("default").arg(denied).exec_async(&mut connection).await.unwrap();
        save_orders(&db, 1, 1).await;
        let relay = start_relay(&db, redis.client()).await;
        let names_remedy = |error: &str| error.contains("allow `GET` and `SET`") && error.contains("`broker_name`");
        let mut status = relay.status();
        drop(within(status.wait_for(|status| status.last_error.as_deref().is_some_and(names_remedy))).await.unwrap());
        relay.stop().await.unwrap();
        assert_eq!(pending(&db).await, 1);

        let named = long_lease_relay(&db.conn, RedisPublisher::new(redis.client())).broker_name("production");
        let relay = named.start().await.unwrap();
        db.until(PENDING, 0).await;
        relay.stop().await.unwrap();

        redis::cmd("ACL").arg("SETUSER").arg("default").arg("+@all").exec_async(&mut connection).await.unwrap();
        receive(&redis, 1).await;
    }
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn relays_with_different_nats_servers_do_not_split_the_events() {
    let recorded = Nats::start().await;
    let other = Nats::start().await;
    assert_events_are_not_split(&recorded, &other).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn nats_is_recognized_after_restarts_and_another_server_is_refused() {
    let db = outbox().await;
    let nats = Nats::start().await;
    assert_accepted(&db, nats.publisher().await.unwrap()).await;
    // An update between two restarts changes the stream's creation time.
    for max_messages in [1_000, 2_000] {
        nats.interrupt().await.unwrap();
        nats.restore().await.unwrap();
        let context = jetstream::new(nats.client().await);
        let mut config = context.get_stream("outbox").await.unwrap().cached_info().config.clone();
        config.max_messages = max_messages;
        context.update_stream(config).await.unwrap();
    }
    assert_accepted(&db, nats.publisher().await.unwrap()).await;
    let other = Nats::start().await;
    assert_refused(&db, other.publisher().await.unwrap()).await;
}

#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn rabbitmq_is_recognized_on_a_new_connection_and_another_server_is_refused() {
    let db = outbox().await;
    let rabbit = Rabbit::private(false).await;
    let mut source = rabbit.source("billing").await.unwrap();
    source.connect(&ConsumerInfo::new("billing")).await.unwrap();
    assert_accepted(&db, rabbit.publisher().await.unwrap()).await;
    let other = Rabbit::private(false).await;
    assert_accepted(&db, rabbit.publisher().await.unwrap()).await;
    assert_refused(&db, other.publisher().await.unwrap()).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn webhook_may_change_its_token_but_not_its_receiver(db: TestDb) {
    fixtures::create_tables(&db).await;
    let recorded = Receiver::start().await;
    assert_accepted(&db, HttpPublisher::new(recorded.url()).unwrap()).await;
    assert_accepted(&db, HttpPublisher::new(recorded.url().replace("secret", "rotated")).unwrap()).await;
    let other = Receiver::start().await;
    assert_refused(&db, HttpPublisher::new(other.url()).unwrap()).await;
    assert!(other.requests().is_empty());
    let unchecked = long_lease_relay(&db.conn, Recorder::new()).start().await.unwrap_err().to_string();
    assert!(unchecked.contains("not to `Destination::unchecked()`"), "{unchecked}");
}

#[stage(extended)]
#[tokio::test]
async fn relay_with_a_changed_webhook_path_stands_by_until_the_owner_is_reset() {
    let db = outbox().await;
    let receiver = Receiver::start().await;
    let old = HttpPublisher::new(receiver.url().replace('?', "/old?")).unwrap();
    let old = long_lease_relay(&db.conn, old).start().await.unwrap();
    db.until("SELECT count(profile ->> 'identity') FROM outbox_owner", 1).await;
    old.stop().await.unwrap();

    // The state is visible before any event has failed.
    let relay = long_lease_relay(&db.conn, HttpPublisher::new(receiver.url()).unwrap()).start().await.unwrap();
    until_refused(&relay).await;
    db.until("SELECT count(*) FROM outbox_relays WHERE standby", 1).await;
    drop(within(relay.status().wait_for(|status| status.lanes == 0)).await.unwrap());
    assert_eq!(finding(&db, "identity is not the recorded one").await.unwrap().severity, Severity::Problem);

    db.until(CLAIMED_LANES, 0).await;
    admin::unstable::reset_owner(&db.conn, Audit::new("ada", "new URL")).await.unwrap();
    publish_one(&db).await;
    assert_eq!(receiver.requests().len(), 1);
    assert_eq!(finding(&db, "identity is not the recorded one").await, None);
    relay.stop().await.unwrap();
}

#[tokio::test]
async fn broker_name_replaces_the_identity() {
    let db = outbox().await;
    let start = async |name: &str| {
        let publisher = HttpPublisher::new(Receiver::start().await.url()).unwrap();
        long_lease_relay(&db.conn, publisher).broker_name(name).start().await.unwrap()
    };
    for _ in 0..2 {
        let relay = start("production").await;
        publish_one(&db).await;
        relay.stop().await.unwrap();
    }
    save_orders(&db, 20, 1).await;
    let relay = start("staging").await;
    until_refused(&relay).await;
    relay.stop().await.unwrap();
}
