//! The retention of a service, with and without a relay.

use std::{fs, time::Duration};

use outbox_runtime::{
    __private::test_hooks::advance_clock,
    Delivery, Service, ServiceBuilder, ServiceError, Tx,
    admin::{self, Cleanup, CleanupError, unstable::Severity},
    retention::Retention,
    testing::LocalTransport,
    transport::Source as _,
};
use outbox_test_support::{
    Kind, TestDb,
    cli::outbox_ok,
    database_transport::{connect, create_tables, new_transport, next, open, receive},
    fixtures::tally::TallyEvent,
    metrics::sampled_gauges,
    retention::{HOUR, age, fast_cleanup, published_long_ago},
};
use tracing_subscriber::util::SubscriberInitExt as _;

const EVENTS: &str = "SELECT count(*) FROM outbox_events";

fn service(db: &TestDb, retention: Retention) -> ServiceBuilder {
    Service::builder(db.conn.clone()).transport(new_transport(db)).retention(retention).cleanup_config(fast_cleanup())
}

/// Waits until this number of subscriptions have stored that they have read the whole feed.
async fn until_read(db: &TestDb, subscriptions: i64) {
    let end = "(SELECT max(f.next_position) FROM outbox_feed f)";
    db.until(&format!("SELECT count(*) FROM outbox_subscriptions WHERE next_position = {end}"), subscriptions).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn events_are_kept_for_a_subscription_that_is_far_behind(db: TestDb) {
    create_tables(&db).await;
    let transport = new_transport(&db);
    let mut fast = connect(&transport, "fast").await;
    let mut slow = connect(&transport, "slow").await;
    let _ = open(&db, 1, 2).await;
    receive(&mut fast, 2).await;
    receive(&mut slow, 2).await;
    until_read(&db, 2).await;
    slow.disconnect().await;
    age(&db, "outbox_events", "recorded_at", 1, "1 = 1").await;
    let _ = open(&db, 2, 3).await;
    receive(&mut fast, 3).await;
    until_read(&db, 1).await;
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    age(&db, "outbox_events", "recorded_at", 48, "1 = 1").await;
    age(&db, "outbox_feed", "oldest_at", 48, "1 = 1").await;

    assert_eq!(Cleanup::older_than(HOUR).count(&db.conn).await.unwrap(), 2);
    assert_eq!(Cleanup::older_than(HOUR).run(&db.conn).await.unwrap().deleted, 2);
    let text = outbox_ok(&db, &["cleanup", "--older-than", "1h", "--dry-run"]).await.stdout;
    assert!(text.contains("Consumer `slow` has not read") && !text.contains("`fast`"), "{text}");
    let findings = admin::unstable::examine(&db.conn).await.unwrap();
    let finding = findings.iter().find(|finding| finding.found.contains("`slow`")).unwrap();
    assert!(matches!(finding.severity, Severity::Warning | Severity::Problem), "{finding:?}");
    let gauges = sampled_gauges(&db).await;
    assert!(gauges["outbox_unclaimed_lanes{}"] < 1.0, "the feed needs no relay");

    let running = service(&db, Retention::For(Duration::from_millis(1))).start().await.unwrap();
    // The manual pass was the first, so an automatic one has ended when the third begins.
    db.until("SELECT count(*) FROM outbox_cleanup_leases WHERE fence >= 3", 1).await;
    assert_eq!(db.count(EVENTS).await, 3);
    let mut slow = connect(&transport, "slow").await;
    assert_eq!(receive(&mut slow, 3).await, [1, 2, 3]);
    db.until(EVENTS, 0).await;
    running.stop().await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn longest_retention_of_running_services_applies(db: TestDb) {
    create_tables(&db).await;
    let _ = open(&db, 1, 2).await;
    age(&db, "outbox_events", "recorded_at", 48, "1 = 1").await;
    let _ = open(&db, 2, 3).await;
    published_long_ago(&db).await;
    let forever = service(&db, Retention::Forever).start().await.unwrap();
    let result = Cleanup::older_than(HOUR).run(&db.conn).await;
    assert!(matches!(result, Err(CleanupError::RetainedForever)), "{result:?}");
    let day = service(&db, Retention::For(24 * HOUR)).start().await.unwrap();
    let hour = service(&db, Retention::For(HOUR)).without_relay().start().await.unwrap();
    assert_eq!(db.count(EVENTS).await, 5);
    assert_eq!((db.rows("outbox_cleanup_leases").await, db.rows("outbox_retentions").await), (1, 3));

    // A retention outlasts its service. Every pass is then one of `hour`.
    forever.stop().await.unwrap();
    day.stop().await.unwrap();
    age(&db, "outbox_retentions", "heartbeat_until", 1, "retention_ms > 86400000").await;
    db.until(EVENTS, 3).await;
    let text = outbox_ok(&db, &["cleanup", "--older-than", "1h", "--dry-run"]).await.stdout;
    assert!(text.contains("has a retention of 1day"), "{text}");
    let json = outbox_ok(&db, &["cleanup", "--older-than", "1h", "--dry-run", "--json"]).await.json();
    assert_eq!(json["limits"][0].as_str(), text.lines().nth(1), "{json}");
    age(&db, "outbox_retentions", "heartbeat_until", 1, "retention_ms = 86400000").await;
    db.until(EVENTS, 0).await;
    hour.stop().await.unwrap();
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn running_service_renews_its_retention(db: TestDb) {
    let forever = service(&db, Retention::Forever).start().await.unwrap();
    let past = db.by_kind("0", "'2000-01-01'", "'2000-01-01'");
    db.run(&format!("UPDATE outbox_retentions SET heartbeat_until = {past}")).await;
    db.until(&format!("SELECT count(*) FROM outbox_retentions WHERE heartbeat_until > {past}"), 1).await;
    forever.stop().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn service_cleans_up_with_either_transport(db: TestDb) {
    create_tables(&db).await;
    let retention = Retention::For(HOUR);
    for has_relay in [false, true] {
        let _ = open(&db, i64::from(has_relay) + 1, 2).await;
        published_long_ago(&db).await;
        let started = if has_relay {
            let builder = Service::builder(db.conn.clone()).transport(LocalTransport::new(["billing"]).unwrap());
            builder.retention(retention).cleanup_config(fast_cleanup()).start().await
        } else {
            service(&db, retention).start().await
        };
        let running = started.unwrap();
        db.until(EVENTS, 0).await;
        running.stop().await.unwrap();
    }

    let result = service(&db, Retention::For(Duration::ZERO)).start().await;
    assert!(matches!(&result, Err(ServiceError::InvalidConfig(text)) if text.contains("than zero")), "{result:?}");
}

/// Returns the warnings that `work` logs about kept events. The runtime must have a single thread.
async fn warnings(work: impl Future<Output = ()>) -> Vec<String> {
    let log = tempfile::NamedTempFile::new().unwrap();
    let _guard = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).with_ansi(false).finish().set_default();
    work.await;
    let text = fs::read_to_string(log.path()).unwrap();
    text.lines().filter(|line| line.contains("WARN") && line.contains("from expiring")).map(str::to_owned).collect()
}

/// Runs two replicas with a retention of an hour, until they have finished this number of passes. Unless an event has
/// expired, there may be only one.
async fn clean(db: &TestDb, passes: i64) {
    let fence = db.count("SELECT COALESCE(max(fence), 0) FROM outbox_cleanup_leases").await;
    let start = async || service(db, Retention::For(HOUR)).start().await.unwrap();
    let replicas = [start().await, start().await];
    let has_finished = format!("fence >= {fence} + {passes} AND owner IS NULL");
    db.until(&format!("SELECT count(*) FROM outbox_cleanup_leases WHERE {has_finished}"), 1).await;
    for replica in replicas {
        replica.stop().await.unwrap();
    }
}

async fn assert_names_a_stopped_subscription_once_a_day(kind: Kind) {
    let db = TestDb::new(kind).await;
    create_tables(&db).await;
    connect(&new_transport(&db), "mail").await.disconnect().await;
    db.run("DELETE FROM outbox_subscribers").await;
    let _ = open(&db, 1, 2).await;
    assert_eq!(warnings(clean(&db, 1)).await, [""; 0], "a restart keeps no expired event");

    // The events are still in the queue on the first day, and in the feed afterwards.
    let mut running = None;
    for hours in [2, 24] {
        advance_clock(&db.conn, hours * HOUR).await.unwrap();
        let found = warnings(clean(&db, 4)).await;
        assert!(matches!(&found[..], [line] if line.contains("consumer=\"mail\"")), "{found:?}");
        if running.is_none() {
            // This one is as far behind, but is being read.
            let _unacknowledged = next(running.insert(connect(&new_transport(&db).lease(HOUR), "billing").await)).await;
            db.until("SELECT count(*) FROM outbox_subscribers WHERE slots <> 0", 1).await;
        }
    }
    advance_clock(&db.conn, 23 * HOUR).await.unwrap();
    assert_eq!(warnings(clean(&db, 4)).await, [""; 0]);
}

#[stage(extended)]
#[tokio::test]
async fn cleanup_names_a_stopped_subscription_once_a_day_on_sqlite() {
    assert_names_a_stopped_subscription_once_a_day(Kind::Sqlite).await;
}

#[stage(extended)]
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn cleanup_names_a_stopped_subscription_once_a_day_on_postgres() {
    assert_names_a_stopped_subscription_once_a_day(Kind::Postgres).await;
}

#[stage(extended)]
#[tokio::test]
#[ignore = "requires MariaDB"]
async fn cleanup_names_a_stopped_subscription_once_a_day_on_mariadb() {
    assert_names_a_stopped_subscription_once_a_day(Kind::MariaDb).await;
}

#[stage(extended)]
#[tokio::test]
async fn cleanup_names_a_paused_subscription() {
    let db = TestDb::new(Kind::Sqlite).await;
    create_tables(&db).await;
    let running = Service::builder(db.conn.clone())
        .consumer("mail", |mail| mail.on(async |_: TallyEvent, _: Delivery, _: &Tx| Ok(())));
    let _running = running.start().await.unwrap();
    let readers = "SELECT count(DISTINCT subscription_id) FROM outbox_subscribers
                   WHERE slots <> 0 AND heartbeat_until > unixepoch('subsec') * 1000000";
    db.until(readers, 1).await;
    admin::unstable::pause_consumer(&db.conn, "mail", outbox_test_support::consumer::AUDIT).await.unwrap();
    db.until(readers, 0).await;
    let _ = open(&db, 1, 2).await;
    advance_clock(&db.conn, 2 * HOUR).await.unwrap();
    let found = warnings(clean(&db, 4)).await;
    assert!(matches!(&found[..], [line] if line.contains("consumer=\"mail\"")), "{found:?}");
}

#[tokio::test]
async fn cleanup_names_a_stopped_projection_that_keeps_the_log() {
    let db = TestDb::new(Kind::Sqlite).await;
    db.run("CREATE TABLE totals (id integer PRIMARY KEY)").await;
    let earlier = Service::builder(db.conn.clone())
        .projection("totals", |totals| totals.table("totals").on(async |_: TallyEvent, _: Delivery, _: &Tx| Ok(())));
    earlier.start().await.unwrap().stop().await.unwrap();
    let found = warnings(clean(&db, 1)).await;
    assert!(matches!(&found[..], [line] if line.contains("consumer=\"totals\"")), "{found:?}");
}
