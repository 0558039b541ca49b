//! Consumer liveness and readiness.

use std::time::Duration;

use outbox_runtime::{Consumer, Delivery, Health, Tx, consumer::Obstacle};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{Added, Broker, add, event, make_ledger, until},
    proxy::Wiretap,
};
use sea_orm::ConnectionTrait as _;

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
    db.run("ALTER TABLE outbox_consumer_parked RENAME TO hidden_table").await;
    until(&mut status, |status| has_reason(&status.health(), "the database is unreachable, read-only or full")).await;
    assert!(status.borrow().health().live);
    db.run("ALTER TABLE hidden_table RENAME TO outbox_consumer_parked").await;
    until(&mut status, |status| status.health().ready).await;
    run.abort();
    until(&mut status, |status| !status.health().live).await;
}

#[stage(extended)]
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
    tap.withhold_replies(Some("outbox_consumer_parked"));
    until(&mut status, |status| has_reason(&status.health(), "the database is unreachable, read-only or full")).await;
    run.abort();
}

/// With one connection, the poll for parked events notices the statement. With more, the handler timeout does.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn slow_statement_is_not_reported_as_database_outage() {
    let db = TestDb::new(Kind::Postgres).await;
    let mut running = Vec::new();
    for (name, connections, limit) in [("single", 1, Duration::MAX), ("several", 4, Duration::from_secs(4))] {
        let consumer = Consumer::builder(db.connect_with(connections).await, name).handler_timeout(limit).on(
            async |_: Added, _: Delivery, tx: &Tx| {
                tx.execute_unprepared("SET LOCAL statement_timeout = 0").await?;
                tx.execute_unprepared("SELECT pg_sleep(40)").await?;
                Ok(())
            },
        );
        let (broker, source) = Broker::new();
        broker.deliver(&event("a", 1)).await;
        running.push((broker, consumer.status()));
        tokio::spawn(consumer.run(source));
    }
    for (_, status) in &mut running {
        let health = until(status, |status| {
            status.obstacle() == Some(Obstacle::BlockedByHandler)
                || status.obstacle() == Some(Obstacle::DatabaseUnavailable)
        })
        .await
        .health();
        assert!(
            has_reason(&health, "a handler or its statement is blocking a database connection or a thread"),
            "{health:?}"
        );
    }
}
