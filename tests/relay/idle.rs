//! What a relay costs that has nothing to do.

use std::time::{Duration, Instant};

use outbox_runtime::Relay;

use crate::{
    fixtures,
    support::{Kind, TestDb, proxy::Wiretap, publisher::Recorder},
};

/// With the default settings, over three renewals of the leases: about fifteen seconds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn an_idle_relay_sends_less_than_two_statements_a_second() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let (tap, pool) = Wiretap::on(&db).await;
    let relay = Relay::builder(pool, Recorder::new()).start().await.unwrap();
    let beats = |statements: &[String]| statements.iter().filter(|sql| sql.contains("INTO outbox_relays")).count();
    let nth_beat = |nth| tap.wait_until(move |statements| beats(statements) >= nth);
    relay.status().wait_for(|status| status.caught_up).await.unwrap();
    nth_beat(2).await;
    let (before, started) = (tap.take().len(), Instant::now());
    assert!(before > 0);
    let statements = nth_beat(3).await;
    let elapsed = started.elapsed();
    relay.stop().await.unwrap();
    let measured = format!("{} statements in {elapsed:?}: {statements:#?}", statements.len());
    assert!(elapsed > Duration::from_secs(10), "the leases were renewed in time: {measured}");
    assert!(u64::try_from(statements.len()).unwrap() < 2 * elapsed.as_secs(), "{measured}");
}
