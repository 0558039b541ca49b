//! Database load of an idle relay.

use std::time::{Duration, Instant};

use outbox_runtime::Relay;
use outbox_test_support::{
    Kind, TestDb,
    fixtures::{self, order::Order},
    proxy::Wiretap,
    publisher::Recorder,
    relay::save_orders,
};
use sea_orm::{ConnectOptions, Database};

/// Measures three lease renewals with the default settings, which takes about 15 s.
#[stage(extended)]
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
    let before = tap.take().len();
    let started = Instant::now();
    assert!(before > 0);
    let statements = nth_heartbeat(3).await;
    let elapsed = started.elapsed();
    relay.stop().await.unwrap();
    let measured = format!("{} statements in {elapsed:?}: {statements:#?}", statements.len());
    assert!(elapsed > Duration::from_secs(10), "leases were renewed too often: {measured}");
    assert!(u128::try_from(statements.len()).unwrap() * 500 < elapsed.as_millis(), "{measured}");
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn idle_relay_keeps_one_connection_without_reconnecting() {
    let relay_backends =
        "FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'outbox relay'";
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let recorder = Recorder::new();
    let relay = Relay::builder(db.conn.clone(), recorder.clone()).start().await.unwrap();
    save_orders(&db, 100, 5).await;
    recorder.wait_for(500).await;
    // The connection has outlasted two lease renewals.
    let only_old = "CASE WHEN count(*) = 1 AND max(backend_start) < now() - interval '11 s' THEN 1 ELSE 0 END";
    db.until(&format!("SELECT CAST({only_old} AS bigint) {relay_backends}"), 1).await;

    save_orders(&db, 1, 1).await;
    recorder.wait_for(501).await;
    assert_eq!(relay.status().borrow().lost_lanes, 0);
    relay.stop().await.unwrap();
    db.until(&format!("SELECT count(*) {relay_backends}"), 0).await;
}

/// Uses the setup that the guide recommends. A default server allows 97 connections for ordinary roles.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn fifty_tenants_fit_a_default_server() {
    let connections = "SELECT count(*) FROM pg_stat_activity \
        WHERE datname = current_database() AND application_name IN ('tenant', 'outbox relay')";
    let db = TestDb::empty(Kind::Postgres).await;
    let recorder = Recorder::new();
    let mut tenants = Vec::new();
    for number in 0..50 {
        let schema = format!("tenant_{number}");
        let setup = db.schema(&schema, 2).await;
        fixtures::create_tables(&setup).await;
        setup.conn.close().await.unwrap();

        let mut options = ConnectOptions::new(format!("{}?application_name=tenant", db.url));
        options.set_schema_search_path(schema).max_connections(1).sqlx_logging(false);
        let pool = Database::connect(options.clone()).await.unwrap();
        let relay = Relay::builder(pool, recorder.clone()).start().await.unwrap();
        options.max_connections(2).idle_timeout(Duration::from_secs(1)).connect_lazy(true);
        let application = Database::connect(options).await.unwrap();
        Order::place(1).save(&application).await.unwrap();
        assert!(db.count(connections).await <= 97);
        tenants.push((application, relay));
    }
    recorder.wait_for(50).await;
    db.until(connections, 50).await;
    for (_, relay) in tenants {
        relay.stop().await.unwrap();
    }
}
