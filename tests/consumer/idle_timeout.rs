//! Code that is silent for so long that the server ends its connection.

use std::sync::Arc;

use outbox_runtime::{
    Consumer, Delivery, GapAction, HandlerError, OrderPolicy, Tx,
    replay::{Replay, ReplayError, Selection},
};
use sea_orm::{ConnectionTrait as _, DbBackend, Statement};

use super::{
    fixture::*,
    shop::{all, book, booked, shop, unbook},
};
use crate::support::{Kind, TestDb};

/// The connection of `tx`, of which it hears nothing.
async fn until_ended(db: &TestDb, tx: &Tx) -> Result<(), HandlerError> {
    let id = "SELECT CAST(CONNECTION_ID() AS signed) AS id";
    let row = tx.query_one_raw(Statement::from_string(DbBackend::MySql, id)).await?.ok_or("no id")?;
    tx.execute_unprepared("SET SESSION /*M! idle_transaction_timeout */ /*!80000 wait_timeout */ = 1").await?;
    let id: i64 = row.try_get("", "id")?;
    db.until(&format!("SELECT count(*) FROM information_schema.processlist WHERE id = {id}"), 0).await;
    Ok(())
}

/// `MariaDB` does not say why. Who has lost the connection at each COMMIT is not tried for ever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn a_commit_that_always_finds_the_connection_gone_is_a_failed_attempt() {
    let db = Arc::new(TestDb::new(Kind::MariaDb).await);
    make_ledger(&db.conn).await;
    let watched = Arc::clone(&db);
    let slow = async move |event: Added, delivery: Delivery, tx: &Tx| {
        let is_first = delivery.attempt() == 1;
        add(event, delivery, tx).await?;
        if is_first { until_ended(&watched, tx).await } else { Ok(()) }
    };
    let consumer = Consumer::builder(db.connect().await, "billing").retries(soon()).on(slow);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    let status = until(&mut status, |status| status.applied == 1).await;
    assert_eq!((status.failures, status.parked), (1, 1));
    assert_eq!(effects(&db.conn, "a").await, [1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn so_is_a_look_for_what_is_missing() {
    let db = Arc::new(TestDb::new(Kind::MariaDb).await);
    make_ledger(&db.conn).await;
    let watched = Arc::clone(&db);
    let order = OrderPolicy::reconcile(move |_, tx| {
        let watched = Arc::clone(&watched);
        Box::pin(async move {
            until_ended(&watched, tx).await?;
            Ok(GapAction::Apply)
        })
    });
    let consumer = Consumer::builder(db.connect().await, "billing").retries(soon()).order(order).on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    broker.settle(&event("a", 3)).await;
    let status = until(&mut status, |status| status.quarantined == 1).await;
    assert_eq!((status.applied, status.failures), (1, 3));
    assert_eq!(parked(&db.conn, "a").await, ["3 quarantined 3"]);
}

/// Until then live events wait.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn a_reset_that_always_loses_its_connection_ends_the_rebuild() {
    let db = Arc::new(TestDb::new(Kind::MariaDb).await);
    let (ids, live) = shop(&db, 1, 2).await;
    let billing = || Consumer::builder(db.conn.clone(), "billing").retries(soon()).on(book);
    let consumer = billing();
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&live[0]).await;
    let watched = Arc::clone(&db);
    let reset = async move |tx: &Tx| {
        unbook(tx).await?;
        until_ended(&watched, tx).await
    };
    let refused = within(Replay::rebuild(db.connect().await, Selection::all(), billing(), reset).run()).await;
    assert!(matches!(refused, Err(ReplayError::Reset(_))), "{refused:?}");
    broker.settle(&live[1]).await;
    until(&mut status, |status| status.applied == 2).await;
    assert_eq!(booked(&db, ids[0]).await, all("live", 1..=2));
}

/// One that is always so slow ends in quarantine, where somebody sees why.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn a_transaction_that_was_ended_is_a_failed_attempt() {
    let db = Arc::new(TestDb::new(Kind::Postgres).await);
    make_ledger(&db.conn).await;
    let short = "ALTER DATABASE %I SET idle_in_transaction_session_timeout = %L";
    db.run(&format!("DO $$ BEGIN EXECUTE format('{short}', current_database(), '100ms'); END $$")).await;
    let conn = db.connect().await;
    let watched = Arc::clone(&db);
    let slow = async move |event: Added, delivery: Delivery, tx: &Tx| {
        let is_first = delivery.attempt() == 1;
        add(event, delivery, tx).await?;
        if is_first {
            let waits = "SELECT count(*) FROM pg_stat_activity WHERE state = 'idle in transaction' AND datname = current_database()";
            watched.until(waits, 0).await;
        }
        Ok(())
    };
    let consumer = Consumer::builder(conn, "billing").retries(soon()).on(slow);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    let status = until(&mut status, |status| status.applied == 1).await;
    assert_eq!((status.failures, status.parked, status.write_errors), (1, 1, 0));
    assert_eq!(effects(&db.conn, "a").await, [1]);
}
