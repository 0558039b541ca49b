//! The periodic verification of a service's consumers.

use std::time::Duration;

use outbox_runtime::{
    Consumer, Delivery, HandlerError, Service, ServiceBuilder, ServiceError, Tx,
    admin::{self, verify::Verdict},
    transport::{DatabaseTransport, StartFrom},
};
use outbox_test_support::{
    Kind, TestDb,
    consumer::{Broker, run_and_stop, until_health},
    fixtures::{self, order::OrderEvent},
    relay::save_orders,
    wait::within,
};

use super::verify::billing;

const INTERVAL: Duration = Duration::from_millis(100);

async fn ignore(_: OrderEvent, _: Delivery, _: &Tx) -> Result<(), HandlerError> {
    Ok(())
}

async fn until_verdict(db: &TestDb, verdict: Verdict) {
    until_health(db, |health| health.verification.as_ref().is_some_and(|last| last.verdict == verdict)).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn service_verifies_repeatedly_against_the_log_of_its_transport(db: TestDb) {
    let producer = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&producer).await;
    save_orders(&producer, 1, 1).await;
    let builder = Service::builder(db.conn.clone())
        .transport(DatabaseTransport::new(producer.conn.clone()))
        .without_relay()
        .consumer("billing", |consumer| consumer.start_from(StartFrom::Beginning).on(ignore));
    let service = within(builder.verify_every(INTERVAL).start()).await.unwrap();
    until_verdict(&db, Verdict::Complete).await;
    db.run("UPDATE outbox_consumer_processed SET unhandled_type = 'order.placed'").await;
    until_verdict(&db, Verdict::Lost).await;
    within(service.stop()).await.unwrap();
}

#[databases(sqlite)]
async fn consumer_that_another_replica_has_claimed_is_not_verified(db: TestDb) {
    run_and_stop(billing(&db), &[]).await;
    db.run(
        "UPDATE outbox_consumer_registry SET record = json_set(record, '$.verify_claimed_at', '2999-01-01T00:00:00Z')",
    )
    .await;
    let (_first, claimed) = Broker::new();
    let (_second, free) = Broker::new();
    let builder = Service::builder(db.conn.clone())
        .add_consumer(billing(&db), claimed)
        .add_consumer(Consumer::builder(db.conn.clone(), "mail").on(ignore), free);
    let service = within(builder.verify_every(INTERVAL).start()).await.unwrap();
    // Consumers are verified in order, so the turn of `billing` has passed.
    until_health(&db, |health| health.name == "mail" && health.verification.is_some()).await;
    assert_eq!(admin::consumer_health(&db.conn).await.unwrap()[0].verification, None);
    within(service.stop()).await.unwrap();
}

#[databases(sqlite)]
async fn verification_needs_an_outbox_and_an_interval(db: TestDb) {
    for (interval, problem) in [(INTERVAL, "no outbox for consumer `billing`"), (Duration::ZERO, "greater than zero")] {
        let (_broker, source) = Broker::new();
        let builder = ServiceBuilder::default().add_consumer(billing(&db), source).verify_every(interval);
        let error = within(builder.start()).await.unwrap_err();
        assert!(matches!(&error, ServiceError::InvalidConfig(text) if text.contains(problem)), "{error}");
    }
}
