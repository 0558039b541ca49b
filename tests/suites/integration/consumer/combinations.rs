//! Batches, rebuilds, requests and cleanup, combined with statements or deployments that interfere with them.

use std::{sync::Arc, time::Duration};

use outbox_runtime::{
    Consumer, Delivery, HandlerError, Relay, Tx,
    aggregate::IdempotencyKey,
    consumer::{GapAction, Handled, Next, OrderPolicy},
    prelude::*,
    replay::{Replay, ReplayError, Selection},
    retention::{CleanupConfig, Retention},
    transact_once,
    transport::{Incoming, SourceError},
};
use sea_orm::ConnectionTrait as _;
use tokio::{
    sync::{Notify, mpsc},
    time::{sleep, timeout},
};

use super::{
    fixture::{Added, Broker, add, effects, event, fast_retries, last_errors, make_ledger, parked, until},
    shop::{book, publish, shop, unbook},
};
use crate::{
    fixtures,
    fixtures::{
        order::{Order, OrderRaised},
        tally::Tally,
    },
    relay::save_orders,
    retention::{
        archive::{RecordingSink, SinkMode},
        policy::{HOUR, published_long_ago},
    },
    support::{Failed, Kind, TestDb, publisher::Recorder},
};

async fn soon<F: Future>(future: F) -> F::Output {
    timeout(Duration::from_secs(12), future).await.expect("timed out")
}

/// Queues events `1..=count` of aggregate `a` and closes the source.
async fn backlog(count: i64) -> mpsc::Receiver<Incoming> {
    let (deliveries, source) = mpsc::channel(64);
    for sequence in 1..=count {
        let acknowledge = async move || Ok::<(), SourceError>(());
        assert!(deliveries.send(Incoming::new(event("a", sequence), acknowledge)).await.is_ok());
    }
    source
}

/// If event 2 committed the inbox rows of the whole batch, the failure of event 4 would lose the later events.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn implicit_commit_in_a_batch_loses_no_event() {
    for (size, sql) in [(64_usize, "CALL commits()"), (64, "TRUNCATE TABLE scratch"), (1, "TRUNCATE TABLE scratch")] {
        let db = TestDb::new(Kind::MariaDb).await;
        db.run("CREATE PROCEDURE commits() COMMIT").await;
        make_ledger(&db.conn).await;
        db.run("CREATE TABLE scratch (id integer)").await;
        let consumer = Consumer::builder(db.conn.clone(), "billing").concurrency(1).batch_size(size).on(
            async move |event: Added, delivery: Delivery, tx: &Tx| {
                if delivery.aggregate_sequence() == 2 {
                    add(event, delivery, tx).await?;
                    return Ok(tx.execute_unprepared(sql).await.map(drop)?);
                }
                if delivery.aggregate_sequence() == 4 {
                    return Err(HandlerError::msg("no good"));
                }
                add(event, delivery, tx).await
            },
        );
        let source = backlog(10).await;
        soon(consumer.run(source)).await.unwrap();
        let (applied, waiting) = (effects(&db.conn, "a").await, parked(&db.conn, "a").await);
        let is_parked = |sequence: i64| waiting.iter().any(|row| row.starts_with(&format!("{sequence} ")));
        let lost: Vec<i64> = (1..=10_i64).filter(|n| !applied.contains(n) && !is_parked(*n)).collect();
        assert!(
            lost.is_empty(),
            "`{sql}` with batch_size({size}) lost {lost:?}; applied {applied:?}, parked {waiting:?}"
        );
    }
}

/// The rollback removes the quarantine that a commit would otherwise have stored.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn procedure_that_commits_after_a_rollback_is_not_repeated() {
    for (commit, failing_attempts) in [("COMMIT", 0), ("COMMIT", 1), ("START TRANSACTION", 0), ("TRUNCATE other", 0)] {
        let db = TestDb::new(Kind::MariaDb).await;
        db.run("CREATE TABLE scratch (id integer)").await;
        db.run("CREATE TABLE other (id integer)").await;
        db.run(&format!("CREATE PROCEDURE note() BEGIN ROLLBACK; INSERT INTO scratch VALUES (1); {commit}; END")).await;
        let consumer = Consumer::builder(db.conn.clone(), "billing").retries(fast_retries().max_attempts(4)).on(
            async move |_: Added, delivery: Delivery, tx: &Tx| {
                anyhow::ensure!(delivery.attempt() > failing_attempts, "not yet");
                tx.execute_unprepared("CALL note()").await?;
                Ok(())
            },
        );
        let (broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        broker.deliver(&event("a", 1)).await;
        db.until("SELECT count(*) FROM consumer_parked WHERE reason = 'quarantined'", 1).await;
        assert_eq!(db.rows("scratch").await, 1, "{commit}");
        let errors = last_errors(&db.conn, "a").await;
        assert!(errors[0].contains("a procedure committed"), "{commit}: {errors:?}");
    }
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn procedure_that_commits_quarantines_its_event_until_a_retry() {
    for (size, failing_attempts, is_ordered) in
        [(1, 0, true), (64, 0, true), (1, 1, true), (1, 0, false), (1, 1, false)]
    {
        let db = TestDb::new(Kind::MariaDb).await;
        create_note(&db).await;
        make_ledger(&db.conn).await;
        let order = if is_ordered { OrderPolicy::Ordered } else { OrderPolicy::Ignore };
        let consumer =
            Consumer::builder(db.conn.clone(), "billing").batch_size(size).order(order).retries(fast_retries()).on(
                async move |event: Added, delivery: Delivery, tx: &Tx| {
                    let sequence = delivery.aggregate_sequence();
                    anyhow::ensure!(sequence != 2 || delivery.attempt() > failing_attempts, "not yet");
                    tx.execute_unprepared(&format!("CALL note({sequence})")).await?;
                    add(event, delivery, tx).await
                },
            );
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        let events = [1, 2, 3].map(|sequence| event("a", sequence));
        // Each event is delivered twice.
        for event in events.iter().chain(&events) {
            broker.settle(event).await;
        }
        let quarantined = format!("2 quarantined {}", failing_attempts + 1);
        soon(async {
            while !parked(&db.conn, "a").await.contains(&quarantined) {
                sleep(Duration::from_millis(20)).await;
            }
        })
        .await;
        let errors = last_errors(&db.conn, "a").await;
        assert!(errors[0].starts_with("a procedure committed"), "{size} {failing_attempts} {is_ordered}: {errors:?}");
        assert_eq!(effects(&db.conn, "a").await, if is_ordered { vec![1] } else { vec![1, 3] });
        assert_eq!(db.count("SELECT count(*) FROM scratch WHERE id = 2").await, 1);

        db.run("DELETE FROM scratch WHERE id = 2").await;
        db.run("DROP PROCEDURE note").await;
        db.run("CREATE PROCEDURE note(n integer) INSERT INTO scratch VALUES (n)").await;
        db.run("UPDATE consumer_parked SET reason = 'failing', retry_at = '2000-01-01' WHERE aggregate_sequence = 2")
            .await;
        soon(async {
            while !parked(&db.conn, "a").await.is_empty() {
                sleep(Duration::from_millis(20)).await;
            }
        })
        .await;
        assert_eq!((db.rows("ledger").await, db.rows("scratch").await, db.rows("processed_events").await), (3, 3, 3));
    }
}

/// Creates the procedure `note`, which inserts its argument into `scratch` and commits if the argument is 2.
async fn create_note(db: &TestDb) {
    db.run("CREATE TABLE scratch (id integer)").await;
    db.run("CREATE PROCEDURE note(n integer) BEGIN INSERT INTO scratch VALUES (n); IF n = 2 THEN COMMIT; END IF; END")
        .await;
}

async fn call_note(next: Next, delivery: Delivery, tx: &Tx) -> Result<Handled, HandlerError> {
    tx.execute_unprepared(&format!("CALL note({})", delivery.aggregate_sequence())).await?;
    next.run(tx).await
}

/// Waits until event 2 is quarantined and event 3 is parked, and checks that each call so far ran once.
async fn assert_only_first_event_is_applied(db: &TestDb) {
    let quarantined = "SELECT count(*) FROM consumer_parked WHERE aggregate_sequence = 2 AND reason = 'quarantined'";
    db.until(quarantined, 1).await;
    db.until("SELECT count(*) FROM consumer_parked", 2).await;
    assert_eq!(db.count("SELECT count(*) FROM scratch WHERE id = 2").await, 1);
    assert_eq!((db.rows("scratch").await, db.rows("ledger").await), (2, 1));
}

/// The procedure's commit releases the aggregate's lock while the other instance is waiting with the same event.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn procedure_that_commits_runs_once_with_two_instances() {
    let db = TestDb::new(Kind::MariaDb).await;
    create_note(&db).await;
    make_ledger(&db.conn).await;
    let [mut first, mut second] = [(); 2].map(|()| {
        let consumer = Consumer::builder(db.conn.clone(), "billing").retries(fast_retries());
        let (broker, source) = Broker::new();
        tokio::spawn(consumer.on(add::<1>).middleware(call_note).run(source));
        broker
    });
    for event in [1, 2, 3].map(|sequence| event("a", sequence)) {
        tokio::join!(first.settle(&event), second.settle(&event));
    }
    assert_only_first_event_is_applied(&db).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn procedure_that_commits_runs_once_for_a_scheduled_event() {
    let db = TestDb::new(Kind::MariaDb).await;
    create_note(&db).await;
    fixtures::create_tables(&db).await;
    make_ledger(&db.conn).await;
    let mut order = Order::place(0);
    order.emit_at(chrono::Utc::now() + Duration::from_millis(300), OrderRaised { by_cents: 2 });
    order.raise(3);
    order.save(&db.conn).await.unwrap();
    let events = publish(&db).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").retries(fast_retries()).on(book).middleware(call_note);
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    for event in events.iter().chain(&events) {
        broker.settle(event).await;
    }
    assert_only_first_event_is_applied(&db).await;
}

async fn commit_early(next: Next, _: Delivery, tx: &Tx) -> Result<Handled, HandlerError> {
    tx.execute_unprepared("CALL commits()").await?;
    next.run(tx).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn procedure_that_commits_is_counted_as_a_quarantine() {
    let db = TestDb::new(Kind::MariaDb).await;
    db.run("CREATE PROCEDURE commits() COMMIT").await;
    make_ledger(&db.conn).await;
    let (mut broker, source) = Broker::new();
    let builder = Consumer::builder(db.conn.clone(), "billing").on(add::<1>).middleware(commit_early);
    let consumer = builder.start(source).await.unwrap();
    broker.settle(&event("a", 1)).await;
    assert_eq!(parked(&db.conn, "a").await, ["1 quarantined 1"]);
    let status = *consumer.status().borrow();
    assert_eq!((status.quarantined, status.parked, status.duplicates), (1, 1, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn procedure_that_commits_stops_a_rebuild() {
    let db = TestDb::new(Kind::MariaDb).await;
    shop(&db, 1, 2).await;
    db.run("CREATE PROCEDURE commits() COMMIT").await;
    let billing = Consumer::builder(db.conn.clone(), "billing").on(book).middleware(commit_early);
    let result = soon(Replay::rebuild(db.conn.clone(), Selection::all(), billing, unbook).run()).await;
    let Err(ReplayError::Failed { event, .. }) = &result else { panic!("{result:?}") };
    assert!(event.problem.starts_with("a procedure committed"), "{event:?}");
    assert_eq!((db.rows("consumer_parked").await, db.rows("ledger").await), (1, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn procedure_cannot_commit_the_writes_of_a_reconciler() {
    let db = TestDb::new(Kind::MariaDb).await;
    db.run("CREATE TABLE scratch (id integer)").await;
    db.run("CREATE PROCEDURE note() BEGIN INSERT INTO scratch VALUES (1); COMMIT; END").await;
    make_ledger(&db.conn).await;
    let order = OrderPolicy::reconcile(|_, tx| {
        Box::pin(async move {
            tx.execute_unprepared("CALL note()").await?;
            Ok(GapAction::Apply)
        })
    });
    let (mut broker, source) = Broker::new();
    let builder = Consumer::builder(db.conn.clone(), "billing").order(order).retries(fast_retries()).on(add::<1>);
    let consumer = builder.start(source).await.unwrap();
    broker.settle(&event("a", 2)).await;
    until(&mut consumer.status(), |status| status.quarantined == 1).await;
    assert_eq!(db.rows("scratch").await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn rebuild_whose_reset_truncated_and_failed_does_not_apply_events_twice() {
    for sql in ["TRUNCATE TABLE scratch", "CALL clear()"] {
        let db = TestDb::new(Kind::MariaDb).await;
        shop(&db, 3, 4).await;
        db.run("CREATE TABLE scratch (id integer)").await;
        db.run("CREATE PROCEDURE clear() TRUNCATE TABLE scratch").await;
        let billing = Consumer::builder(db.conn.clone(), "billing").on(book);
        soon(Replay::redeliver(db.conn.clone(), Selection::all(), billing).run()).await.unwrap();
        assert_eq!(db.rows("ledger").await, 12);

        let billing = Consumer::builder(db.conn.clone(), "billing").on(book);
        let reset = async move |tx: &Tx| {
            tx.execute_unprepared(sql).await?;
            Err(HandlerError::msg("failed to clear the ledger"))
        };
        let replay = Replay::rebuild(db.conn.clone(), Selection::all(), billing, reset);
        let id = replay.id();
        let error = soon(replay.run()).await.unwrap_err();
        assert!(matches!(&error, ReplayError::Reset(_)), "{error:?}");
        let inbox = db.rows("processed_events").await;

        let billing = Consumer::builder(db.conn.clone(), "billing").on(book);
        let resumed = soon(Replay::resume_rebuild(db.conn.clone(), id, billing, unbook).run()).await;
        let is_ok = resumed.is_ok();
        assert_eq!(
            db.rows("ledger").await,
            12,
            "inbox rows after the failed reset: {inbox}; resume succeeded: {is_ok}"
        );
    }
}

/// Runs a request that becomes a deadlock victim inside a procedure that ignores errors, and retries it after an error.
/// Returns how many writes from before and from after the call are stored.
async fn request_with_swallowed_deadlock(once: bool) -> (i64, i64) {
    let db = TestDb::new(Kind::MariaDb).await;
    db.run("CREATE TABLE total (id integer PRIMARY KEY, count bigint NOT NULL)").await;
    db.run("INSERT INTO total VALUES (0, 0), (1, 0)").await;
    for table in ["debits", "credits", "ballast"] {
        db.run(&format!("CREATE TABLE {table} (id integer)")).await;
    }
    db.run(
        "CREATE PROCEDURE bump() BEGIN
           DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN END;
           UPDATE total SET count = count + 1 WHERE id = 1; END",
    )
    .await;
    // InnoDB rolls back the smaller transaction.
    let other = db.begin().await;
    let ballast = format!("INSERT INTO ballast VALUES {}", vec!["(1)"; 500].join(", "));
    other.execute_unprepared("INSERT INTO ballast VALUES (0)").await.unwrap();
    other.execute_unprepared(&ballast).await.unwrap();
    other.execute_unprepared("UPDATE total SET count = count + 1 WHERE id = 1").await.unwrap();

    let locked = Arc::new(Notify::new());
    let signal = Arc::clone(&locked);
    let work = async move |tx: &Tx| -> Result<i32, Failed> {
        tx.execute_unprepared("INSERT INTO debits VALUES (1)").await?;
        tx.execute_unprepared("UPDATE total SET count = count + 1 WHERE id = 0").await?;
        signal.notify_one();
        tx.execute_unprepared("CALL bump()").await?;
        tx.execute_unprepared("INSERT INTO credits VALUES (1)").await?;
        Ok(1)
    };
    let client = async {
        for _ in 0..3 {
            let result: Result<i32, Failed> = if once {
                let key = IdempotencyKey::new("key", "body");
                Box::pin(transact_once(&db.conn, key, TxPolicy::default(), work.clone())).await
            } else {
                Box::pin(transact(&db.conn, TxPolicy::default(), work.clone())).await
            };
            if result.is_ok() {
                break;
            }
        }
    };
    let rival = async move {
        locked.notified().await;
        other.execute_unprepared("UPDATE total SET count = count + 1 WHERE id = 0").await.expect("wrong victim");
        other.commit().await.unwrap();
    };
    soon(futures_util::future::join(client, rival)).await;
    (db.rows("debits").await, db.rows("credits").await)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn request_with_a_swallowed_deadlock_is_stored_once_and_completely() {
    let once = Box::pin(request_with_swallowed_deadlock(true)).await;
    let plain = Box::pin(request_with_swallowed_deadlock(false)).await;
    assert_eq!([once, plain], [(1, 1), (1, 1)], "(debits, credits) of transact_once and transact");
}

// A rolling deployment adds the archive while an old relay is in the middle of a pass.
#[databases(extended(sqlite, postgres, mariadb))]
async fn running_pass_stops_deleting_once_a_relay_has_an_archive(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 100, 4).await;
    published_long_ago(&db).await;
    let slow = CleanupConfig::default().interval(Duration::from_millis(100)).delete_batch_size(1).pause_factor(20);
    let old = Relay::builder(db.conn.clone(), Recorder::new()).retention(Retention::For(HOUR)).cleanup_config(slow);
    let old = old.start().await.unwrap();
    let mut status = old.status();
    soon(status.wait_for(|status| status.cleanup.deleted >= 1)).await.map(drop).unwrap();

    let sink = RecordingSink::new(SinkMode::Succeed);
    let new = Relay::builder(db.conn.clone(), Recorder::new()).retention(Retention::For(HOUR)).cleanup_config(slow);
    let new = new.archive(sink.clone()).start().await.unwrap();
    let left = db.rows("outbox_events").await;
    assert!(left > 20, "the pass was too fast for this test");
    sleep(Duration::from_secs(6)).await;
    let deleted = left - db.rows("outbox_events").await;
    let archived = i64::try_from(sink.batches().iter().map(Vec::len).sum::<usize>()).unwrap();
    old.stop().await.unwrap();
    new.stop().await.unwrap();
    // One batch may have been in flight.
    assert!(deleted <= archived + 1, "{deleted} deleted and {archived} archived since the archive was required");
}

/// Event 2 makes a best-effort save on the pool. Only in a batch does event 1 still hold that aggregate's lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn batch_injects_no_outside_transaction_error_that_a_handler_can_ignore() {
    for size in [1_usize, 64] {
        let db = TestDb::new(Kind::Postgres).await;
        fixtures::create_tables(&db).await;
        let model = Tally::open(1, 0).save(&db.conn).await.unwrap().model;
        let pool = db.conn.clone();
        let consumer = Consumer::builder(db.conn.clone(), "billing").concurrency(1).batch_size(size).on(
            async move |_: Added, delivery: Delivery, tx: &Tx| {
                if delivery.aggregate_sequence() == 1 {
                    drop(Tally::load(tx, 1).await?);
                } else {
                    let mut tally = Tally::from(model.clone());
                    tally.raise(1);
                    let _ = tally.save(&pool).await;
                }
                Ok::<(), HandlerError>(())
            },
        );
        let source = backlog(2).await;
        soon(consumer.run(source)).await.unwrap();
        assert_eq!((db.rows("processed_events").await, db.rows("outbox_events").await), (2, 2), "batch_size({size})");
    }
}
