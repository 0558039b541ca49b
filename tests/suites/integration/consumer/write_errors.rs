//! An event that the database cannot store blocks only its own aggregate.

use outbox_runtime::{
    Consumer, Delivery, Tx,
    consumer::ConsumerError,
    transport::{ConsumerInfo, Incoming, LagFuture, Source, SourceError},
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{Added, Broker, add, effects, event, event_of, fast_retries, last_errors, make_ledger, parked, until},
    wait::within,
};

#[databases(sqlite, postgres, mariadb)]
async fn nul_characters_survive_parking(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").retries(fast_retries()).on(
        async |event: Added, delivery: Delivery, tx: &Tx| {
            assert_eq!(delivery.headers()["note"], "a\0b\\u0000c");
            if delivery.attempt() < 3 {
                anyhow::bail!("not yet");
            }
            add(event, delivery, tx).await
        },
    );
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    let mut with_nul = event("a", 1);
    with_nul.context.headers.insert("note".into(), "a\0b\\u0000c".into());
    with_nul.payload["note\0"] = "\0".into();
    broker.settle(&with_nul).await;
    let status = until(&mut status, |status| status.applied == 1).await;
    assert_eq!((status.parked, status.failures, status.write_errors), (1, 2, 0));
    assert_eq!(effects(&db.conn, "a").await, [1]);
}

#[databases(sqlite, postgres, mariadb)]
async fn corrupt_parked_row_is_quarantined_until_repaired(db: TestDb) {
    make_ledger(&db.conn).await;
    let old = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(old.run(source));
    broker.settle(&event_of("ledger.added", 2, "a", 1)).await;
    drop(broker);
    within(run).await.expect("task panicked").expect("consumer failed");
    db.run("CREATE TABLE kept AS SELECT envelope FROM outbox_consumer_parked").await;
    db.run("UPDATE outbox_consumer_parked SET envelope = '{\"event_id\": 7}'").await;

    let new = Consumer::builder(db.conn.clone(), "billing").on(add::<2>);
    let mut status = new.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(new.run(source));
    until(&mut status, |status| status.quarantined == 1).await;
    broker.settle(&event("a", 2)).await;
    broker.settle(&event("b", 1)).await;
    assert_eq!(parked(&db.conn, "a").await, ["1 quarantined 0", "2 behind_parked 0"]);
    assert!(last_errors(&db.conn, "a").await[0].contains("outbox_consumer_parked"));
    assert_eq!(effects(&db.conn, "b").await, [1]);

    let now = db.by_kind("0", "clock_timestamp()", "UTC_TIMESTAMP(6)");
    let repair = format!(
        "UPDATE outbox_consumer_parked SET envelope = (SELECT envelope FROM kept), retry_at = {now} \
         WHERE reason = 'quarantined'"
    );
    db.run(&repair).await;
    until(&mut status, |status| status.applied == 3).await;
    assert_eq!(effects(&db.conn, "a").await, [1, 2]);
}

/// The rejected events outnumber the concurrency limit.
#[databases(sqlite, postgres, mariadb)]
async fn unstorable_events_stay_unacknowledged_without_blocking_others(db: TestDb) {
    make_ledger(&db.conn).await;
    // Make the database reject the positions of some aggregates.
    match db.kind {
        Kind::Sqlite => {
            db.run(
                "CREATE TRIGGER odd BEFORE INSERT ON outbox_consumer_positions WHEN NEW.ordering_key LIKE '%odd%' \
                 BEGIN SELECT RAISE(ABORT, 'odd'); END",
            )
            .await;
        }
        Kind::Postgres | Kind::MariaDb => {
            db.run("ALTER TABLE outbox_consumer_positions ADD CONSTRAINT odd CHECK (ordering_key NOT LIKE '%odd%')")
                .await;
        }
    }
    let consumer = Consumer::builder(db.conn.clone(), "billing").concurrency(4).on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    let rejected: Vec<_> = (0..20).map(|nth| event(&format!("odd{nth}"), 1)).collect();
    for event in &rejected {
        broker.deliver(event).await;
    }
    // Duplicates join the pending delivery, and the next event queues behind it.
    let successor = event("odd0", 2);
    broker.deliver(&successor).await;
    for _ in 0..3 {
        broker.deliver(&rejected[0]).await;
    }
    for sequence in 1..=10 {
        broker.settle(&event("a", sequence)).await;
    }
    until(&mut status, |status| status.write_errors >= 40).await;
    assert!(broker.no_more_acks());
    assert_eq!(effects(&db.conn, "a").await, (1..=10).collect::<Vec<_>>());

    db.run({
        let constraint = "ALTER TABLE outbox_consumer_positions DROP CONSTRAINT odd";
        db.by_kind("DROP TRIGGER odd", constraint, constraint)
    })
    .await;
    let status = until(&mut status, |status| status.applied == 31).await;
    assert_eq!((status.failures, status.parked), (0, 0), "write errors should not count as attempts");
    for _ in 0..24 {
        broker.acknowledged().await;
    }
    assert_eq!(effects(&db.conn, "odd0").await, [1, 2]);
}

/// PostgreSQL rejects U+0000 in `text`, so no row can be stored for such an aggregate.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn nul_in_aggregate_id_does_not_block_other_aggregates() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let run = tokio::spawn(consumer.run_until(source, stopped));
    for nth in 0..20 {
        broker.deliver(&event(&format!("{nth}\0"), 1)).await;
    }
    broker.settle(&event("b", 1)).await;
    until(&mut status, |status| status.write_errors >= 20).await;
    assert!(broker.no_more_acks());
    assert_eq!(effects(&db.conn, "b").await, [1]);
    // The unstorable events must not prevent shutdown.
    drop(stop);
    within(run).await.expect("task panicked").expect("consumer failed");
}

/// The server closes the connection when a statement exceeds `max_allowed_packet`, which resembles an outage.
#[stage(extended)]
#[tokio::test]
#[ignore = "requires MariaDB"]
async fn event_too_large_to_park_does_not_block_other_aggregates() {
    let db = TestDb::new(Kind::MariaDb).await;
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").concurrency(1).retries(fast_retries()).on(
        async |event: Added, delivery: Delivery, tx: &Tx| {
            if delivery.aggregate_id() == "a" { Err(anyhow::anyhow!("no")) } else { add(event, delivery, tx).await }
        },
    );
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    let packet = db.count("SELECT CAST(@@max_allowed_packet AS signed)").await;
    let mut large = event("a", 1);
    large.payload["note"] = "x".repeat(usize::try_from(packet).unwrap()).into();
    broker.deliver(&large).await;
    until(&mut status, |status| status.write_errors >= 1).await;
    broker.settle(&event("b", 1)).await;
    assert_eq!((effects(&db.conn, "b").await, parked(&db.conn, "a").await.len()), (vec![1], 0));
}

/// A source that returns a fatal error once its channel is closed.
struct FailOnClose(tokio::sync::mpsc::Receiver<Incoming>);

impl Source for FailOnClose {
    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        self.0.next().await?.map(Some).ok_or_else(|| SourceError::fatal("the partition is corrupt"))
    }

    async fn connect(&mut self, _: &ConsumerInfo) -> Result<(), SourceError> {
        Ok(())
    }

    fn lag(&self) -> Option<LagFuture> {
        None
    }

    async fn disconnect(&mut self) {}
}

/// Rejected writes are otherwise retried forever.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn fatal_source_error_stops_consumer_during_write_retries() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    for batch in [1, 10] {
        let consumer = Consumer::builder(db.conn.clone(), "billing").batch_size(batch).on(add::<1>);
        let mut status = consumer.status();
        let (broker, source) = Broker::new();
        let run = tokio::spawn(consumer.run(FailOnClose(source)));
        broker.deliver(&event("\0", 1)).await;
        until(&mut status, |status| status.write_errors >= 1).await;
        drop(broker);
        let result = within(run).await.expect("task panicked");
        assert!(matches!(result, Err(ConsumerError::Source(_))), "{result:?}");
    }
}
