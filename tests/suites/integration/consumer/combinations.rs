//! Batches, rebuilds and requests, combined with statements that interfere with them.

use std::{sync::Arc, time::Duration};

use outbox_runtime::{
    Consumer, Delivery, HandlerError, Tx,
    admin::RebuildError,
    aggregate::IdempotencyKey,
    prelude::*,
    transact_once,
    transport::{Incoming, SourceError},
};
use outbox_test_support::{
    Failed, Kind, TestDb, assert_error,
    consumer::{
        Added, add, effects, event, make_ledger, parked,
        shop::{book, shop},
    },
    projection::rebuild_on_broker,
};
use sea_orm::ConnectionTrait as _;
use tokio::{
    sync::{Notify, mpsc},
    time::timeout,
};

use super::procedures::call;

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
        let applied = effects(&db.conn, "a").await;
        let waiting = parked(&db.conn, "a").await;
        let is_parked = |sequence: i64| waiting.iter().any(|row| row.starts_with(&format!("{sequence} ")));
        let lost: Vec<i64> = (1..=10_i64).filter(|n| !applied.contains(n) && !is_parked(*n)).collect();
        assert!(
            lost.is_empty(),
            "`{sql}` with batch_size({size}) lost {lost:?}; applied {applied:?}, parked {waiting:?}"
        );
    }
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn rebuild_whose_reset_truncated_and_failed_does_not_apply_events_twice() {
    for sql in ["TRUNCATE TABLE scratch", "CALL clear()"] {
        let db = TestDb::new(Kind::MariaDb).await;
        shop(&db, 3, 4).await;
        db.run("CREATE TABLE scratch (id integer)").await;
        db.run("CREATE PROCEDURE clear() TRUNCATE TABLE scratch").await;
        let billing = || {
            Projection::builder(db.conn.clone(), "billing")
                .table("ledger")
                .order_by_aggregate()
                .outbox(db.conn.clone())
                .on(book)
        };
        soon(billing().run(backlog(0).await)).await.unwrap();
        assert_eq!(db.rows("ledger").await, 12);

        let reset = async move |tx: &Tx| {
            tx.execute_unprepared(sql).await?;
            Err(HandlerError::msg("failed to clear the ledger"))
        };
        let error = rebuild_on_broker(&db.conn, billing().reset(reset)).await.unwrap_err();
        assert_error!(error, RebuildError::Refused, "failed to reset");
        assert_eq!(db.rows("outbox_consumer_processed").await, 12, "{sql}");

        rebuild_on_broker(&db.conn, billing()).await.unwrap();
        assert_eq!(db.rows("ledger").await, 12, "{sql}");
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
        call(tx, "CALL bump()").await?;
        tx.execute_unprepared("INSERT INTO credits VALUES (1)").await?;
        Ok(1)
    };
    let client = async {
        for _ in 0..3 {
            let result: Result<i32, Failed> = if once {
                let key = IdempotencyKey::new("key", "body");
                transact_once(&db.conn, key, work.clone()).await
            } else {
                transact(&db.conn, work.clone()).await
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
    let once = request_with_swallowed_deadlock(true).await;
    let plain = request_with_swallowed_deadlock(false).await;
    assert_eq!([once, plain], [(1, 1), (1, 1)], "(debits, credits) of transact_once and transact");
}
