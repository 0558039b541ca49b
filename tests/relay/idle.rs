//! Database load of an idle relay.

use std::time::{Duration, Instant};

use outbox_runtime::Relay;

use crate::{
    fixtures,
    support::{Kind, TestDb, proxy::Wiretap, publisher::Recorder},
};

/// Measures three lease renewals with the default settings, which takes about 15 s.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn idle_relay_runs_fewer_than_two_statements_per_second() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let (tap, pool) = Wiretap::on(&db).await;
    let relay = Relay::builder(pool, Recorder::new()).start().await.unwrap();
    let heartbeats = |statements: &[String]| statements.iter().filter(|sql| sql.contains("INTO outbox_relays")).count();
    let nth_heartbeat = |nth| tap.wait_until(move |statements| heartbeats(statements) >= nth);
    relay.status().wait_for(|status| status.caught_up).await.unwrap();
    nth_heartbeat(2).await;
    let (before, started) = (tap.take().len(), Instant::now());
    assert!(before > 0);
    let statements = nth_heartbeat(3).await;
    let elapsed = started.elapsed();
    relay.stop().await.unwrap();
    let measured = format!("{} statements in {elapsed:?}: {statements:#?}", statements.len());
    assert!(elapsed > Duration::from_secs(10), "leases were renewed too often: {measured}");
    assert!(u64::try_from(statements.len()).unwrap() < 2 * elapsed.as_secs(), "{measured}");
}
