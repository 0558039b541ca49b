//! A backlog builds up while no relay runs, exceeds an alert threshold, and drains after a restart.

use std::time::Instant;

use outbox_runtime::{Relay, admin};
use outbox_test_support::{
    Kind, TestDb,
    load::{FillSpec, fill, report},
    proxy::Wiretap,
    publisher::Recorder,
    relay::pending,
};

use super::assert_once_and_in_order;

const EVENTS: i64 = 200_000;
const ALERT_THRESHOLD: u64 = 150_000;

#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn large_backlog_is_reported_and_drains_in_order() {
    let db = TestDb::new(Kind::Postgres).await;
    let tap = Wiretap::start(db.address().to_owned()).await;
    let recorder = Recorder::new();
    let pool = tap.pool(&db, 8).await;
    let relay = Relay::builder(pool.clone(), recorder.clone()).start().await.unwrap();
    relay.status().wait_for(|status| status.caught_up).await.unwrap();
    assert!(admin::unstable::backlog(&db.conn).await.unwrap().pending < ALERT_THRESHOLD);
    relay.stop().await.unwrap();

    fill(&db, FillSpec::new(1, 2_000, EVENTS / 2_000)).await;
    let backlog = admin::unstable::backlog(&db.conn).await.unwrap();
    assert!(backlog.pending > ALERT_THRESHOLD && backlog.is_estimated, "{backlog:?}");
    let oldest_age = backlog.oldest.unwrap();

    tap.take();
    let started = Instant::now();
    let relay = Relay::builder(pool, recorder.clone()).start().await.unwrap();
    recorder.wait_for(20_000).await;
    // Exclude the test's own connections from the count.
    let connections =
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND backend_type = 'client backend'";
    let test_connections = i64::from(db.conn.get_postgres_connection_pool().size());
    let connections = db.count(connections).await - test_connections;
    recorder.wait_for(usize::try_from(EVENTS).unwrap()).await;
    relay.status().wait_for(|status| status.caught_up && status.published == 200_000).await.unwrap();
    let elapsed = started.elapsed();
    let statements = tap.take().len();
    relay.stop().await.unwrap();
    let after = admin::unstable::backlog(&db.conn).await.unwrap();
    assert_eq!((after.pending, after.oldest, after.is_estimated), (0, None, false));
    assert_eq!(pending(&db).await, 0);
    let counts = assert_once_and_in_order(&recorder.log());
    assert!(counts.len() == 2_000 && counts.values().all(|n| *n == EVENTS / 2_000));
    #[allow(clippy::cast_precision_loss, reason = "approximate rates")]
    let (event_count, statement_count) = (EVENTS as f64, statements as f64);
    let rate = event_count / elapsed.as_secs_f64();
    let per_second = statement_count / elapsed.as_secs_f64();
    let per_event = statement_count / event_count;
    report(&format!(
        "drained {EVENTS} events (oldest {oldest_age:?}) in {elapsed:?}: {rate:.0} events/s, \
         {per_second:.0} statements/s, {connections} connections"
    ));
    // A read returns up to 2,000 events and completions are batched for 20 ms, so this bound has ample margin.
    assert!(per_event < 0.01, "{statements} statements for {EVENTS} events");
    assert!(connections <= 4, "{connections} connections");
}
