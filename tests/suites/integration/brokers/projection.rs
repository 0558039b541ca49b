//! A projection reads its log, and then continues on a broker.

use outbox_runtime::{Projection, consumer::ConsumerState, testing::conformance::Broker, transport::Publisher as _};
use outbox_test_support::{
    Kind, TestDb,
    consumer::{
        effects,
        shop::{book, publish, raise, shop},
        until,
    },
    projection::rebuild_running,
    wait::within,
};

use super::adapters::{Kafka, Nats, Rabbit, Redis};

async fn assert_catches_up_hands_over_and_rebuilds(broker: &impl Broker) {
    let db = TestDb::new(Kind::Postgres).await;
    let publisher = broker.publisher().await.unwrap();
    // Only the log has the first two events of each order.
    let (ids, _) = shop(&db, 10, 2).await;
    let totals = || {
        Projection::builder(db.conn.clone(), "totals")
            .table("ledger")
            .order_by_aggregate()
            .outbox(db.conn.clone())
            .on(book)
    };
    let start = async || within(totals().start(broker.source("totals").await.unwrap())).await.unwrap();
    let traffic = async |rounds: usize| {
        for _ in 0..rounds {
            for id in &ids {
                raise(&db.conn, *id, 1).await;
            }
            for event in publish(&db).await {
                publisher.publish(&event).await.unwrap();
            }
        }
    };
    let assert_booked = async |last: i64| {
        db.until("SELECT count(*) FROM ledger WHERE seq > 0", 10 * last).await;
        for id in &ids {
            assert_eq!(effects(&db.conn, &id.to_string()).await, (1..=last).collect::<Vec<_>>());
        }
    };

    let first = start().await;
    until(&mut first.status(), |status| status.health().ready && status.state() != ConsumerState::Standby).await;
    let second = start().await;
    until(&mut second.status(), |status| {
        status.state() == ConsumerState::Standby && status.caught_up && status.health().ready
    })
    .await;
    assert_eq!(db.rows("ledger").await, 20);
    traffic(1).await;
    assert_booked(3).await;
    assert_eq!(second.status().borrow().applied, 0);

    let (stopped, ()) = tokio::join!(within(first.stop()), Box::pin(traffic(1)));
    stopped.unwrap();
    traffic(1).await;
    assert_booked(5).await;

    let third = start().await;
    db.run("UPDATE ledger SET seq = 0").await;
    let (rebuilt, ()) = tokio::join!(rebuild_running(&db, "totals"), Box::pin(traffic(3)));
    rebuilt.unwrap();
    // These events follow the catch-up, so they must come from the broker.
    traffic(1).await;
    assert_booked(9).await;
    for instance in [&second, &third] {
        until(&mut instance.status(), |status| status.caught_up && status.health().ready).await;
    }
    for instance in [second, third] {
        within(instance.stop()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn late_projection_catches_up_hands_over_and_rebuilds_on_nats() {
    let broker = Nats::start().await;
    assert_catches_up_hands_over_and_rebuilds(&broker).await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn late_projection_catches_up_hands_over_and_rebuilds_on_redis() {
    let broker = Redis::start().await;
    assert_catches_up_hands_over_and_rebuilds(&broker).await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn late_projection_catches_up_hands_over_and_rebuilds_on_rabbitmq() {
    let broker = Rabbit::start().await;
    assert_catches_up_hands_over_and_rebuilds(&broker).await;
    broker.clean().await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn late_projection_catches_up_hands_over_and_rebuilds_on_kafka() {
    let broker = Kafka::start().await.subscribing();
    assert_catches_up_hands_over_and_rebuilds(&broker).await;
}
