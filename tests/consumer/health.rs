//! Consumer liveness and readiness.

use outbox_runtime::{Consumer, Health};

use super::fixture::*;
use crate::support::{Kind, TestDb, proxy::Wiretap};

fn has_reason(health: &Health, expected: &str) -> bool {
    health.reason.as_deref() == Some(expected)
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn consumer_is_live_until_stopped_and_ready_while_queries_succeed() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.connect().await, "billing").on(add::<1>);
    let mut status = consumer.status();
    let before = status.borrow().health();
    assert!(before.live && !before.ready);
    let (_broker, source) = Broker::new();
    let run = tokio::spawn(consumer.run(source));
    until(&mut status, |status| status.health().ready).await;
    db.run("ALTER TABLE consumer_parked RENAME TO hidden_table").await;
    until(&mut status, |status| has_reason(&status.health(), "the database is unreachable, read-only or full")).await;
    assert!(status.borrow().health().live);
    db.run("ALTER TABLE hidden_table RENAME TO consumer_parked").await;
    until(&mut status, |status| status.health().ready).await;
    run.abort();
    until(&mut status, |status| !status.health().live).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn health_reports_unresponsive_database() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let tap = Wiretap::start(db.address().to_owned()).await;
    let consumer = Consumer::builder(tap.pool(&db, 4).await, "billing").on(add::<1>);
    let mut status = consumer.status();
    let (_broker, source) = Broker::new();
    let run = tokio::spawn(consumer.run(source));
    until(&mut status, |status| status.health().ready).await;
    tap.withhold_replies(Some("consumer_parked"));
    until(&mut status, |status| has_reason(&status.health(), "the database is unreachable, read-only or full")).await;
    run.abort();
}
