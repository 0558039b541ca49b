//! Database load of relays during a broker outage and while idle.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use outbox_runtime::{Envelope, Relay, transport::PublishError};
use outbox_test_support::{
    Kind, TestDb,
    child::Child,
    fixtures,
    load::{report, scale},
    proxy::Wiretap,
    publisher::{Failing, Recorder},
    relay::{pending, save_orders},
};

use super::assert_once_and_in_order;

const RELAYS: usize = 10;

#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn broker_outage_uses_no_attempts_and_few_statements() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let is_down = Arc::new(AtomicBool::new(true));
    let down = Arc::clone(&is_down);
    let decide = move |_: &Envelope| {
        if down.load(Ordering::SeqCst) { Err(PublishError::unavailable("connection refused")) } else { Ok(()) }
    };
    let publisher = Failing { recorder: Recorder::new(), decide };
    let tap = Wiretap::start(db.address().to_owned()).await;
    let mut relays = Vec::new();
    for _ in 0..RELAYS {
        // All settings except the maximum backoff are the defaults.
        let relay = Relay::builder(tap.pool(&db, 2).await, publisher.clone())
            .backoff(Duration::from_millis(100), Duration::from_secs(4));
        relays.push(relay.start().await.unwrap());
    }
    for relay in &relays {
        relay.status().wait_for(|status| (1..=7).contains(&status.lanes)).await.unwrap();
    }
    save_orders(&db, 1_000, 3).await;
    for relay in &relays {
        relay.status().wait_for(|status| status.broker_unavailable).await.unwrap();
    }
    tap.take();
    let started = Instant::now();
    let outage_duration = scale(Duration::from_secs(6), Duration::from_mins(1));
    // Keep committing events during the outage.
    let mut commits = tokio::time::interval(Duration::from_millis(500));
    let mut late = 0;
    while started.elapsed() < outage_duration {
        commits.tick().await;
        save_orders(&db, 10, 3).await;
        late += 30;
    }
    let elapsed = started.elapsed();
    let statements = tap.take();
    assert_eq!(db.rows("outbox_holds").await, 0, "the outage counted as a failed attempt");
    assert_eq!(db.count("SELECT count(*) FROM outbox_pending WHERE held").await, 0);
    let total = 3_000 + late;
    assert_eq!(pending(&db).await, i64::try_from(total).unwrap());
    let restored = Instant::now();
    is_down.store(false, Ordering::SeqCst);
    publisher.recorder.wait_for(total).await;
    #[allow(clippy::cast_precision_loss, reason = "an approximate rate")]
    let per_relay = statements.len() as f64 / elapsed.as_secs_f64() / RELAYS as f64;
    report(&format!(
        "{per_relay:.2} statements/s per relay during an outage of {elapsed:?}; \
         published {total} events within {:?} of recovery",
        restored.elapsed()
    ));
    assert!(per_relay < 4.0, "{per_relay} statements/s per relay: {statements:#?}");
    let counts = assert_once_and_in_order(&publisher.recorder.log());
    assert!(counts.values().all(|n| *n == 3));
    for relay in &relays {
        relay.status().wait_for(|status| status.in_memory == 0).await.unwrap();
    }
    assert_eq!(pending(&db).await, 0);
    for relay in relays {
        relay.stop().await.unwrap();
    }
}

/// Measures a relay with default settings in a separate process, over whole lease renewal intervals.
#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn idle_process_runs_at_most_two_statements_per_second() {
    let db = TestDb::new(Kind::Postgres).await;
    let tap = Wiretap::start(db.address().to_owned()).await;
    let mut child = Child::start(&[("URL", &db.url_at(tap.address)), ("CONNECTIONS", "2")]);
    child.wait_for_relay_id().await;
    let heartbeats = |n| {
        move |statements: &[String]| statements.iter().filter(|sql| sql.contains("INTO outbox_relays")).count() >= n
    };
    tap.wait_until(heartbeats(2)).await;
    tap.take();
    let started = Instant::now();
    let statements = tap.wait_until(heartbeats(scale(2, 12))).await.len();
    let elapsed = started.elapsed().as_secs_f64();
    child.kill().await;
    #[allow(clippy::cast_precision_loss, reason = "an approximate rate")]
    let per_second = statements as f64 / elapsed;
    assert!(per_second <= 2.0, "{per_second} statements/s");
}
