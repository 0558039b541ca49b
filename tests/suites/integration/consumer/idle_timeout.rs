//! Callbacks that leave their transaction idle until the server closes the connection.

use std::sync::Arc;

use outbox_runtime::{Consumer, Delivery, HandlerError, Projection, Tx, admin::RebuildError};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb, assert_error,
    consumer::{
        Added, Broker, add, effects, event, fast_retries, make_ledger,
        shop::{book, booked, bookings, publish, raise, shop, unbook},
        until,
    },
    projection::rebuild_running,
};
use sea_orm::{ConnectionTrait as _, DbBackend, Statement};

/// Leaves `tx` idle until the server closes its connection. The next statement on `tx` fails.
async fn idle_until_disconnected(db: &TestDb, tx: &Tx) -> Result<(), HandlerError> {
    let id = "SELECT CAST(CONNECTION_ID() AS signed) AS id";
    let row = tx
        .query_one_raw(Statement::from_string(DbBackend::MySql, id))
        .await?
        .ok_or_else(|| anyhow::anyhow!("no id"))?;
    tx.execute_unprepared("SET SESSION /*M! idle_transaction_timeout */ /*!80000 wait_timeout */ = 1").await?;
    let id: i64 = row.try_get("", "id")?;
    db.until(&format!("SELECT count(*) FROM information_schema.processlist WHERE id = {id}"), 0).await;
    Ok(())
}

/// MariaDB gives no reason for the disconnect. A handler that always causes one must not be retried forever.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn repeated_disconnect_before_commit_counts_as_failed_attempt() {
    let db = Arc::new(TestDb::new(Kind::MariaDb).await);
    make_ledger(&db.conn).await;
    let observer = Arc::clone(&db);
    let slow = async move |event: Added, delivery: Delivery, tx: &Tx| {
        let is_first = delivery.attempt() == 1;
        add(event, delivery, tx).await?;
        if is_first { idle_until_disconnected(&observer, tx).await } else { Ok(()) }
    };
    let consumer = Consumer::builder(db.connect().await, "billing").retries(fast_retries()).on(slow);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    let status = until(&mut status, |status| status.applied == 1).await;
    assert_eq!((status.failures, status.parked), (1, 1));
    assert_eq!(effects(&db.conn, "a").await, [1]);
}

/// Live events are blocked until the rebuild ends, so it must not retry forever.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn disconnect_during_reset_fails_rebuild() {
    let db = Arc::new(TestDb::new(Kind::MariaDb).await);
    let (ids, live) = shop(&db, 1, 1).await;
    let billing = || {
        Projection::builder(db.conn.clone(), "billing")
            .table("ledger")
            .order_by_aggregate()
            .outbox(db.conn.clone())
            .on(book)
    };
    let observer = Arc::clone(&db);
    let reset = async move |tx: &Tx| {
        unbook(tx).await?;
        idle_until_disconnected(&observer, tx).await
    };
    let (mut broker, source) = Broker::new();
    tokio::spawn(billing().reset(reset).run(source));
    broker.settle(&live[0]).await;
    let result = rebuild_running(&db, "billing").await;
    assert_error!(result, Err(RebuildError::Refused), "failed to reset");
    raise(&db.conn, ids[0], 1).await;
    broker.settle(&publish(&db).await[0]).await;
    assert_eq!(booked(&db, ids[0]).await, bookings("live", 1..=2));
}

/// Counting the attempt ensures that an event that always times out is quarantined, where an operator can see it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn idle_transaction_timeout_counts_as_failed_attempt() {
    let db = Arc::new(TestDb::new(Kind::Postgres).await);
    make_ledger(&db.conn).await;
    let short = "ALTER DATABASE %I SET idle_in_transaction_session_timeout = %L";
    db.run(&format!("DO $$ BEGIN EXECUTE format('{short}', current_database(), '100ms'); END $$")).await;
    let conn = db.connect().await;
    let observer = Arc::clone(&db);
    let slow = async move |event: Added, delivery: Delivery, tx: &Tx| {
        let is_first = delivery.attempt() == 1;
        add(event, delivery, tx).await?;
        if is_first {
            let idle_sessions = "SELECT count(*) FROM pg_stat_activity \
                WHERE state = 'idle in transaction' AND datname = current_database()";
            observer.until(idle_sessions, 0).await;
        }
        Ok(())
    };
    let consumer = Consumer::builder(conn, "billing").retries(fast_retries()).on(slow);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    let status = until(&mut status, |status| status.applied == 1).await;
    assert_eq!((status.failures, status.parked, status.write_errors), (1, 1, 0));
    assert_eq!(effects(&db.conn, "a").await, [1]);
}
