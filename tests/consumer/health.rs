//! What a probe is told of a consumer, and why.

use outbox_runtime::{Consumer, Health};

use super::fixture::*;
use crate::support::{Kind, TestDb, proxy::Wiretap};

fn says(health: &Health, why: &str) -> bool {
    health.reason.as_deref() == Some(why)
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn a_consumer_is_live_until_its_run_ends_and_ready_while_the_database_answers() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.connect().await, "billing").on(add::<1>);
    let mut status = consumer.status();
    let before = status.borrow().health();
    assert!(before.live && !before.ready);
    let (_broker, source) = Broker::new();
    let run = tokio::spawn(consumer.run(source));
    until(&mut status, |status| status.health().ready).await;
    db.run("ALTER TABLE consumer_parked RENAME TO away").await;
    until(&mut status, |status| says(&status.health(), "the database does not answer")).await;
    assert!(status.borrow().health().live);
    db.run("ALTER TABLE away RENAME TO consumer_parked").await;
    until(&mut status, |status| status.health().ready).await;
    run.abort();
    until(&mut status, |status| !status.health().live).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn a_database_that_says_nothing_does_not_answer() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let tap = Wiretap::start(db.address().to_owned()).await;
    let consumer = Consumer::builder(tap.pool(&db, 4).await, "billing").on(add::<1>);
    let mut status = consumer.status();
    let (_broker, source) = Broker::new();
    let run = tokio::spawn(consumer.run(source));
    until(&mut status, |status| status.health().ready).await;
    tap.keep_answers(Some("consumer_parked"));
    until(&mut status, |status| says(&status.health(), "the database does not answer")).await;
    run.abort();
}
