//! Handling of out-of-order events by ordered and unordered consumers.

use outbox_runtime::{
    Consumer, Delivery, Tx,
    admin::{
        AdminError,
        repair::{Audit, Change, EventRepair, Target},
    },
};
use outbox_test_support::{
    ConsumerBuilderExt as _, RETRY, TestDb, assert_error,
    consumer::{
        Added, Broker, add, effects, event, fast_retries, last_errors, last_sequence, make_ledger, parked, until,
    },
    wait::within,
};

#[databases(extended(sqlite, postgres, mariadb))]
async fn reject_policy_quarantines_gap_until_repaired(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").quarantine_gaps(true).on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(consumer.run(source));
    let three = event("a", 3);
    let six = event("a", 6);
    for event in [&event("a", 1), &three, &three, &event("a", 4), &six] {
        broker.settle(event).await;
    }
    let snapshot = until(&mut status, |status| status.duplicates == 1).await;
    assert_eq!((snapshot.quarantined, snapshot.applied), (1, 1));
    assert_eq!(parked(&db.conn, "a").await, ["3 quarantined 0", "4 behind_parked 0", "6 behind_parked 0"]);
    assert_eq!(last_errors(&db.conn, "a").await[0], "received sequence 3, but sequence 2 is missing");
    let audit = Audit::new("ada", "lost");
    let result = EventRepair::new(Target::Consumer("billing"), three.context.event_id, Change::Skip)
        .apply(&db.conn, audit)
        .await;
    assert_error!(result, Err(AdminError::Refused), "cannot remove event", "sequence 2 of");
    // A retry is rejected again while the gap remains.
    EventRepair::new(Target::Consumer("billing"), three.context.event_id, Change::Retry)
        .apply(&db.conn, RETRY)
        .await
        .unwrap();
    until(&mut status, |status| status.quarantined == 2).await;
    drop(broker);
    within(run).await.unwrap().unwrap();

    // Neither a restart nor the arrival of the missing event lifts the quarantine.
    let consumer = Consumer::builder(db.connect().await, "billing").quarantine_gaps(true).on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 2)).await;
    assert_eq!(effects(&db.conn, "a").await, [1, 2]);
    EventRepair::new(Target::Consumer("billing"), three.context.event_id, Change::Retry)
        .apply(&db.conn, RETRY)
        .await
        .unwrap();
    // Events 3 and 4 are applied. Event 6 follows another gap.
    until(&mut status, |status| status.applied == 3 && status.quarantined == 1).await;
    assert_eq!(parked(&db.conn, "a").await, ["6 quarantined 0"]);
    EventRepair::new(Target::Consumer("billing"), six.context.event_id, Change::AcceptGap)
        .apply(&db.conn, audit)
        .await
        .unwrap();
    until(&mut status, |status| status.applied == 4).await;
    assert_eq!(effects(&db.conn, "a").await, [1, 2, 3, 4, 6]);
}

#[databases(sqlite, postgres, mariadb)]
async fn ignore_policy_applies_each_event_once_on_arrival(db: TestDb) {
    make_ledger(&db.conn).await;
    // Park two events under the default policy.
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(Consumer::builder(db.conn.clone(), "billing").on(add::<1>).run(source));
    let first = [event("a", 1), event("a", 4), event("a", 5)];
    for event in &first {
        broker.settle(event).await;
    }
    drop(broker);
    within(run).await.unwrap().unwrap();

    let consumer = Consumer::builder(db.conn.clone(), "billing").retries(fast_retries()).unordered().on(
        async |event: Added, delivery: Delivery, tx: &Tx| {
            let fails = delivery.aggregate_sequence() == 7 && delivery.attempt() < 3;
            if fails || delivery.aggregate_sequence() == 8 {
                anyhow::bail!("no");
            }
            add(event, delivery, tx).await
        },
    );
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(consumer.run(source));
    until(&mut status, |status| status.applied == 2).await;
    let late = event("a", 2);
    for event in [&event("a", 7), &event("a", 8), &event("a", 9), &late, &late, &first[1], &event("a", 2)] {
        broker.settle(event).await;
    }
    let snapshot = until(&mut status, |status| status.applied == 6 && status.quarantined == 1).await;
    assert_eq!((snapshot.duplicates, snapshot.conflicts, snapshot.failures), (2, 0, 5));
    assert!((5..=6).contains(&snapshot.out_of_order), "{snapshot:?}");
    assert_eq!(parked(&db.conn, "a").await, ["8 quarantined 3"]);
    assert_eq!(last_sequence(&db.conn, "a").await, Some(9));
    drop(broker);
    within(run).await.unwrap().unwrap();
    let mut applied = effects(&db.conn, "a").await;
    applied.sort_unstable();
    // Two distinct events have sequence 2.
    assert_eq!(applied, [1, 2, 2, 4, 5, 7, 9]);

    // Deduplication survives a restart.
    let (mut broker, source) = Broker::new();
    tokio::spawn(Consumer::builder(db.conn.clone(), "billing").unordered().on(add::<1>).run(source));
    broker.settle(&late).await;
    assert_eq!(effects(&db.conn, "a").await.len(), 7);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn competing_instances_apply_reordered_events_once(db: TestDb) {
    make_ledger(&db.conn).await;
    let events: Vec<_> = (1..=12).map(|sequence| event("a", sequence)).collect();
    for (name, is_unordered) in [("unordered", true), ("ordered", false)] {
        let mut brokers = Vec::new();
        for instance in 0..2 {
            let (broker, source) = Broker::new();
            let consumer = Consumer::builder(db.connect().await, name).on(add::<1>);
            let consumer = if is_unordered { consumer.unordered() } else { consumer };
            tokio::spawn(consumer.run(source));
            brokers.push((instance, broker));
        }
        // The first event sets the position.
        brokers[0].1.settle(&events[0]).await;
        for nth in 1..events.len() {
            for (instance, broker) in &brokers {
                // The second instance receives each pair in reverse order.
                let swapped = if nth % 2 == 1 { nth + 1 } else { nth - 1 };
                let nth = if *instance == 1 { swapped.min(events.len() - 1) } else { nth };
                broker.deliver(&events[nth]).await;
            }
        }
        for (_, broker) in &mut brokers {
            for _ in 1..events.len() {
                broker.acknowledged().await;
            }
        }
        let all = format!("SELECT count(*) FROM ledger WHERE consumer = '{name}'");
        db.until(&all, 12).await;
        let distinct = format!("SELECT count(DISTINCT seq) FROM ledger WHERE consumer = '{name}'");
        assert_eq!(db.count(&distinct).await, 12);
        assert!(parked(&db.conn, "a").await.is_empty());
    }
    let sql = "SELECT CAST(seq AS text) FROM ledger WHERE consumer = 'ordered' ORDER BY id";
    assert_eq!(db.texts(sql).await, (1..=12).map(|nth| nth.to_string()).collect::<Vec<_>>());
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn gap_ends_when_the_consumer_becomes_unordered(db: TestDb) {
    use outbox_runtime::transport::Publisher as _;

    make_ledger(&db.conn).await;
    let transport = outbox_runtime::testing::LocalTransport::new(["billing"]).unwrap();
    let ordered = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let mut status = ordered.status();
    let run = tokio::spawn(ordered.run(transport.source("billing").unwrap()));
    transport.publish(&event("a", 2)).await.unwrap();
    until(&mut status, |status| status.parked == 1).await;
    run.abort();
    let _ = run.await;

    let unordered = Consumer::builder(db.conn.clone(), "billing").unordered().on(add::<1>);
    tokio::spawn(unordered.run(transport.source("billing").unwrap()));
    db.until("SELECT count(*) FROM ledger", 1).await;
}
