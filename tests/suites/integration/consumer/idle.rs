//! The database load and the heartbeats of idle consumers.

use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use outbox_runtime::{
    Consumer, Delivery, Service, ServiceBuilder, Tx,
    consumer::{ConsumerState, effects::Effects},
    transport::DatabaseTransport,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{Added, Broker, add, event, make_ledger, until},
    database_transport::{create_tables, open},
    fixtures::tally::Opened,
    proxy::Wiretap,
    wait::{eventually, within},
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, TransactionTrait as _};
use tokio::{sync::mpsc, time::sleep};

/// The watch and a heartbeat each take one statement every two seconds.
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
    // The last statements of the startup can follow that status.
    tap.take();
    tap.wait_until(|statements| statements.iter().any(|sql| sql.contains("AS watch_0"))).await;
    tap.take();
    let started = Instant::now();
    db.run("SELECT pg_sleep(3)").await;
    let statements = tap.take();
    let elapsed = started.elapsed();
    // These two queries run once after the start.
    let is_pass = |sql: &String| sql.contains("next_pass_at <=") || sql.contains("SELECT expires_at");
    let (passes, statements): (Vec<_>, Vec<_>) =
        statements.into_iter().partition(|sql| is_pass(sql) && !sql.contains("AS watch_0"));
    assert!(passes.len() <= 2, "{passes:#?}");
    let limit = usize::try_from(elapsed.as_secs()).unwrap() + 3;
    assert!((1..=limit).contains(&statements.len()), "{elapsed:?}: {statements:#?}");
    assert!(tokio::time::timeout(Duration::ZERO, status.changed()).await.is_err());
}

/// Starts the projections `view_0`, `view_1` and so on, and waits until they have become idle.
async fn start_projections(db: &TestDb, pool: &DatabaseConnection, count: usize) -> Service {
    start_in(db, Service::builder(pool.clone()), count).await
}

/// Like [`start_projections`], but the feed is on another pool, so that they keep writing heartbeats.
async fn start_beating_projections(db: &TestDb, pool: &DatabaseConnection, count: usize) -> Service {
    start_in(db, Service::builder(pool.clone()).transport(DatabaseTransport::new(db.conn.clone())), count).await
}

async fn start_in(db: &TestDb, mut service: ServiceBuilder, count: usize) -> Service {
    for index in 0..count {
        let name = format!("view_{index}");
        db.run(&format!("CREATE TABLE IF NOT EXISTS {name} (id bigint PRIMARY KEY)")).await;
        service = service.projection(&name, |view| view.table(&name).on(async |_: Opened, _: Delivery, _: &Tx| Ok(())));
    }
    let service = service.start().await.unwrap();
    eventually(db, &format!("SELECT count(applied_until) = {count} FROM outbox_consumer_registry")).await;
    sleep(Duration::from_secs(3)).await;
    service
}

/// Waits until the time in `column` has advanced in exactly `rows` rows of `table`.
async fn wait_for_writes(db: &TestDb, table: &str, column: &str, rows: usize) {
    let latest = db.texts(&format!("SELECT concat(max({column}), '') FROM {table}")).await.remove(0);
    eventually(db, &format!("SELECT count(*) = {rows} FROM {table} WHERE {column} > '{latest}'")).await;
}

#[databases(extended(postgres, mariadb))]
async fn locked_rows_do_not_delay_other_readers(db: TestDb) {
    let _service = start_beating_projections(&db, &db.connect_with(10).await, 6).await;
    let lock = db.begin().await;
    for index in 0..4 {
        let filter = format!("WHERE consumer_name = 'view_{index}'");
        let id = db
            .texts(&format!("SELECT concat(instance_id, '') FROM outbox_consumer_instances {filter}"))
            .await
            .remove(0);
        lock.execute_unprepared(&format!("SELECT 1 FROM outbox_consumer_registry {filter} FOR UPDATE")).await.unwrap();
        let sql = format!("SELECT 1 FROM outbox_consumer_instances {filter} AND instance_id = '{id}' FOR UPDATE");
        lock.execute_unprepared(&sql).await.unwrap();
    }
    for _ in 0..3 {
        wait_for_writes(&db, "outbox_consumer_instances", "heartbeat_at", 2).await;
        wait_for_writes(&db, "outbox_consumer_registry", "applied_until", 2).await;
    }
    lock.rollback().await.unwrap();
    wait_for_writes(&db, "outbox_consumer_instances", "heartbeat_at", 6).await;
    db.run("DELETE FROM outbox_consumer_instances WHERE consumer_name = 'view_0'").await;
    eventually(&db, "SELECT count(*) = 6 FROM outbox_consumer_instances").await;
}

#[databases(extended(postgres, mariadb))]
async fn rollout_during_a_busy_pool_does_not_repeat_a_call(db: TestDb) {
    let (sender, mut mails) = mpsc::unbounded_channel();
    let start = |pool: DatabaseConnection| {
        let sender = sender.clone();
        let consumer = Consumer::builder(pool, "mail").effects(async move |_: Added, _: Delivery, effects: Effects| {
            let sender = sender.clone();
            let call = async move || {
                sender.send(()).unwrap();
                sleep(Duration::from_secs(5)).await;
                Ok(())
            };
            effects.timeout(Duration::from_mins(1)).at_least_once("mail", call).await?;
            Ok(())
        });
        let (broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        broker
    };
    let sale = event("a", 1);
    let pool = db.connect_with(4).await;
    let old = start(pool.clone());
    old.deliver(&sale).await;
    within(mails.recv()).await.unwrap();

    let held = within(try_join_all((0..4).map(|_| pool.begin()))).await.unwrap();
    let new = start(db.connect_with(4).await);
    new.deliver(&sale).await;
    sleep(Duration::from_secs(15)).await;
    drop(held);
    eventually(&db, "SELECT count(*) = 1 FROM outbox_consumer_processed").await;
    assert!(mails.is_empty());
}

#[databases(extended(postgres, mariadb))]
async fn reader_with_an_exhausted_pool_stays_alive_but_gives_up_its_work(db: TestDb) {
    let pool = db.connect_with(4).await;
    let _first = start_projections(&db, &pool, 1).await;
    let held = within(try_join_all((0..4).map(|_| pool.begin()))).await.unwrap();
    // An instance without work does not check its pool.
    create_tables(&db).await;
    let _ = open(&db, 1, 1).await;
    let second = start_projections(&db, &db.connect_with(4).await, 1).await;
    let mut status = second.status().consumer("view_0").unwrap();
    until(&mut status, |status| status.state() == ConsumerState::Running).await;

    // Other instances wait for the calls of an instance until its heartbeat expires.
    let now = if db.kind == Kind::Postgres { "now()" } else { "UTC_TIMESTAMP(6)" };
    let alive = format!("FROM outbox_consumer_instances WHERE expires_at > {now}");
    assert_eq!(db.count(&format!("SELECT count(*) {alive} AND is_withdrawn")).await, 1);
    eventually(&db, &format!("SELECT count(*) = 1 {alive}")).await;
    drop(held);
    eventually(&db, &format!("SELECT count(*) = 2 {alive}")).await;
}

#[databases(extended(postgres))]
async fn shared_reads_keep_the_states_of_readers_apart(db: TestDb) {
    let service = start_projections(&db, &db.connect_with(10).await, 4).await;
    db.run("UPDATE outbox_consumer_registry SET record = '7' WHERE consumer_name = 'view_0'").await;
    db.run("UPDATE outbox_consumer_registry SET paused_at = now() WHERE consumer_name = 'view_1'").await;
    db.run("DROP TABLE view_2").await;
    db.run("CREATE TABLE view_2 (id bigint PRIMARY KEY)").await;
    until(&mut service.status().consumer("view_1").unwrap(), |status| status.state() == ConsumerState::Paused).await;
    eventually(&db, "SELECT count(*) = 1 FROM outbox_consumer_tables WHERE table_id = to_regclass('view_2')").await;
    let healthy = "(SELECT * FROM outbox_consumer_registry WHERE consumer_name = 'view_3') r";
    wait_for_writes(&db, healthy, "applied_until", 1).await;
}

/// Separate statements would be more than 40 per second. Shared ones are about three.
#[databases(extended(postgres))]
async fn idle_projections_share_their_statements(db: TestDb) {
    let tap = Wiretap::start(db.address().to_owned()).await;
    let _service = start_projections(&db, &tap.pool(&db, 12).await, 10).await;
    tap.take();
    for _ in 0..10 {
        wait_for_writes(&db, "outbox_consumer_registry", "applied_until", 10).await;
    }
    let tables =
        ["outbox_consumer_registry", "outbox_consumer_instances", "outbox_consumer_parked", "outbox_consumer_tables"];
    let mut statements = tap.take();
    statements.retain(|sql| tables.iter().any(|table| sql.contains(table)));
    assert!((10..100).contains(&statements.len()), "{statements:#?}");
}

#[databases(extended(sqlite))]
async fn idle_projections_share_their_commits(db: TestDb) {
    let pool = db.connect_with(1).await;
    let _service = start_projections(&db, &pool, 10).await;
    let (sender, commits) = std::sync::mpsc::channel();
    let mut connection = pool.get_sqlite_connection_pool().acquire().await.unwrap();
    connection.lock_handle().await.unwrap().set_commit_hook(move || {
        let _ = sender.send(());
        true
    });
    drop(connection);
    for _ in 0..10 {
        wait_for_writes(&db, "outbox_consumer_registry", "applied_until", 10).await;
    }
    let count = commits.try_iter().count();
    assert!((9..40).contains(&count), "{count}");
}

#[databases(extended(postgres))]
async fn heartbeats_share_one_connection_that_closes_with_the_service(db: TestDb) {
    const SESSIONS: &str = "SELECT count(*) FROM pg_stat_activity
        WHERE datname = current_database() AND application_name = 'outbox service'";

    let pool = db.connect_with(10).await;
    let service = start_projections(&db, &pool, 3).await;
    db.until(SESSIONS, 1).await;
    within(service.stop()).await.unwrap();
    db.until(SESSIONS, 0).await;
}

#[databases(extended(postgres))]
async fn lease_survives_an_unresponsive_heartbeat_connection(db: TestDb) {
    const HEARTBEAT: &str = "INTO outbox_consumer_instances";

    let tap = Wiretap::start(db.address().to_owned()).await;
    let _service = start_beating_projections(&db, &tap.pool(&db, 6).await, 1).await;
    tap.block(Some(HEARTBEAT));
    tap.take();
    tap.wait_until(|statements| statements.iter().any(|sql| sql.contains(HEARTBEAT))).await;
    tap.block(None);
    sleep(Duration::from_secs(11)).await;
    assert_eq!(
        db.count("SELECT count(*) FROM outbox_consumer_instances WHERE expires_at > now() AND NOT is_withdrawn").await,
        1
    );
}

#[databases(extended(postgres))]
async fn locked_table_does_not_fill_the_pool_of_a_standby(db: TestDb) {
    let _active = start_projections(&db, &db.connect_with(4).await, 1).await;
    let pool = db.connect_with(4).await;
    let _standby = start_projections(&db, &pool, 1).await;
    let lock = db.begin().await;
    lock.execute_unprepared("LOCK TABLE outbox_consumer_parked").await.unwrap();
    sleep(Duration::from_secs(10)).await;
    tokio::time::timeout(Duration::from_secs(5), pool.ping()).await.unwrap().unwrap();
    lock.rollback().await.unwrap();
}

#[databases(extended(postgres))]
async fn event_that_is_parked_after_the_shared_read_holds_back_the_progress(db: TestDb) {
    const PROGRESS: &str = "SELECT applied_until::text FROM outbox_consumer_registry";

    let tap = Wiretap::start(db.address().to_owned()).await;
    let _service = start_projections(&db, &tap.pool(&db, 6).await, 1).await;
    // The feed is read between the summary and the write.
    tap.withhold_replies(Some("AS end_position, s.next_position, s.protected_at"));
    tap.wait_for_withheld(1).await;
    let before = db.texts(PROGRESS).await;
    db.run(
        "INSERT INTO outbox_consumer_parked
           (consumer_name, event_id, ordering_key, aggregate_type, aggregate_id, aggregate_sequence, envelope, reason)
         VALUES ('view_0', gen_random_uuid(), '/tally/a', 'tally', 'a', 2, '{}', 'gap')",
    )
    .await;
    tap.withhold_replies(None);
    sleep(Duration::from_secs(2)).await;
    assert_eq!(db.texts(PROGRESS).await, before);
    db.run("DELETE FROM outbox_consumer_parked").await;
    wait_for_writes(&db, "outbox_consumer_registry", "applied_until", 1).await;
}
