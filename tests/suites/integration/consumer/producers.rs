//! A consumer's list of accepted producers.

use outbox_runtime::{
    Consumer, Envelope,
    admin::repair::{Audit, Change, EventRepair, Target},
};
use outbox_test_support::{
    ConsumerBuilderExt as _, TestDb,
    consumer::{Broker, add, effects, event, last_errors, make_ledger, until},
    wait::within,
};

fn event_from(producer: &str, aggregate: &str, sequence: i64) -> Envelope {
    let mut event = event(aggregate, sequence);
    event.context.producer_id = producer.into();
    event
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn events_of_other_producers_are_quarantined_until_skipped_or_accepted(db: TestDb) {
    make_ledger(&db.conn).await;
    let billing = || Consumer::builder(db.conn.clone(), "billing").batch_size(8).on(add::<1>);
    let consumer = billing().accept_producers(["shop"]);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    let running = tokio::spawn(consumer.run(source));
    let first = event_from("staging", "b", 1);
    let late = event_from("staging", "c", 7);
    let events = [event_from("shop", "a", 1), first.clone(), late.clone(), event_from("shop", "a", 2)];
    for event in &events {
        broker.deliver(event).await;
    }
    for _ in &events {
        broker.acknowledged().await;
    }
    until(&mut status, |status| status.applied == 2 && status.quarantined == 2).await;
    for aggregate in ["b", "c"] {
        assert!(last_errors(&db.conn, aggregate).await[0].contains("does not accept producer `staging`"));
    }

    let target = Target::Consumer("billing");
    let audit = Audit::new("ada", "sent by staging");
    EventRepair::new(target, late.context.event_id, Change::Skip).apply(&db.conn, audit).await.unwrap();
    db.until("SELECT count(*) FROM outbox_consumer_parked", 1).await;
    drop(broker);
    within(running).await.unwrap().unwrap();
    assert_eq!(db.rows("ledger").await, 2);

    EventRepair::new(target, first.context.event_id, Change::Retry).apply(&db.conn, audit).await.unwrap();
    let (_broker, source) = Broker::new();
    tokio::spawn(billing().accept_producers(["shop", "staging"]).run(source));
    db.until("SELECT count(*) FROM outbox_consumer_parked", 0).await;
    assert_eq!(effects(&db.conn, "b").await, [1]);
}
