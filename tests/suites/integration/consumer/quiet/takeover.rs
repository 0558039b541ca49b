//! A quiet row neither delays a takeover for long, nor hastens one.

use std::time::Duration;

use outbox_runtime::{
    Consumer, Service,
    consumer::{ConsumerBuilder, ConsumerState, Index},
    transport::DatabaseTransport,
};
use outbox_test_support::{
    TestDb,
    consumer::{Broker, last_errors, shop::Gate, until},
    database_transport::{consumer, enable_fanout, open, register, run_relay, until_applied, until_instances},
    retention::{HOUR, age},
    signal::Signal,
    wait::{self, within},
};
use sea_orm::DatabaseConnection;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{
    QUIET_CURSORS, QUIET_INSTANCES, Search, age_rows, billing, create_all_tables, seconds, soon, start_child,
    start_quiet_child, totals, until_quiet, with_read_models,
};
use crate::consumer::mailer::{Call, mailer};

const LEASE: Duration = Duration::from_secs(10);
const MODEL: &str = "SELECT count(*) FROM model";

/// Saves twenty events, which use the slots of every replica.
async fn open_twenty(db: &TestDb) {
    for id in 11..=30 {
        let _ = open(db, id, 1).await;
    }
}

/// Starts a reader on its own pool and transport, like that of another process.
async fn start_replica<K: 'static>(
    db: &TestDb,
    build: impl FnOnce(&DatabaseConnection) -> ConsumerBuilder<K>,
) -> Consumer {
    let pool = db.connect_with(6).await;
    within(build(&pool).start(DatabaseTransport::new(pool.clone()).source())).await.unwrap()
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn restarted_process_does_not_wait_for_a_lease(db: TestDb) {
    start_quiet_child(&db, "billing totals").await.kill().await;
    open_twenty(&db).await;
    let service = billing(&db.conn).projection("totals", |_| totals(&db.conn, 1));
    let restart = async {
        let _service = service.start().await.unwrap();
        until_applied(&db, "billing", 20).await;
        db.until(MODEL, 20).await;
    };
    soon("the restart", restart).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn replica_takes_over_from_one_that_promises_late_and_dies(db: TestDb) {
    let mut first = start_quiet_child(&db, "billing").await;
    let instance = db.texts("SELECT CAST(instance_id AS text) FROM outbox_consumer_instances").await.remove(0);
    let cursor = db.count("SELECT max(instance_id) FROM outbox_subscribers WHERE is_quiet").await;
    let _second = billing(&db.conn).start().await.unwrap();
    until_instances(&db, 2).await;
    let _ = open(&db, 8, 1).await;
    db.until("SELECT count(*) FROM outbox_consumer_parked", 1).await;
    first.kill().await;

    // These promises arrive after the challenges of the second replica's start.
    let (promise, expiry) = (seconds(&db, 720), seconds(&db, 730));
    db.run(&format!(
        "UPDATE outbox_consumer_instances
         SET quiet_until = heartbeat_at + {promise}, expires_at = heartbeat_at + {expiry}
         WHERE instance_id = '{instance}'"
    ))
    .await;
    db.run(&format!(
        "UPDATE outbox_subscribers SET heartbeat_until = heartbeat_until + {promise}, is_quiet = true
         WHERE instance_id = {cursor}"
    ))
    .await;
    age(&db, "outbox_consumer_parked", "retry_at", 48, "1 = 1").await;
    open_twenty(&db).await;
    timeout(LEASE * 2, until_applied(&db, "billing", 21)).await.unwrap();
    until_quiet(&db, 1).await;
    let dead = format!("{QUIET_INSTANCES} WHERE instance_id = '{instance}'");
    assert_eq!(db.count(&dead).await, 0);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn rows_are_quiet_only_while_one_replica_runs(db: TestDb) {
    create_all_tables(&db).await;
    let first = start_replica(&db, |pool| consumer(pool, "billing")).await;
    until_quiet(&db, 1).await;
    let second = start_replica(&db, |pool| consumer(pool, "billing")).await;
    soon("the challenge", until_quiet(&db, 0)).await;
    sleep(LEASE + Duration::from_secs(2)).await;
    assert_eq!((db.count(QUIET_INSTANCES).await, db.count(QUIET_CURSORS).await), (0, 0));
    until_instances(&db, 2).await;

    within(first.stop()).await.unwrap();
    open_twenty(&db).await;
    soon("the handover", until_applied(&db, "billing", 20)).await;
    until_quiet(&db, 1).await;
    within(second.stop()).await.unwrap();
    soon("the stop", until_quiet(&db, 0)).await;
    assert_eq!(db.rows("outbox_consumer_instances WHERE state <> 'stopped'").await, 0);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn calls_that_begin_under_a_quiet_row_are_not_repeated_by_a_replica(db: TestDb) {
    create_all_tables(&db).await;
    let (gate, search) = (Gate::new(|_| true), Search::default());
    let start = async || {
        let mailer = start_replica(&db, |pool| mailer(pool, Call::AtLeastOnce, &gate).lease(LEASE)).await;
        let index =
            start_replica(&db, |pool| Index::builder(pool.clone(), "search", search.clone()).handler_timeout(HOUR));
        (mailer, index.await)
    };
    let _first = start().await;
    until_quiet(&db, 2).await;
    let calls = search.calls() + 1;
    search.is_held.send_replace(true);
    let _ = open(&db, 1, 1).await;
    gate.wait_for_arrivals(1).await;
    search.until_calls(calls).await;

    let _second = start().await;
    sleep(LEASE * 2).await;
    assert_eq!((gate.arrivals(), search.calls()), (1, calls));
    gate.open();
    search.is_held.send_replace(false);
    until_applied(&db, "mailer", 1).await;
    assert_eq!(gate.arrivals(), 1);
}

/// A process that freezes on SQLite may hold the only write lock.
#[databases(extended(postgres, mariadb))]
async fn read_models_that_thaw_after_their_replacement_write_nothing(db: TestDb) {
    let mut frozen = start_quiet_child(&db, "totals search").await;
    frozen.signal(Signal::STOP);
    let search = Search::default();
    let _service = with_read_models(Service::builder(db.conn.clone()), &db.conn, &search).start().await.unwrap();
    open_twenty(&db).await;
    db.until(MODEL, 20).await;
    search.until_calls(1).await;

    frozen.signal(Signal::CONT);
    let _ = open(&db, 1, 1).await;
    db.until("SELECT count(*) FROM outbox_consumer_instances WHERE state = 'standby'", 2).await;
    db.until(MODEL, 21).await;
    sleep(Duration::from_secs(3)).await;
    frozen.kill().await;
    frozen.read_to_end().await;
    assert_eq!(db.count(MODEL).await, 21);
    let has_sent = |text: &str| frozen.output.iter().any(|line| line.ends_with(text));
    assert!(has_sent("sent 1") && !has_sent("sent 2"), "{:#?}", frozen.output);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn successor_on_a_broker_does_not_wait_for_the_promise(db: TestDb) {
    register(&db, "billing").await;
    enable_fanout(&db).await;
    start_quiet_child(&db, "billing").await.kill().await;
    let _ = open(&db, 1, 1).await;
    let events = run_relay(&db).await;
    let (mut broker, source) = Broker::new();
    let switch = async {
        let _successor = consumer(&db.conn, "billing").start(source).await.unwrap();
        broker.settle(&events[0]).await;
        until_applied(&db, "billing", 1).await;
    };
    timeout(LEASE * 2, Box::pin(switch)).await.unwrap();
}

/// Starts version 2 while version 1 has been quiet for five minutes. A reset deletes the model's only row.
async fn start_canary(db: &TestDb) -> Consumer {
    db.run("INSERT INTO model VALUES (1)").await;
    age_rows(db, 300).await;
    let canary = start_replica(db, |pool| totals(pool, 2)).await;
    until(&mut canary.status(), |status| status.state() == ConsumerState::Standby).await;
    canary
}

#[databases(extended(postgres, mariadb))]
async fn canary_does_not_reset_a_quiet_version_that_freezes(db: TestDb) {
    let old = start_quiet_child(&db, "totals").await;
    old.signal(Signal::STOP);
    let thaw_at = Instant::now() + LEASE * 2;
    let _canary = start_canary(&db).await;
    sleep_until(thaw_at).await;
    old.signal(Signal::CONT);
    sleep(LEASE * 2).await;
    assert_eq!(db.count(MODEL).await, 1);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn silence_of_a_killed_quiet_version_counts_from_the_start_of_the_next(db: TestDb) {
    start_quiet_child(&db, "totals").await.kill().await;
    let started = Instant::now();
    let _new = start_canary(&db).await;
    wait::until(&db, Duration::from_secs(50), MODEL, |rows| rows == 0).await;
    assert!(started.elapsed() >= Duration::from_secs(30), "{:?}", started.elapsed());
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn event_that_kills_a_quiet_process_is_quarantined(db: TestDb) {
    let mut child = start_quiet_child(&db, "fatal").await;
    let _ = open(&db, 1, 1).await;
    let (started, mut crashes) = (Instant::now(), 0);
    while db.rows("outbox_consumer_parked WHERE reason = 'quarantined'").await == 0 {
        assert!(started.elapsed() < Duration::from_mins(2), "not quarantined after {crashes} crashes");
        if child.exit_status().is_some() {
            crashes += 1;
            child = start_child(&db, "fatal");
        }
        sleep(Duration::from_millis(50)).await;
    }
    // Two crashes make the event a suspect, and three more quarantine it. Some can precede the evidence.
    assert!((5..=8).contains(&crashes), "{crashes} crashes");
    assert!(last_errors(&db.conn, "1").await[0].contains("the process crashed"));
}
