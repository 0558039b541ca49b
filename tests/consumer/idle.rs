//! What a consumer costs that has nothing to do.

use std::time::{Duration, Instant};

use outbox_runtime::Consumer;

use super::fixture::*;
use crate::support::{Kind, TestDb, proxy::Wiretap};

/// It looks for what is due once a second, with one statement; the three seconds are the database's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn an_idle_consumer_looks_once_a_second() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let (tap, pool) = Wiretap::on(&db).await;
    let consumer = Consumer::builder(pool, "billing").on(add::<1>);
    let mut status = consumer.status();
    let (_broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    until(&mut status, |status| status.running).await;
    tap.take();
    let started = Instant::now();
    db.run("SELECT pg_sleep(3)").await;
    let (statements, elapsed) = (tap.take(), started.elapsed());
    let most = usize::try_from(elapsed.as_secs()).unwrap() + 3;
    assert!((1..=most).contains(&statements.len()), "{elapsed:?}: {statements:#?}");
    assert!(tokio::time::timeout(Duration::ZERO, status.changed()).await.is_err());
}
