//! Finding and repairing the events that a broker has trimmed or lost.

use std::time::Duration;

use outbox_brokers::redis;
use outbox_runtime::{
    Delivery,
    admin::verify::{Action, EventState, Verdict, Verify},
    consumer::effects::Effects,
    testing::conformance::Broker as _,
    transport::Publisher as _,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{
        event,
        shop::{Change, Gate, book, shop},
        until,
    },
    verify::{assert_report, observe, resolve},
};

use super::{
    adapters::{Kafka, Redis},
    from_beginning,
};

/// Each aggregate has one event, so the consumer sees no gap.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn events_trimmed_while_consumer_was_stopped_are_repaired() {
    let broker = Redis::start().await;
    let db = TestDb::new(Kind::Sqlite).await;
    let publisher = broker.publisher().await.unwrap();
    let (_, events) = shop(&db, 200, 1).await;
    let (trimmed, kept) = events.split_at(180);
    for event in trimmed {
        publisher.publish(event).await.unwrap();
    }
    let mut connection = broker.connection().await;
    for partition in 0..32 {
        let mut trim = redis::cmd("XTRIM");
        trim.arg(format!("{{outbox}}:{partition}")).arg("MAXLEN").arg(0);
        trim.query_async::<i64>(&mut connection).await.unwrap();
    }
    for event in kept {
        publisher.publish(event).await.unwrap();
    }
    let consumer = from_beginning(db.conn.clone(), "billing").on(book);
    let mut status = consumer.status();
    tokio::spawn(consumer.run(broker.source("billing").await.unwrap()));
    until(&mut status, |status| status.applied == 20).await;
    db.until("SELECT count(*) FROM outbox_consumer_instances WHERE state = 'running'", 1).await;

    let verify = Verify::new(db.conn.clone(), "billing").outbox(db.conn.clone());
    let (report, queued) = resolve(&verify, Action::Repair).await;
    assert_eq!((report.count(EventState::Missing), report.ranges.len(), queued), (180, 180, 180));
    assert_eq!(until(&mut status, |status| status.applied == 200).await.duplicates, 0);
    assert_eq!(db.count("SELECT count(*) FROM ledger").await, 200);
    assert_eq!(verify.run().await.unwrap().verdict(), Verdict::Complete);
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn loss_differs_from_lag_on_a_busy_kafka_topic() {
    let broker = Kafka::start().await.subscribing();
    let db = TestDb::new(Kind::Sqlite).await;
    let publisher = broker.publisher().await.unwrap();
    let (_, events) = shop(&db, 1, 3).await;
    for event in &events[..2] {
        publisher.publish(event).await.unwrap();
    }
    // An effect blocks without holding SQLite's write lock, so heartbeats continue.
    let gate = Gate::new(|delivery| delivery.aggregate_sequence() == 2);
    let blocking = gate.clone();
    let consumer = from_beginning(db.conn.clone(), "billing").on(book);
    let consumer = consumer.effects(async move |_: Change, delivery: Delivery, _: Effects| {
        blocking.pass(&delivery).await;
        Ok(())
    });
    tokio::spawn(consumer.run(broker.source("billing").await.unwrap()));
    gate.wait_for_arrivals(1).await;
    assert_report(&observe(&db, Duration::from_secs(20)).await, Verdict::Unknown, &["2 pending"]);
    gate.open();

    let traffic = async {
        let mut ticks = tokio::time::interval(Duration::from_millis(20));
        for sequence in 1..i64::MAX {
            ticks.tick().await;
            publisher.publish(&event("busy", sequence)).await.unwrap();
        }
    };
    let verify = Verify::new(db.conn.clone(), "billing").outbox(db.conn.clone()).wait(Duration::from_secs(90));
    tokio::select! {
        report = verify.run() => assert_report(&report.unwrap(), Verdict::Lost, &["1 missing"]),
        () = traffic => unreachable!("the traffic never ends"),
    }
}
