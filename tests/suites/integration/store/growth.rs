//! The cost of an operation depends on the rows that it concerns, even if one aggregate has most of a table.

use outbox_runtime::Consumer;
use outbox_test_support::{
    TestDb,
    consumer::{Broker, add, event, make_ledger},
    cost::cost,
    mysql_series,
    wait::within,
};
use sea_orm::ConnectionTrait as _;

const ROWS: i64 = 5_000;

/// Returns the database with a pool of one connection, as [`cost`] requires.
async fn session(db: &TestDb) -> TestDb {
    let mut session = db.share();
    session.conn = db.connect_with(1).await;
    session
}

/// The consumer's polls must recognize the head without reading the events behind it.
#[databases(mariadb)]
async fn retry_poll_does_not_read_the_blocked_events(db: TestDb) {
    make_ledger(&db.conn).await;
    db.run(&format!(
        "INSERT INTO outbox_consumer_parked (consumer_name, event_id, ordering_key, aggregate_type, aggregate_id,
           aggregate_sequence, envelope, reason, retry_at)
         SELECT 'billing', uuid(), '/ledger/stuck', 'ledger', 'stuck', n + 1, '{{}}',
           CASE n WHEN 0 THEN 'unavailable' ELSE 'behind_parked' END,
           CASE n WHEN 0 THEN UTC_TIMESTAMP(6) + INTERVAL 1 HOUR END
         FROM ({}) numbers",
        mysql_series(ROWS)
    ))
    .await;
    let (pool, statements) = db.connect_recording().await;
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(Consumer::builder(pool, "billing").on(add::<1>).run(source));
    for sequence in 1..=20 {
        broker.settle(&event("a", sequence)).await;
    }
    drop(broker);
    within(run).await.unwrap().unwrap();

    let session = session(&db).await;
    let polls: Vec<_> = statements.try_iter().filter(|poll| poll.sql.contains("ORDER BY p.retry_at")).collect();
    assert!(!polls.is_empty());
    for poll in polls {
        let work = async { session.conn.query_all_raw(poll).await.unwrap() };
        let rows = cost(&session, "outbox_consumer_parked", work).await;
        assert!(rows < ROWS / 10, "a poll read {rows} rows");
    }
}
