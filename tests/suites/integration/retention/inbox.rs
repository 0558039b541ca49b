//! Inbox retention.

use std::time::Duration;

use outbox_runtime::{Consumer, consumer::ConsumerStatus, retention::CleanupConfig};
use outbox_test_support::{
    ConsumerBuilderExt as _, TestDb,
    consumer::{Broker, add, effects, event, last_sequence, make_ledger, parked, until},
    retention::age,
    wait::within,
};
use uuid::Uuid;

const HOUR: Duration = Duration::from_hours(1);

fn small_batch_cleanup() -> CleanupConfig {
    CleanupConfig::default().interval(Duration::from_millis(20)).delete_batch_size(3).pause_factor(0)
}

#[databases(sqlite, postgres, mariadb)]
async fn expired_inbox_rows_are_deleted_and_positions_kept(db: TestDb) {
    make_ledger(&db.conn).await;
    let events: Vec<_> = (1..=8).map(|sequence| event("a", sequence)).collect();
    for name in ["billing", "loyalty"] {
        let (mut broker, source) = Broker::new();
        let running = tokio::spawn(Consumer::builder(db.conn.clone(), name).on(add::<1>).run(source));
        for event in &events {
            broker.settle(event).await;
        }
        drop(broker);
        within(running).await.unwrap().unwrap();
    }
    let id = |nth: usize| events[nth].context.event_id;
    age(&db, "outbox_consumer_processed", "processed_at", 3, &format!("event_id NOT IN ('{}', '{}')", id(6), id(7)))
        .await;
    // An event that is both processed and parked keeps its inbox row, which deduplicates the retry.
    db.run(&format!(
        "INSERT INTO outbox_consumer_parked \
         (consumer_name, event_id, ordering_key, aggregate_type, aggregate_id, aggregate_sequence, \
          envelope, reason) \
         VALUES ('billing', '{}', '/ledger/a', 'ledger', 'a', 3, '{{}}', 'quarantined')",
        id(2)
    ))
    .await;
    let consumer = || {
        Consumer::builder(db.conn.clone(), "billing")
            .inbox_retention(2 * HOUR)
            .cleanup_config(small_batch_cleanup())
            .on(add::<1>)
    };
    // Two instances of one consumer share the work.
    let runs = [consumer(), consumer()];
    let [mut one, mut two] = [runs[0].status(), runs[1].status()];
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let mut brokers = Vec::new();
    let mut running = Vec::new();
    for run in runs {
        let (broker, source) = Broker::new();
        brokers.push(broker);
        let mut stopped = stopped.clone();
        running.push(tokio::spawn(run.run_until(source, async move { stopped.changed().await })));
    }
    let cleaned = |status: &ConsumerStatus| status.cleaned;
    while cleaned(&one.borrow()) + cleaned(&two.borrow()) < 5 {
        within(async {
            tokio::select! { _ = one.changed() => {}, _ = two.changed() => {} }
        })
        .await;
    }
    stop.send_replace(true);
    for run in running {
        within(run).await.unwrap().unwrap();
    }
    assert_eq!(cleaned(&one.borrow()) + cleaned(&two.borrow()), 5);
    assert_eq!(db.count("SELECT count(*) FROM outbox_consumer_processed WHERE consumer_name = 'loyalty'").await, 8);
    let mut remaining =
        db.texts("SELECT CAST(event_id AS text) FROM outbox_consumer_processed WHERE consumer_name = 'billing'").await;
    remaining.sort_unstable();
    let mut expected = [id(2), id(6), id(7)].map(|id| id.to_string());
    expected.sort_unstable();
    assert_eq!(remaining, expected);
    assert_eq!(last_sequence(&db.conn, "a").await, Some(8));
    assert_eq!(db.count("SELECT count(*) FROM outbox_consumer_registry WHERE owner IS NOT NULL").await, 0);
}

/// The rows of one statement have the same time, like those of a batch.
#[databases(sqlite, extended(postgres, mariadb))]
async fn one_pass_deletes_more_simultaneous_rows_than_fit_a_page(db: TestDb) {
    let rows: Vec<_> = (1..=8).rev().map(|nth| format!("('billing', '{}')", Uuid::from_u128(nth))).collect();
    db.run(&format!("INSERT INTO outbox_consumer_processed (consumer_name, event_id) VALUES {}", rows.join(", ")))
        .await;
    age(&db, "outbox_consumer_processed", "processed_at", 2, "1 = 1").await;
    let consumer = Consumer::builder(db.conn.clone(), "billing")
        .inbox_retention(HOUR)
        .cleanup_config(small_batch_cleanup().interval(HOUR))
        .on(add::<1>);
    let mut status = consumer.status();
    let (_broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    until(&mut status, |status| status.cleaned == 8).await;
    assert_eq!(db.rows("outbox_consumer_processed").await, 0);
}

/// Checks the documented behaviour for a duplicate that arrives after the retention.
#[databases(sqlite, extended(postgres, mariadb))]
async fn duplicate_after_inbox_retention_is_dropped(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing")
        .inbox_retention(HOUR)
        .cleanup_config(small_batch_cleanup())
        .on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    let one = event("a", 1);
    let two = event("a", 2);
    let three = event("a", 3);
    broker.settle(&one).await;
    broker.settle(&two).await;
    age(&db, "outbox_consumer_processed", "processed_at", 2, "1 = 1").await;
    until(&mut status, |status| status.cleaned == 2).await;
    broker.settle(&one).await;
    let snapshot = until(&mut status, |status| status.duplicates == 1).await;
    assert_eq!((snapshot.applied, snapshot.conflicts), (2, 0));
    broker.settle(&three).await;
    assert_eq!(effects(&db.conn, "a").await, [1, 2, 3]);
    assert_eq!(parked(&db.conn, "a").await, [""; 0]);
}
