//! The statements and rows of a service with many jobs, and the retention of their events.

use std::{collections::BTreeMap, sync::mpsc::Receiver, time::Duration};

use outbox_runtime::{job::every, prelude::*, retention::Retention};
use outbox_test_support::{
    TestDb,
    retention::{age, fast_cleanup},
    test_service::{DAY, service},
};
use sea_orm::Statement;

use super::{Runs, run_now};

/// The statements on these tables do not depend on timing, unlike heartbeats and the polls of the feed.
const RUN_TABLES: [&str; 5] = [
    "outbox_timers",
    "outbox_sequences",
    "outbox_consumer_positions",
    "outbox_consumer_processed",
    "outbox_consumer_effects",
];

/// Starts the jobs `job-0` and onwards, and waits until the service is quiet.
async fn start(db: &TestDb, jobs: usize, runs: &Runs) -> (Service, Receiver<Statement>) {
    let (pool, statements) = db.connect_recording().await;
    let add = |service, number| runs.add_to(service, &format!("job-{number}"), every(DAY));
    let service = (0..jobs).fold(Service::builder(pool), add).start().await.unwrap();
    until_quiet(db).await;
    statements.try_iter().for_each(drop);
    (service, statements)
}

async fn until_quiet(db: &TestDb) {
    db.until("SELECT count(quiet_until) FROM outbox_consumer_instances", 1).await;
    db.until("SELECT count(DISTINCT instance_id) FROM outbox_subscribers WHERE is_quiet", 1).await;
}

/// Returns how often one run has sent each statement, and the rows that exist afterwards.
async fn measure(db: &TestDb, jobs: usize) -> (BTreeMap<String, usize>, Vec<i64>) {
    let runs = Runs::default();
    let (service, statements) = start(db, jobs, &runs).await;
    // A command in this process would wake every timer.
    db.run("UPDATE outbox_timers SET fire_at = recurs_after WHERE name = 'job-0'").await;
    db.until("SELECT count(*) FROM outbox_consumer_processed", 1).await;
    db.until("SELECT next_position FROM outbox_subscriptions", 2).await;
    let mut rows = Vec::new();
    for table in ["events", "subscriptions", "consumer_instances", "consumer_positions", "consumer_effects"] {
        rows.push(db.rows(&format!("outbox_{table}")).await);
    }
    service.stop().await.unwrap();
    let mut counts = BTreeMap::new();
    for Statement { sql, .. } in statements.try_iter() {
        if !sql.contains("AS watch_0") && RUN_TABLES.iter().any(|table| sql.contains(table)) {
            // On MariaDB, a statement has the name of its database.
            *counts.entry(sql.replace(db.url.rsplit('/').next().unwrap(), "")).or_default() += 1;
        }
    }
    assert_eq!(runs.count(), 1);
    (counts, rows)
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn run_costs_the_same_among_twenty_jobs_as_alone(db: TestDb) {
    let other = TestDb::new(db.kind).await;
    let (alone, among_others) = tokio::join!(Box::pin(measure(&db, 1)), Box::pin(measure(&other, 20)));
    assert!(alone.0.len() > RUN_TABLES.len() && alone.1 == [1; 5], "{alone:#?}");
    assert_eq!(among_others, alone);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn twenty_idle_jobs_share_one_statement_per_second(db: TestDb) {
    let (_service, statements) = start(&db, 20, &Runs::default()).await;
    let started = std::time::Instant::now();
    tokio::time::sleep(Duration::from_secs(10)).await;
    let (watches, others): (Vec<_>, Vec<_>) =
        statements.try_iter().map(|statement| statement.sql).partition(|sql| sql.contains("AS watch_0"));
    let limit = usize::try_from(started.elapsed().as_secs()).unwrap() + 2;
    // A chore can fall into the window, but a poll every five seconds would occur twice.
    assert!((1..=limit).contains(&watches.len()) && others.len() <= 1, "{} watches and {others:#?}", watches.len());
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn events_and_inbox_rows_follow_the_retention(db: TestDb) {
    let runs = Runs::default();
    let release = || {
        let release = service(&db).retention(Retention::For(7 * DAY)).cleanup_config(fast_cleanup());
        runs.add_to(release, "sweep", every(DAY))
    };
    let service = release().start().await.unwrap();
    run_now(&db, "sweep").await;
    db.until("SELECT count(*) FROM outbox_consumer_processed", 1).await;
    service.stop().await.unwrap();
    age(&db, "outbox_events", "recorded_at", 8 * 24, "1 = 1").await;
    age(&db, "outbox_consumer_processed", "processed_at", 8 * 24, "1 = 1").await;

    let _service = release().start().await.unwrap();
    for table in ["outbox_events", "outbox_consumer_processed", "outbox_consumer_effects"] {
        db.until(&format!("SELECT count(*) FROM {table}"), 0).await;
    }
    run_now(&db, "sweep").await;
    runs.until(2).await;
}
