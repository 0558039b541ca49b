//! Database load of an idle consumer.

use std::time::{Duration, Instant};

use outbox_runtime::Consumer;
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{Broker, add, make_ledger, until},
    proxy::Wiretap,
};

/// A poll for due retries and a heartbeat each take one statement every two seconds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn idle_consumer_runs_one_statement_per_second() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let (tap, pool) = Wiretap::on(&db).await;
    let consumer = Consumer::builder(pool, "billing").on(add::<1>);
    let mut status = consumer.status();
    let (_broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    until(&mut status, |status| status.caught_up).await;
    tap.take();
    let started = Instant::now();
    db.run("SELECT pg_sleep(3)").await;
    let statements = tap.take();
    let elapsed = started.elapsed();
    // These two queries run once a minute.
    let (passes, statements): (Vec<_>, Vec<_>) =
        statements.into_iter().partition(|sql| sql.contains("next_pass_at <=") || sql.contains("SELECT expires_at"));
    assert!(passes.len() <= 2, "{passes:#?}");
    let limit = usize::try_from(elapsed.as_secs()).unwrap() + 3;
    assert!((1..=limit).contains(&statements.len()), "{elapsed:?}: {statements:#?}");
    assert!(tokio::time::timeout(Duration::ZERO, status.changed()).await.is_err());
}
