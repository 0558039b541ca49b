//! A process that is killed and started again resumes its work at full concurrency.

use std::{env, future::pending, time::Duration};

use outbox_runtime::{Projection, consumer::ProjectionBuilder, transport::DatabaseTransport};
use outbox_test_support::{
    TestDb,
    child::Child,
    consumer::shop::Gate,
    database_transport::{
        consumer, create_tables, new_transport, open, record, register, until_applied, until_instances,
    },
    wait::within,
};
use sea_orm::{Database, DatabaseConnection};

use super::mailer::{Call, HOUR, mailer, open_tallies, start_on_feed};

const SHORT_LEASE: Duration = Duration::from_secs(2);
const CALLS: &str = "SELECT count(*) FROM outbox_consumer_effects";

fn totals(db: &DatabaseConnection) -> ProjectionBuilder {
    Projection::builder(db.clone(), "totals").table("applied").lease(HOUR).on(record)
}

fn gate_at(sequence: i64) -> Gate {
    Gate::new(move |delivery| delivery.aggregate_sequence() == sequence)
}

/// Runs the consumer that `MODE` selects. A mailer's calls for the sequence number `BLOCKED` never end.
#[tokio::test]
#[ignore = "runs as a child process of other tests"]
async fn child_process() {
    let setting = |name: &str| env::var(format!("OUTBOX_CHILD_{name}"));
    let Ok(mode) = setting("MODE") else { return };
    let db = Database::connect(setting("URL").unwrap()).await.unwrap();
    let gate = gate_at(setting("BLOCKED").unwrap().parse().unwrap());
    let source = |lease| DatabaseTransport::new(db.clone()).lease(lease).source();
    let started = match mode.as_str() {
        "billing" => consumer(&db, "billing").lease(HOUR).start(source(HOUR)).await,
        "totals" => totals(&db).start(source(HOUR)).await,
        "idempotent" => mailer(&db, Call::Idempotent, &gate).start(source(SHORT_LEASE)).await,
        _ => mailer(&db, Call::AtLeastOnce, &gate).lease(SHORT_LEASE).start(source(SHORT_LEASE)).await,
    };
    let _consumer = started.unwrap();
    pending::<()>().await;
}

fn start_child(db: &TestDb, mode: &str, blocked: i64) -> Child {
    let blocked = blocked.to_string();
    let settings = [("URL", db.url.as_str()), ("MODE", mode), ("BLOCKED", blocked.as_str())];
    Child::start_program("consumer::restarts::child_process", &settings, &[])
}

/// Kills each process during four calls, one event further into the backlog than its predecessor.
async fn assert_kills_isolate_nothing(db: &TestDb, kills: i64) {
    create_tables(db).await;
    register(db, "mailer").await;
    open_tallies(db, 4, 5).await;
    let downtime = db.by_kind("30000000", "interval '30 seconds'", "INTERVAL 30 SECOND");
    let backdate = format!("started_at = started_at - {downtime}, heartbeat_at = heartbeat_at - {downtime}");
    for sequence in 1..=kills {
        let mut child = start_child(db, "idempotent", sequence);
        db.until(CALLS, 4 * sequence).await;
        child.kill().await;
        db.run(&format!("UPDATE outbox_consumer_instances SET {backdate}")).await;
    }

    let gate = gate_at(kills);
    let _mailer = start_on_feed(db, mailer(&db.conn, Call::Idempotent, &gate)).await;
    gate.wait_for_arrivals(1).await;
    let _audit = start_on_feed(db, consumer(&db.conn, "audit").handler_timeout(HOUR)).await;
    until_applied(db, "audit", 20).await;
    gate.wait_for_arrivals(4).await;
    assert_eq!(db.count("SELECT count(isolated_event) FROM outbox_consumer_instances").await, 0);
    gate.open();
    until_applied(db, "mailer", 20).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn one_kill_isolates_nothing(db: TestDb) {
    assert_kills_isolate_nothing(&db, 1).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn repeated_kills_with_progress_isolate_nothing(db: TestDb) {
    assert_kills_isolate_nothing(&db, 4).await;
}

/// Kills a process that has applied one event and holds every slot for an hour.
async fn kill_idle_process(db: &TestDb, name: &str) {
    create_tables(db).await;
    let _ = open(db, 0, 1).await;
    let mut child = start_child(db, name, 0);
    until_applied(db, name, 1).await;
    until_instances(db, 1).await;
    child.kill().await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn restarted_consumer_takes_over_unexpired_slots(db: TestDb) {
    kill_idle_process(&db, "billing").await;
    let _billing = start_on_feed(&db, consumer(&db.conn, "billing").lease(HOUR)).await;
    open_tallies(&db, 40, 1).await;
    until_applied(&db, "billing", 41).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn restarted_projection_takes_over_unexpired_lease(db: TestDb) {
    kill_idle_process(&db, "totals").await;
    let _totals = within(totals(&db.conn).start(new_transport(&db).source())).await.unwrap();
    open_tallies(&db, 40, 1).await;
    until_applied(&db, "totals", 41).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn call_of_dead_instance_is_taken_over_before_its_timeout(db: TestDb) {
    create_tables(&db).await;
    register(&db, "mailer").await;
    open_tallies(&db, 1, 1).await;
    let mut child = start_child(&db, "at-least-once", 1);
    db.until(CALLS, 1).await;
    child.kill().await;

    let gate = gate_at(1);
    gate.open();
    let _mailer = start_on_feed(&db, mailer(&db.conn, Call::AtLeastOnce, &gate).lease(SHORT_LEASE)).await;
    until_applied(&db, "mailer", 1).await;
    assert_eq!(gate.arrivals(), 1);
}
