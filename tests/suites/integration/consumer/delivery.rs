//! Deduplication, gaps and sequence conflicts for single deliveries.

use outbox_runtime::{
    Consumer, Delivery, Tx,
    admin::repair::{self, Audit, Change, EventRepair, Target},
};
use outbox_test_support::{
    ConsumerBuilderExt as _, TestDb,
    consumer::{
        Added, Broker, add, effects, event, event_of, fast_retries, inbox_rows, last_sequence, make_ledger, parked,
        until,
    },
    wait::within,
};

#[databases(sqlite, postgres, mariadb)]
async fn duplicate_is_applied_once(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    let one = event("a", 1);
    let two = event("a", 2);
    for delivery in [&one, &one, &two, &one, &two] {
        broker.settle(delivery).await;
    }
    let status = until(&mut status, |status| status.duplicates == 3).await;
    assert_eq!((status.applied, status.parked), (2, 0));
    assert_eq!(effects(&db.conn, "a").await, [1, 2]);
    assert_eq!((inbox_rows(&db.conn).await, last_sequence(&db.conn, "a").await), (2, Some(2)));
}

#[databases(sqlite, postgres, mariadb)]
async fn duplicate_after_restart_is_applied_once(db: TestDb) {
    make_ledger(&db.conn).await;
    let one = event("a", 1);
    for _ in 0..2 {
        let (mut broker, source) = Broker::new();
        let run = tokio::spawn(Consumer::builder(db.connect().await, "billing").on(add::<1>).run(source));
        broker.settle(&one).await;
        drop(broker);
        within(run).await.expect("task panicked").expect("consumer failed");
    }
    assert_eq!(effects(&db.conn, "a").await, [1]);
}

#[databases(sqlite, postgres, mariadb)]
async fn each_consumer_name_has_its_own_inbox(db: TestDb) {
    make_ledger(&db.conn).await;
    let one = event("a", 1);
    for name in ["billing", "loyalty"] {
        let (mut broker, source) = Broker::new();
        tokio::spawn(Consumer::builder(db.conn.clone(), name).on(add::<1>).run(source));
        broker.settle(&one).await;
    }
    assert_eq!(effects(&db.conn, "a").await, [1, 1]);
}

#[databases(sqlite, postgres, mariadb)]
async fn events_after_gap_are_parked_until_it_is_filled(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").join_mid_stream(true).on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    for sequence in [7, 10, 9, 11] {
        broker.settle(&event("a", sequence)).await;
    }
    assert_eq!(effects(&db.conn, "a").await, [7], "the first event should set the position");
    assert_eq!(parked(&db.conn, "a").await, ["9 gap 0", "10 gap 0", "11 behind_parked 0"]);
    broker.settle(&event("a", 8)).await;
    until(&mut status, |status| status.applied == 5).await;
    assert_eq!(effects(&db.conn, "a").await, [7, 8, 9, 10, 11]);
    assert!(parked(&db.conn, "a").await.is_empty());
    assert_eq!(last_sequence(&db.conn, "a").await, Some(11));
}

#[databases(sqlite, postgres, mariadb)]
async fn gap_waits_for_the_missing_event(db: TestDb) {
    make_ledger(&db.conn).await;
    let (mut broker, source) = Broker::new();
    let consumer = Consumer::builder(db.conn.clone(), "ledger").on(add::<1>);
    let mut status = consumer.status();
    let run = tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    broker.settle(&event("a", 3)).await;
    within(status.wait_for(|status| status.parked == 1)).await.unwrap();
    assert_eq!(parked(&db.conn, "a").await, ["3 gap 0"]);
    broker.settle(&event("a", 2)).await;
    within(status.wait_for(|status| status.applied == 3)).await.unwrap();
    assert_eq!(effects(&db.conn, "a").await, [1, 2, 3]);
    assert_eq!(status.borrow().parked, 1);
    drop(broker);
    within(run).await.unwrap().unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn redelivered_parked_event_is_duplicate(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    let one = event("a", 1);
    let three = event("a", 3);
    let four = event("a", 4);
    for delivery in [&one, &three, &four, &three, &four, &one] {
        broker.settle(delivery).await;
    }
    until(&mut status, |status| status.duplicates == 3).await;
    assert_eq!(parked(&db.conn, "a").await, ["3 gap 0", "4 behind_parked 0"]);
}

#[databases(sqlite, postgres, mariadb)]
async fn reused_sequence_is_parked_as_conflict(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    let one = event("a", 1);
    let two = event("a", 2);
    let conflicting = event("a", 1);
    for delivery in [&one, &two, &conflicting, &conflicting, &two, &event("a", 3)] {
        broker.settle(delivery).await;
    }
    until(&mut status, |status| status.conflicts == 1 && status.duplicates == 2).await;
    assert_eq!(effects(&db.conn, "a").await, [1, 2]);
    assert_eq!(parked(&db.conn, "a").await, ["1 sequence_conflict 0", "3 behind_parked 0"]);
}

#[databases(sqlite, postgres, mariadb)]
async fn skipping_conflict_releases_blocked_events(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    let conflicting = event("a", 1);
    for delivery in [&event("a", 1), &event("a", 2), &conflicting, &event("a", 3), &event("a", 4)] {
        broker.settle(delivery).await;
    }
    assert_eq!(parked(&db.conn, "a").await, ["1 sequence_conflict 0", "3 behind_parked 0", "4 behind_parked 0"]);
    let audit = Audit::new("ada", "restored");
    EventRepair::new(Target::Consumer("billing"), conflicting.context.event_id, Change::Skip)
        .apply(&db.conn, audit)
        .await
        .unwrap();
    until(&mut status, |status| status.applied == 4).await;
    assert_eq!(effects(&db.conn, "a").await, [1, 2, 3, 4]);
}

#[databases(sqlite, postgres, mariadb)]
async fn gap_behind_parked_event_is_reported_and_can_be_accepted(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").join_mid_stream(true).on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    let late = event("a", 11);
    for delivery in [&event("a", 7), &event("a", 9), &late, &event("a", 8)] {
        broker.settle(delivery).await;
    }
    until(&mut status, |status| status.applied == 3).await;
    db.until("SELECT count(*) FROM outbox_consumer_parked WHERE reason = 'gap' AND retry_at IS NULL", 1).await;
    let audit = Audit::new("ada", "lost");
    EventRepair::new(Target::Consumer("billing"), late.context.event_id, Change::AcceptGap)
        .apply(&db.conn, audit)
        .await
        .unwrap();
    until(&mut status, |status| status.applied == 4).await;
    assert_eq!(effects(&db.conn, "a").await, [7, 8, 9, 11]);
}

#[databases(sqlite, postgres, mariadb)]
async fn conflict_behind_parked_event_is_reported(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").join_mid_stream(true).on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    for sequence in [3, 5, 6, 6, 7, 4] {
        broker.settle(&event("a", sequence)).await;
    }
    until(&mut status, |status| status.applied == 4 && status.conflicts == 1).await;
    assert_eq!(parked(&db.conn, "a").await, ["6 sequence_conflict 0", "7 behind_parked 0"]);
    assert_eq!(repair::list(&db.conn, Target::Consumer("billing"), None, 9).await.unwrap().len(), 1);
}

#[databases(sqlite, postgres, mariadb)]
async fn unknown_and_empty_events_advance_position(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event_of("unknown.type", 9, "a", 1)).await;
    broker.settle(&event_of("ledger.nothing", 1, "a", 2)).await;
    broker.settle(&event_of("ledger.added_twice", 1, "a", 3)).await;
    until(&mut status, |status| status.unhandled == 1 && status.applied == 2).await;
    assert_eq!(effects(&db.conn, "a").await, [3, 3]);
    assert_eq!(last_sequence(&db.conn, "a").await, Some(3));
}

#[databases(sqlite, postgres, mariadb)]
async fn matching_handlers_share_one_transaction(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing")
        .retries(fast_retries().max_attempts(1))
        .on(add::<1>)
        .on(async |event: Added<2>, _: Delivery, _: &Tx| {
            if event.amount == 2 {
                anyhow::bail!("second handler failed");
            }
            Ok(())
        });
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    broker.settle(&event("a", 2)).await;
    assert_eq!(effects(&db.conn, "a").await, [1], "the first handler's write should be rolled back");
    assert_eq!(parked(&db.conn, "a").await, ["2 quarantined 1"]);
}
