//! A run beside slow handlers, other writers, and a rebuild that nobody goes on with.

use outbox_runtime::{
    Consumer, Delivery, Envelope, Tx,
    admin::repair::{self, RepairFilter, Target},
};
use sea_orm::{ConnectionTrait, TransactionTrait as _};
use uuid::Uuid;

use super::{fixture::*, shop::Gate};
use crate::support::{Kind, TestDb, each_database, proxy::Wiretap};

each_database! {
    /// Its parked event is locked for as long as the handler takes.
    async fn a_slow_handler_keeps_no_other_run_from_its_beginning(db: TestDb) {
        if db.kind == Kind::Sqlite {
            // There it keeps all other writers out.
            return;
        }
        make_ledger(&db.conn).await;
        let old = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
        let (mut broker, source) = Broker::new();
        let run = tokio::spawn(old.run(source));
        broker.settle(&event_of("ledger.added", 2, "a", 1)).await;
        drop(broker);
        within(run).await.expect("no panic").expect("closed");

        let gate = Gate::new(|_| true);
        let passes = gate.clone();
        let slow = Consumer::builder(db.conn.clone(), "billing").on(
            async move |event: Added<2>, delivery: Delivery, tx: &Tx| {
                passes.pass(&delivery).await;
                add(event, delivery, tx).await
            },
        );
        let (_slow_broker, source) = Broker::new();
        tokio::spawn(slow.run(source));
        gate.wait_for_arrivals(1).await;

        let second = Consumer::builder(db.conn.clone(), "billing").on(add::<2>);
        let mut status = second.status();
        let (_second_broker, source) = Broker::new();
        tokio::spawn(second.run(source));
        until(&mut status, |status| status.running).await;
        let all = RepairFilter::default();
        assert_eq!(within(repair::retry_all(&db.conn, Target::Consumer("billing"), &all)).await.unwrap(), 0);
        gate.open();
        db.until("SELECT count(*) FROM ledger", 1).await;
    }
}

/// While somebody wants the consumer's gate, events are parked without a lock of their aggregate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn two_runs_may_park_one_event_at_once() {
    let db = TestDb::new(Kind::MariaDb).await;
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    until(&mut status, |status| status.running).await;
    want(&db, Uuid::now_v7()).await;
    let one = event("a", 1);
    let other = db.begin().await;
    park(&other, &one).await;
    broker.deliver(&one).await;
    let waits = "SELECT count(*) FROM information_schema.processlist \
                 WHERE db = DATABASE() AND command <> 'Sleep' AND info LIKE 'INSERT INTO consumer_parked%'";
    db.until(waits, 1).await;
    other.commit().await.unwrap();
    assert_eq!(broker.acknowledged().await, one.context.event_id);
    let status = until(&mut status, |status| status.duplicates == 1).await;
    assert_eq!(status.write_errors, 0);
}

/// As a rebuild does, whose process then dies.
async fn want(db: &TestDb, rebuild: Uuid) {
    db.run(&format!("INSERT INTO consumer_rebuilds (consumer_name, replay_id) VALUES ('billing', '{rebuild}')")).await;
}

each_database! {
    async fn a_rebuild_that_keeps_events_out_is_named(db: TestDb) {
        make_ledger(&db.conn).await;
        let consumer = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
        let mut status = consumer.status();
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        let dead = Uuid::now_v7();
        want(&db, dead).await;
        broker.settle(&event("a", 1)).await;
        until(&mut status, |status| status.blocked_by_rebuild == Some(dead)).await;
        db.run("DELETE FROM consumer_rebuilds").await;
        let seen = until(&mut status, |status| status.applied == 1).await;
        assert_eq!(seen.blocked_by_rebuild, None);

        // A rebuild that has applied what was parked leaves nothing that would tell.
        want(&db, dead).await;
        broker.settle(&event("a", 2)).await;
        until(&mut status, |status| status.blocked_by_rebuild == Some(dead)).await;
        db.run("DELETE FROM consumer_parked").await;
        db.run("DELETE FROM consumer_rebuilds").await;
        until(&mut status, |status| status.blocked_by_rebuild.is_none()).await;
    }
}

/// Thousands may be due, each with a time, after a long rebuild.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn it_asks_for_the_time_of_the_next_only_when_nothing_is_due() {
    const PARKED: u64 = 400;
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let first = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let mut status = first.status();
    let (broker, source) = Broker::new();
    let run = tokio::spawn(first.run(source));
    want(&db, Uuid::now_v7()).await;
    for nth in 0..PARKED {
        broker.deliver(&event(&format!("a{nth}"), 1)).await;
    }
    until(&mut status, |status| status.parked == PARKED).await;
    drop(broker);
    within(run).await.expect("no panic").expect("closed");
    db.run("DELETE FROM consumer_rebuilds").await;

    let (tap, pool) = Wiretap::on(&db).await;
    let second = Consumer::builder(pool, "billing").on(add::<1>);
    let mut status = second.status();
    let (_broker, source) = Broker::new();
    tokio::spawn(second.run(source));
    until(&mut status, |status| status.applied == PARKED).await;
    let asked = tap.take();
    let count = |what: &str| asked.iter().filter(|statement| statement.contains(what)).count();
    let (looks, times) = (count("ORDER BY retry_at"), count("min(retry_at)"));
    assert!(looks >= 4 && times * 2 <= looks, "{looks} looks at what is due, {times} at the next time");
}

each_database! {
    /// The delivery has looked before the other run has parked anything, and goes on after it.
    async fn what_is_parked_while_a_delivery_waits_follows_it(db: TestDb) {
        if db.kind == Kind::Sqlite {
            // There nobody has looked before the others are done.
            return;
        }
        make_ledger(&db.conn).await;
        let consumer = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
        let mut status = consumer.status();
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        broker.settle(&event("a", 1)).await;

        let other = db.connect_with(1).await.begin().await.expect("a transaction");
        other.execute_unprepared("UPDATE consumer_positions SET last_sequence = 1").await.expect("locked");
        broker.deliver(&event("a", 2)).await;
        until_it_waits(&db).await;
        park(&other, &event("a", 3)).await;
        other.commit().await.expect("committed");
        until(&mut status, |status| status.applied == 3).await;
        assert_eq!(effects(&db.conn, "a").await, [1, 2, 3]);
    }
}

each_database! {
    /// The first of them was being handled elsewhere, which came to nothing.
    async fn what_is_parked_of_a_new_aggregate_while_a_delivery_waits_goes_before_it(db: TestDb) {
        if db.kind == Kind::Sqlite {
            return;
        }
        make_ledger(&db.conn).await;
        let consumer = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        broker.settle(&event("a", 1)).await;

        let other = db.connect_with(1).await.begin().await.expect("a transaction");
        let first = "INSERT INTO consumer_positions (consumer_name, aggregate_type, aggregate_id, last_sequence) \
            VALUES ('billing', 'ledger', 'b', 1)";
        other.execute_unprepared(first).await.expect("written");
        broker.deliver(&event("b", 2)).await;
        until_it_waits(&db).await;
        park(&db.conn, &event("b", 1)).await;
        other.rollback().await.expect("rolled back");
        db.until("SELECT count(*) FROM consumer_parked WHERE aggregate_id = 'b' AND aggregate_sequence = 2", 1).await;
        assert!(effects(&db.conn, "b").await.is_empty());
    }
}

/// Until a transaction waits for another's lock.
async fn until_it_waits(db: &TestDb) {
    let waiting = db.either(
        "",
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'",
        "SELECT count(*) FROM information_schema.innodb_trx t JOIN information_schema.processlist p \
            ON p.id = t.trx_mysql_thread_id WHERE p.db = DATABASE() AND t.trx_state = 'LOCK WAIT'",
    );
    db.until(waiting, 1).await;
}

/// As another run of the consumer does.
async fn park(db: &impl ConnectionTrait, event: &Envelope) {
    let context = &event.context;
    let envelope = serde_json::to_string(event).expect("JSON");
    let row = format!(
        "INSERT INTO consumer_parked (consumer_name, event_id, aggregate_type, aggregate_id, aggregate_sequence, envelope, reason) \
         VALUES ('billing', '{}', 'ledger', '{}', {}, '{envelope}', 'gap')",
        context.event_id, context.aggregate_id, context.aggregate_sequence,
    );
    db.execute_unprepared(&row).await.expect("parked");
}

/// A run that is frozen, or whose machine has gone, must not keep its aggregates for as long as TCP allows.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn a_transaction_that_says_nothing_is_ended() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    db.run("CREATE TABLE limits (delivery text, silence text)").await;
    let noting = async |_: Added, delivery: Delivery, tx: &Tx| {
        let (sequence, attempt) = (delivery.aggregate_sequence(), delivery.attempt());
        tx.execute_unprepared(&format!(
            "INSERT INTO limits VALUES ('{sequence} {attempt}', current_setting('idle_in_transaction_session_timeout'))"
        ))
        .await?;
        if delivery.aggregate_id() == "retried" && attempt == 1 { Err("once more".into()) } else { Ok(()) }
    };
    let run = async |conn: &sea_orm::DatabaseConnection, batch: usize, aggregate: &str| {
        let consumer = Consumer::builder(conn.clone(), "billing").retries(soon()).batch(batch).on(noting);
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
    assert_eq!(db.texts("SHOW idle_in_transaction_session_timeout").await, ["0"], "only of these transactions");

    // Somebody whose handlers think for longer has said so.
    db.run("DELETE FROM limits").await;
    let longer = "ALTER DATABASE %I SET idle_in_transaction_session_timeout = %L";
    db.run(&format!("DO $$ BEGIN EXECUTE format('{longer}', current_database(), '5min'); END $$")).await;
    let later = db.connect().await;
    run(&later, 1, "slow").await;
    run(&later, 3, "slow, together").await;
    assert_eq!(db.texts("SELECT DISTINCT silence FROM limits").await, ["5min"]);
}
