//! Consumers running concurrently with slow handlers and other instances.

use outbox_runtime::{
    Consumer, Delivery, Envelope, Tx,
    admin::repair::{self, RepairFilter, Target},
    consumer::Obstacle,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, RETRY, TestDb,
    consumer::{Added, Broker, add, effects, event, event_of, fast_retries, make_ledger, shop::Gate, until},
    proxy::Wiretap,
    wait::{wait_until_blocked, within},
};
use sea_orm::{ConnectionTrait, TransactionTrait as _};

/// The parked event stays locked while its handler runs.
/// On SQLite, the handler's transaction blocks all other writers.
#[databases(postgres, mariadb)]
async fn slow_handler_does_not_block_startup_of_other_instance(db: TestDb) {
    make_ledger(&db.conn).await;
    let old = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(old.run(source));
    broker.settle(&event_of("ledger.added", 2, "a", 1)).await;
    drop(broker);
    within(run).await.expect("task panicked").expect("consumer failed");

    let gate = Gate::new(|_| true);
    let handler_gate = gate.clone();
    let slow =
        Consumer::builder(db.conn.clone(), "billing").on(async move |event: Added<2>, delivery: Delivery, tx: &Tx| {
            handler_gate.pass(&delivery).await;
            add(event, delivery, tx).await
        });
    let (_slow_broker, source) = Broker::new();
    tokio::spawn(slow.run(source));
    gate.wait_for_arrivals(1).await;

    let second = Consumer::builder(db.conn.clone(), "billing").on(add::<2>);
    let mut status = second.status();
    let (_second_broker, source) = Broker::new();
    tokio::spawn(second.run(source));
    until(&mut status, |status| status.health().live && status.obstacle() != Some(Obstacle::Starting)).await;
    let all = RepairFilter::default();
    assert_eq!(within(repair::retry_all(&db.conn, Target::Consumer("billing"), &all, RETRY)).await.unwrap(), 0);
    gate.open();
    db.until("SELECT count(*) FROM ledger", 1).await;
}

/// Two copies of an event with different ordering keys do not wait for each other's position lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn concurrently_parked_event_counts_as_duplicate() {
    let db = TestDb::new(Kind::MariaDb).await;
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    until(&mut status, |status| status.health().live && status.obstacle() != Some(Obstacle::Starting)).await;
    let mut one = event("z", 2);
    let other = db.begin().await;
    park(&other, &one).await;
    one.context.aggregate_id = "a".into();
    broker.deliver(&one).await;
    let blocked_inserts = "SELECT count(*) FROM information_schema.processlist \
                 WHERE db = DATABASE() AND command <> 'Sleep' AND info LIKE 'INSERT INTO `%`.outbox_consumer_parked%'";
    db.until(blocked_inserts, 1).await;
    other.commit().await.unwrap();
    assert_eq!(broker.acknowledged().await, one.context.event_id);
    let status = until(&mut status, |status| status.duplicates == 1).await;
    assert_eq!(status.write_errors, 0);
}

/// After an upgrade, thousands of parked events may be due at once.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn next_retry_time_is_queried_only_when_nothing_is_due() {
    const PARKED: u64 = 400;
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let first = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let mut status = first.status();
    let (broker, source) = Broker::new();
    let run = tokio::spawn(first.run(source));
    for nth in 0..PARKED {
        broker.deliver(&event_of("ledger.added", 2, &format!("a{nth}"), 1)).await;
    }
    until(&mut status, |status| status.parked == PARKED).await;
    drop(broker);
    within(run).await.expect("task panicked").expect("consumer failed");

    let (tap, pool) = Wiretap::on(&db).await;
    let second = Consumer::builder(pool, "billing").on(add::<2>);
    let mut status = second.status();
    let (_broker, source) = Broker::new();
    tokio::spawn(second.run(source));
    until(&mut status, |status| status.applied == PARKED).await;
    let statements = tap.take();
    let count = |fragment: &str| statements.iter().filter(|statement| statement.contains(fragment)).count();
    let polls = count("ORDER BY retry_at");
    let deadline_queries = count("min(retry_at)");
    assert!(polls >= 4 && deadline_queries * 2 <= polls, "{polls} polls, {deadline_queries} deadline queries");
}

/// The delivery starts before another instance parks the next event, and gets the lock afterwards.
/// SQLite serializes write transactions, so this race cannot occur.
#[databases(postgres, extended(mariadb))]
async fn successor_parked_during_lock_wait_is_applied(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;

    let other = db.connect_with(1).await.begin().await.expect("a transaction");
    other.execute_unprepared("UPDATE outbox_consumer_positions SET last_sequence = 1").await.expect("locked");
    broker.deliver(&event("a", 2)).await;
    wait_until_blocked(&db).await;
    park(&other, &event("a", 3)).await;
    other.commit().await.expect("committed");
    until(&mut status, |status| status.applied == 3).await;
    assert_eq!(effects(&db.conn, "a").await, [1, 2, 3]);
}

/// Another instance handles the aggregate's first event, fails and parks it.
#[databases(postgres, extended(mariadb))]
async fn first_event_parked_during_lock_wait_blocks_successor(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;

    let other = db.connect_with(1).await.begin().await.expect("a transaction");
    let first = "INSERT INTO outbox_consumer_positions (consumer_name, ordering_key, last_sequence) \
        VALUES ('billing', '/ledger/b', 1)";
    other.execute_unprepared(first).await.expect("written");
    broker.deliver(&event("b", 2)).await;
    wait_until_blocked(&db).await;
    park(&db.conn, &event("b", 1)).await;
    other.rollback().await.expect("rolled back");
    db.until("SELECT count(*) FROM outbox_consumer_parked WHERE aggregate_id = 'b' AND aggregate_sequence = 2", 1)
        .await;
    assert!(effects(&db.conn, "b").await.is_empty());
}

/// Parks `event` as another consumer instance would.
async fn park(db: &impl ConnectionTrait, event: &Envelope) {
    let context = &event.context;
    let envelope = serde_json::to_string(event).expect("JSON");
    let row = format!(
        "INSERT INTO outbox_consumer_parked \
         (consumer_name, event_id, ordering_key, aggregate_type, aggregate_id, aggregate_sequence, envelope, reason) \
         VALUES ('billing', '{}', '{}', 'ledger', '{}', {}, '{envelope}', 'gap')",
        context.event_id,
        context.ordering_key(),
        context.aggregate_id,
        context.aggregate_sequence,
    );
    db.execute_unprepared(&row).await.expect("parked");
}

/// A frozen or unreachable instance must not keep its aggregates locked until TCP times out.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn handler_transactions_have_idle_timeout() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    db.run("CREATE TABLE limits (delivery text, silence text)").await;
    let record_timeout = async |_: Added, delivery: Delivery, tx: &Tx| {
        let sequence = delivery.aggregate_sequence();
        let attempt = delivery.attempt();
        tx.execute_unprepared(&format!(
            "INSERT INTO limits VALUES ('{sequence} {attempt}', current_setting('idle_in_transaction_session_timeout'))"
        ))
        .await?;
        if delivery.aggregate_id() == "retried" && attempt == 1 { Err(anyhow::anyhow!("retry")) } else { Ok(()) }
    };
    let run = async |conn: &sea_orm::DatabaseConnection, batch: usize, aggregate: &str| {
        let consumer =
            Consumer::builder(conn.clone(), "billing").retries(fast_retries()).batch_size(batch).on(record_timeout);
        let mut status = consumer.status();
        let (mut broker, source) = Broker::new();
        for sequence in 1..=3 {
            broker.deliver(&event(aggregate, sequence)).await;
        }
        tokio::spawn(consumer.run(source));
        for _ in 1..=3 {
            broker.acknowledged().await;
        }
        until(&mut status, |status| status.applied == 3).await;
    };
    run(&db.conn, 1, "one by one").await;
    run(&db.conn, 1, "retried").await;
    run(&db.conn, 3, "together").await;
    assert_eq!(db.texts("SELECT DISTINCT silence FROM limits").await, ["1min"]);
    assert_eq!(db.rows("limits").await, 9);
    assert_eq!(db.texts("SHOW idle_in_transaction_session_timeout").await, ["0"], "timeout leaked into the session");

    // A timeout configured on the database takes precedence.
    db.run("DELETE FROM limits").await;
    let longer = "ALTER DATABASE %I SET idle_in_transaction_session_timeout = %L";
    db.run(&format!("DO $$ BEGIN EXECUTE format('{longer}', current_database(), '5min'); END $$")).await;
    let later = db.connect().await;
    run(&later, 1, "slow").await;
    run(&later, 3, "slow, together").await;
    assert_eq!(db.texts("SELECT DISTINCT silence FROM limits").await, ["5min"]);
}
