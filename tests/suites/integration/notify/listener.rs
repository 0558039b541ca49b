//! Waking a relay from another process with `LISTEN` and `NOTIFY`, with polling as the fallback.

use std::{
    env,
    process::Stdio,
    time::{Duration, Instant},
};

use outbox_runtime::{
    Relay, ServiceBuilder,
    notify::{Notifications, Notifier},
    relay::{RelayError, RelayStatus},
};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::{self, order::Order},
    notify::{TIMEOUT, channel, insert_without_notification, listener, next_payload, subscribe},
    proxy::Wiretap,
    publisher::Recorder,
    relay::fast_relay,
};
use sea_orm::{ConnectOptions, Database, DatabaseConnection, TransactionTrait as _};

const NEVER: Duration = Duration::from_hours(1);

async fn wait_for_status(relay: &Relay, condition: impl FnMut(&RelayStatus) -> bool) {
    let mut status = relay.status();
    let waiting = tokio::time::timeout(TIMEOUT, status.wait_for(condition)).await;
    waiting.unwrap_or_else(|_| panic!("{:?}", relay.status().borrow())).unwrap();
}

async fn wait_until_listening(relay: &Relay) {
    wait_for_status(relay, |status| status.notifications == Notifications::Working && status.caught_up).await;
}

async fn postgres() -> TestDb {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    db
}

const FROM_BACKENDS_NAMED: &str = "FROM pg_stat_activity WHERE datname = current_database() AND application_name =";

pub async fn terminate_backends(db: &TestDb, name: &str) {
    assert!(
        db.count(&format!("SELECT count(pg_terminate_backend(pid)) {FROM_BACKENDS_NAMED} '{name}'")).await > 0,
        "{name}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn commit_in_another_process_wakes_relay() {
    let db = postgres().await;
    let recorder = Recorder::new();
    let poll = (Duration::from_millis(5), NEVER);
    let builder = fast_relay(&db.conn, recorder.clone()).lease(NEVER).poll_interval(poll.0, poll.1).listen(true);
    let relay = builder.start().await.unwrap();
    wait_until_listening(&relay).await;
    for round in 1..=2 {
        let program = tokio::process::Command::new(env::current_exe().unwrap())
            .args(["--exact", "notify::listener::child_process", "--ignored", "--test-threads=1"])
            .env("OUTBOX_TEST_OTHER", &db.url)
            .stdout(Stdio::null())
            .status();
        assert!(program.await.unwrap().success());
        tokio::time::timeout(TIMEOUT, recorder.wait_for(6 * round)).await.unwrap();
    }
    relay.stop().await.unwrap();
}

#[tokio::test]
#[ignore = "child process of commit_in_another_process_wakes_relay"]
async fn child_process() {
    let Ok(url) = env::var("OUTBOX_TEST_OTHER") else { return };
    let conn = Database::connect(url).await.unwrap();
    let notifier = Notifier::start(&conn);
    for _ in 0..3 {
        Order::place(1).save(&conn).await.unwrap();
    }
    for _ in 0..3 {
        let tx = conn.begin().await.unwrap();
        Order::place(1).save(&tx).await.unwrap();
        tx.commit().await.unwrap();
    }
    // Stopping flushes the notification for the last commits.
    notifier.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn listener_and_notifier_hold_no_open_transaction() {
    let db = postgres().await;
    let recorder = Recorder::new();
    let relay = fast_relay(&db.conn, recorder.clone()).listen(true).start().await.unwrap();
    wait_until_listening(&relay).await;
    let notifier = Notifier::start(&db.conn);
    let mut notifications = subscribe(&db).await;
    for _ in 0..30 {
        Order::place(1).save(&db.conn).await.unwrap();
        assert_eq!(next_payload(&mut notifications).await, "committed");
    }
    // The server briefly opens a transaction to deliver a notification, so poll until none is open.
    let open = format!(
        "SELECT count(*) {FROM_BACKENDS_NAMED} ANY ('{{outbox listener, outbox notifier}}') \
         AND (xact_start, backend_xmin) IS DISTINCT FROM (NULL, NULL)"
    );
    let closed = async { while db.count(&open).await != 0 {} };
    tokio::time::timeout(TIMEOUT, closed).await.unwrap();
    assert_eq!(db.count("SELECT CAST(floor(pg_notification_queue_usage() * 1000) AS bigint)").await, 0);
    notifier.stop().await;
    relay.stop().await.unwrap();
}

/// Notifications sent while the listener reconnects are lost, so the relay must read after reconnecting.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn missed_commit_is_published_after_listener_reconnects() {
    let db = postgres().await;
    let recorder = Recorder::new();
    let relay = fast_relay(&db.conn, recorder.clone())
        .lease(NEVER)
        .poll_interval(NEVER, NEVER)
        .listen(true)
        .start()
        .await
        .unwrap();
    for round in 1..=3 {
        wait_until_listening(&relay).await;
        insert_without_notification(&db, round).await;
        assert_eq!(recorder.ids().len(), round as usize - 1, "the relay woke without a notification");
        terminate_backends(&db, "outbox listener").await;
        tokio::time::timeout(TIMEOUT, recorder.wait_for(round as usize)).await.unwrap();
    }
    relay.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn unresponsive_listener_connection_is_replaced() {
    let db = postgres().await;
    let recorder = Recorder::new();
    let (tap, direct) = Wiretap::on(&db).await;
    let relay =
        fast_relay(&db.conn, recorder.clone()).poll_interval(NEVER, NEVER).listen_on(direct).start().await.unwrap();
    wait_until_listening(&relay).await;
    tap.freeze();
    insert_without_notification(&db, 1).await;
    // Polling is effectively disabled, so only the read after a reconnect can find the event.
    tokio::time::timeout(TIMEOUT, recorder.wait_for(1)).await.unwrap();
    wait_until_listening(&relay).await;
    relay.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn listener_stops_with_relay() {
    let db = postgres().await;
    let (tap, direct) = Wiretap::on(&db).await;
    let relay = fast_relay(&db.conn, Recorder::new()).listen_on(direct).start().await.unwrap();
    wait_until_listening(&relay).await;
    relay.stop().await.unwrap();
    tap.wait_until(|statements| statements.iter().any(|sql| sql == "UNLISTEN *")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn each_schema_has_its_own_channel() {
    let db = postgres().await;
    let others = [db.schema("first", 4).await, db.schema("\"Second one\"", 4).await];
    let mut all = vec![&db];
    all.extend(&others);
    let mut relays = Vec::new();
    for db in &all {
        let recorder = Recorder::new();
        let builder = fast_relay(&db.conn, recorder.clone()).lease(NEVER).poll_interval(NEVER, NEVER);
        let relay = builder.listen(true).start().await.unwrap();
        wait_until_listening(&relay).await;
        insert_without_notification(db, 1).await;
        relays.push((relay, recorder));
    }
    for (nth, db) in all.iter().enumerate() {
        db.run(&format!("NOTIFY {}, 'committed'", channel(db).await)).await;
        tokio::time::timeout(TIMEOUT, relays[nth].1.wait_for(1)).await.unwrap();
        let published: Vec<usize> = relays.iter().map(|(_, recorder)| recorder.ids().len()).collect();
        assert_eq!(published.iter().sum::<usize>(), nth + 1, "{published:?}");
    }
    for (relay, _) in relays {
        relay.stop().await.unwrap();
    }
}

/// SeaORM sets `search_path` with a statement on each pooled connection, so other connections do not inherit it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn channel_follows_search_path_of_pool() {
    let db = postgres().await;
    let other = db.schema("other", 2).await;
    let mut options = ConnectOptions::new(db.url.clone());
    options.set_schema_search_path("other,public").sqlx_logging(false);
    let pool = Database::connect(options).await.unwrap();
    let mut notifications = listener(&db, &channel(&other).await).await;
    let notifier = Notifier::start(&pool);
    Order::place(1).save(&pool).await.unwrap();
    assert_eq!(next_payload(&mut notifications).await, "committed");
    notifier.stop().await;
    let relay =
        fast_relay(&pool, Recorder::new()).lease(NEVER).poll_interval(NEVER, NEVER).listen(true).start().await.unwrap();
    wait_until_listening(&relay).await;
    relay.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "requires PostgreSQL"]
async fn rapid_commits_share_notifications() {
    let db = postgres().await;
    let mut notifications = subscribe(&db).await;
    let notifier = Notifier::start(&db.conn);
    let started = Instant::now();
    let save = |conn: DatabaseConnection| async move {
        for _ in 0..50 {
            Order::place(1).save(&conn).await.unwrap();
        }
    };
    futures_util::future::join_all((0..8).map(|_| tokio::spawn(save(db.conn.clone())))).await;
    notifier.stop().await;
    let elapsed = started.elapsed();
    db.run(&format!("NOTIFY {}, 'end'", channel(&db).await)).await;
    let mut sent = 0;
    loop {
        match next_payload(&mut notifications).await.as_str() {
            "end" => break,
            payload => assert_eq!(payload, "committed"),
        }
        sent += 1;
    }
    assert!(sent >= 1 && sent <= elapsed.as_millis() / 10 + 2, "{sent} in {elapsed:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn notifier_reconnects_and_its_failures_do_not_affect_saves() {
    let db = postgres().await;
    let unused_address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let mut options = ConnectOptions::new(db.url_at(unused_address));
    options.connect_lazy(true).acquire_timeout(Duration::from_millis(200));
    let disconnected = Notifier::start(&Database::connect(options).await.unwrap());
    let notifier = Notifier::start(&db.conn);
    let mut notifications = subscribe(&db).await;
    for _ in 0..3 {
        Order::place(1).save(&db.conn).await.unwrap();
        assert_eq!(next_payload(&mut notifications).await, "committed");
        // The notification can be a repetition of the previous one. The timeout makes the call wait for the exit.
        let backends = format!("{FROM_BACKENDS_NAMED} 'outbox notifier'");
        outbox_test_support::wait::eventually(&db, &format!("EXISTS (SELECT 1 {backends})")).await;
        assert!(db.count(&format!("SELECT count(pg_terminate_backend(pid, 10000)) {backends}")).await > 0);
    }
    disconnected.stop().await;
    notifier.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn commit_before_notifier_is_first_polled_is_notified() {
    let db = postgres().await;
    let mut notifications = subscribe(&db).await;
    // Connections opened on the notifier's runtime stop working when it shuts down, so keep them out of `db.conn`.
    let pool = Database::connect(db.url.as_str()).await.unwrap();
    // A current-thread runtime does not poll its tasks until `block_on` is called.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let notifier = {
        let _context = runtime.enter();
        Notifier::start(&pool)
    };

    Order::place(1).save(&db.conn).await.unwrap();
    tokio::task::spawn_blocking(move || runtime.block_on(notifier.stop())).await.unwrap();
    assert_eq!(next_payload(&mut notifications).await, "committed");
}

/// Listening on another database simulates a pooler that drops notifications.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn relay_reports_missing_notifications_and_polls() {
    let db = postgres().await;
    let other_db = postgres().await;
    let recorder = Recorder::new();
    let relay = fast_relay(&db.conn, recorder.clone()).listen_on(other_db.conn.clone()).start().await.unwrap();
    wait_for_status(
        &relay,
        |status| matches!(&status.notifications, Notifications::NotArriving(reason) if reason.contains("probe")),
    )
    .await;
    insert_without_notification(&db, 1).await;
    tokio::time::timeout(TIMEOUT, recorder.wait_for(1)).await.unwrap();
    relay.stop().await.unwrap();
}

#[tokio::test]
async fn notifications_require_postgres() {
    let db = TestDb::new(Kind::Sqlite).await;
    Notifier::start(&db.conn).stop().await;
    let result = fast_relay(&db.conn, Recorder::new()).listen(true).start().await;
    assert!(matches!(result, Err(RelayError::InvalidConfig(text)) if text.contains("PostgreSQL")));
    let relay = fast_relay(&db.conn, Recorder::new()).start().await.unwrap();
    assert_eq!(relay.status().borrow().notifications, Notifications::Off);
    relay.stop().await.unwrap();
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn service_flushes_its_notifier_when_it_stops() {
    let db = postgres().await;
    let mut notifications = subscribe(&db).await;
    let service = ServiceBuilder::default().add_notifier(db.conn.clone()).start().await.unwrap();
    Order::place(1).save(&db.conn).await.unwrap();
    service.stop().await.unwrap();
    assert_eq!(next_payload(&mut notifications).await, "committed");
}
