//! Waking a relay from another program: `NOTIFY` on one side, `LISTEN` on the other, and polling behind both.

use std::{
    env,
    process::Stdio,
    time::{Duration, Instant},
};

use outbox_runtime::{Notifications, Notifier, NotifierError, Relay, RelayError, RelayStatus};
use sea_orm::{ConnectOptions, Database, DatabaseConnection, TransactionTrait as _, sqlx::postgres::PgListener};

use crate::{
    fixtures,
    fixtures::order::Order,
    relay::quick,
    support::{Kind, TestDb, proxy::Wiretap, publisher::Recorder},
};

const NEVER: Duration = Duration::from_hours(1);
/// Long enough for a loaded machine; reached only by a test that fails.
const PATIENCE: Duration = Duration::from_secs(30);

async fn until(relay: &Relay, reached: impl FnMut(&RelayStatus) -> bool) {
    let mut status = relay.status();
    let waiting = tokio::time::timeout(PATIENCE, status.wait_for(reached)).await;
    waiting.unwrap_or_else(|_| panic!("{:?}", relay.status().borrow())).unwrap();
}

async fn until_it_listens(relay: &Relay) {
    until(relay, |status| status.notifications == Notifications::Working && status.caught_up).await;
}

async fn postgres() -> TestDb {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    db
}

/// By plain SQL: no signal is given in this process, and nobody is notified.
pub async fn store_in_silence(db: &TestDb, nth: u32) {
    let id = format!("00000000-0000-7000-8000-{nth:012}");
    db.run(&format!(
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, schema_version, payload, occurred_at)
         VALUES ('{id}', 'order', '{id}', 1, 'order.raised', 1, '{{\"by_cents\": 1}}', now())"
    ))
    .await;
    db.run(&format!("INSERT INTO outbox_pending (lane, event_id) VALUES (3, '{id}')")).await;
}

async fn channel(db: &TestDb) -> String {
    let sql = "SELECT 'outbox_' || oid::text FROM pg_namespace WHERE nspname = current_schema()";
    db.texts(sql).await.remove(0)
}

async fn listener(db: &TestDb, channel: &str) -> PgListener {
    let mut listener = PgListener::connect(&db.url).await.unwrap();
    listener.listen(channel).await.unwrap();
    listener
}

async fn hear(listener: &mut PgListener) -> String {
    let heard = tokio::time::timeout(PATIENCE, listener.recv()).await;
    heard.expect("it is told").unwrap().payload().to_owned()
}

const NAMED: &str = "FROM pg_stat_activity WHERE datname = current_database() AND application_name =";

async fn cut(db: &TestDb, name: &str) {
    assert!(db.count(&format!("SELECT count(pg_terminate_backend(pid)) {NAMED} '{name}'")).await > 0, "{name}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn commits_of_another_program_wake_a_relay_that_hardly_polls() {
    let db = postgres().await;
    let recorder = Recorder::new();
    let poll = (Duration::from_millis(5), NEVER);
    let builder = quick(&db.conn, recorder.clone()).lease(NEVER).poll(poll.0, poll.1).listen(true);
    let relay = builder.start().await.unwrap();
    until_it_listens(&relay).await;
    for round in 1..=2 {
        let program = tokio::process::Command::new(env::current_exe().unwrap())
            .args(["--exact", "notify::listener::another_program", "--ignored", "--test-threads=1"])
            .env("OUTBOX_TEST_OTHER", &db.url)
            .stdout(Stdio::null())
            .status();
        assert!(program.await.unwrap().success());
        tokio::time::timeout(PATIENCE, recorder.wait_for(6 * round)).await.unwrap();
    }
    relay.stop().await.unwrap();
}

#[tokio::test]
#[ignore = "is started by the test above, in a process of its own"]
async fn another_program() {
    let Ok(url) = env::var("OUTBOX_TEST_OTHER") else { return };
    let conn = Database::connect(url).await.unwrap();
    let notifier = Notifier::start(&conn).unwrap();
    for _ in 0..3 {
        Order::place(1).save(&conn).await.unwrap();
    }
    for _ in 0..3 {
        let tx = conn.begin().await.unwrap();
        Order::place(1).save(&tx).await.unwrap();
        tx.commit().await.unwrap();
    }
    // Of the last commits it tells before it ends.
    let status = notifier.status();
    notifier.stop().await.unwrap();
    assert!(status.borrow().sent >= 1 && !status.borrow().running);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn n2_neither_connection_is_ever_inside_a_transaction() {
    let db = postgres().await;
    let recorder = Recorder::new();
    let relay = quick(&db.conn, recorder.clone()).listen(true).start().await.unwrap();
    until_it_listens(&relay).await;
    let notifier = Notifier::start(&db.conn).unwrap();
    for nth in 1..=30_u64 {
        Order::place(1).save(&db.conn).await.unwrap();
        notifier.status().wait_for(|status| status.sent >= nth).await.unwrap();
    }
    // The server itself opens one for a moment when it hands a notification over; a transaction of ours would stay.
    let open = format!(
        "SELECT count(*) {NAMED} ANY ('{{outbox listener, outbox notifier}}') AND (xact_start, backend_xmin) IS DISTINCT FROM (NULL, NULL)"
    );
    let closed = async { while db.count(&open).await != 0 {} };
    tokio::time::timeout(PATIENCE, closed).await.unwrap();
    assert_eq!(db.count("SELECT CAST(floor(pg_notification_queue_usage() * 1000) AS bigint)").await, 0);
    notifier.stop().await.unwrap();
    relay.stop().await.unwrap();
}

/// N6, and what sqlx's listener loses when it connects again: only a look after that finds it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn n6_what_is_committed_while_the_listener_is_cut_off_is_found_when_it_is_back() {
    let db = postgres().await;
    let recorder = Recorder::new();
    let relay = quick(&db.conn, recorder.clone()).lease(NEVER).poll(NEVER, NEVER).listen(true).start().await.unwrap();
    for round in 1..=3 {
        until_it_listens(&relay).await;
        store_in_silence(&db, round).await;
        assert_eq!(recorder.ids().len(), round as usize - 1, "nobody told the relay");
        cut(&db, "outbox listener").await;
        tokio::time::timeout(PATIENCE, recorder.wait_for(round as usize)).await.unwrap();
    }
    relay.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn n7_a_listening_connection_that_died_in_silence_is_replaced() {
    let db = postgres().await;
    let recorder = Recorder::new();
    let (tap, direct) = Wiretap::on(&db).await;
    let relay = quick(&db.conn, recorder.clone()).poll(NEVER, NEVER).listen_on(direct).start().await.unwrap();
    until_it_listens(&relay).await;
    tap.freeze();
    store_in_silence(&db, 1).await;
    // It hardly polls: only another connection, and the read that follows it, can have found the event.
    tokio::time::timeout(PATIENCE, recorder.wait_for(1)).await.unwrap();
    until_it_listens(&relay).await;
    relay.stop().await.unwrap();
}

/// The relay's stop ends the listener too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn the_listener_ends_with_its_relay() {
    let db = postgres().await;
    let (tap, direct) = Wiretap::on(&db).await;
    let relay = quick(&db.conn, Recorder::new()).listen_on(direct).start().await.unwrap();
    until_it_listens(&relay).await;
    relay.stop().await.unwrap();
    tap.wait_until(|statements| statements.iter().any(|sql| sql == "UNLISTEN *")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn two_outboxes_in_one_database_are_not_mixed_up() {
    let db = postgres().await;
    let others = [db.schema("first", 4).await, db.schema("\"Second one\"", 4).await];
    let mut all = vec![&db];
    all.extend(&others);
    let mut relays = Vec::new();
    for db in &all {
        let recorder = Recorder::new();
        let builder = quick(&db.conn, recorder.clone()).lease(NEVER).poll(NEVER, NEVER);
        let relay = builder.listen(true).start().await.unwrap();
        until_it_listens(&relay).await;
        store_in_silence(db, 1).await;
        relays.push((relay, recorder));
    }
    for (nth, db) in all.iter().enumerate() {
        db.run(&format!("NOTIFY {}, 'committed'", channel(db).await)).await;
        tokio::time::timeout(PATIENCE, relays[nth].1.wait_for(1)).await.unwrap();
        let published: Vec<usize> = relays.iter().map(|(_, recorder)| recorder.ids().len()).collect();
        assert_eq!(published.iter().sum::<usize>(), nth + 1, "{published:?}");
    }
    for (relay, _) in relays {
        relay.stop().await.unwrap();
    }
}

/// SeaORM sets this `search_path` by a statement on each connection of the pool, and on no other.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn the_channel_follows_a_search_path_that_only_the_pool_knows() {
    let db = postgres().await;
    let other = db.schema("other", 2).await;
    let mut options = ConnectOptions::new(db.url.clone());
    options.set_schema_search_path("other,public").sqlx_logging(false);
    let pool = Database::connect(options).await.unwrap();
    let mut heard = listener(&db, &channel(&other).await).await;
    let notifier = Notifier::start(&pool).unwrap();
    Order::place(1).save(&pool).await.unwrap();
    assert_eq!(hear(&mut heard).await, "committed");
    notifier.stop().await.unwrap();
    let relay = quick(&pool, Recorder::new()).lease(NEVER).poll(NEVER, NEVER).listen(true).start().await.unwrap();
    until_it_listens(&relay).await;
    relay.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "requires PostgreSQL"]
async fn commits_that_follow_each_other_share_a_notification() {
    let db = postgres().await;
    let mut heard = listener(&db, &channel(&db).await).await;
    let notifier = Notifier::start(&db.conn).unwrap();
    let started = Instant::now();
    let save = |conn: DatabaseConnection| async move {
        for _ in 0..50 {
            Order::place(1).save(&conn).await.unwrap();
        }
    };
    futures_util::future::join_all((0..8).map(|_| tokio::spawn(save(db.conn.clone())))).await;
    let status = notifier.status();
    notifier.stop().await.unwrap();
    let sent = u128::from(status.borrow().sent);
    assert!(sent >= 1 && sent <= started.elapsed().as_millis() / 10 + 2, "{sent} in {:?}", started.elapsed());
    for _ in 0..sent {
        assert_eq!(hear(&mut heard).await, "committed");
    }
    assert!(heard.next_buffered().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn a_notifier_without_a_database_harms_no_save_and_mends() {
    let db = postgres().await;
    let nowhere = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let mut options = ConnectOptions::new(db.url_at(nowhere));
    options.connect_lazy(true).acquire_timeout(Duration::from_millis(200));
    let mute = Notifier::start(&Database::connect(options).await.unwrap()).unwrap();
    let notifier = Notifier::start(&db.conn).unwrap();
    let mut heard = listener(&db, &channel(&db).await).await;
    for round in 1..=3_u64 {
        Order::place(1).save(&db.conn).await.unwrap();
        assert_eq!(hear(&mut heard).await, "committed");
        notifier.status().wait_for(|status| status.sent == round).await.unwrap();
        cut(&db, "outbox notifier").await;
    }
    mute.status().wait_for(|status| status.failures > 1 && status.last_error.is_some()).await.unwrap();
    assert_eq!(mute.status().borrow().sent, 0);
    mute.stop().await.unwrap();
    notifier.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn commit_before_notifier_is_first_polled_is_notified() {
    let db = postgres().await;
    let mut notifications = listener(&db, &channel(&db).await).await;
    // Connections opened on the notifier's runtime stop working when it shuts down, so keep them out of `db.conn`.
    let pool = Database::connect(db.url.as_str()).await.unwrap();
    // A current-thread runtime does not poll its tasks until `block_on` is called.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let notifier = {
        let _context = runtime.enter();
        Notifier::start(&pool).unwrap()
    };
    let status = notifier.status();

    Order::place(1).save(&db.conn).await.unwrap();
    tokio::task::spawn_blocking(move || runtime.block_on(notifier.stop())).await.unwrap().unwrap();

    let status = status.borrow().clone();
    assert!(status.sent >= 1, "{status:?}");
    assert_eq!(hear(&mut notifications).await, "committed");
}

/// N4: nothing arrives, whatever the reason.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn n4_a_relay_that_does_not_hear_itself_says_so_and_polls() {
    let (db, elsewhere) = (postgres().await, postgres().await);
    let recorder = Recorder::new();
    let relay = quick(&db.conn, recorder.clone()).listen_on(elsewhere.conn.clone()).start().await.unwrap();
    until(&relay, |status| matches!(&status.notifications, Notifications::NotArriving(why) if why.contains("hear")))
        .await;
    store_in_silence(&db, 1).await;
    tokio::time::timeout(PATIENCE, recorder.wait_for(1)).await.unwrap();
    relay.stop().await.unwrap();
}

#[tokio::test]
async fn only_postgresql_notifies() {
    let db = TestDb::new(Kind::Sqlite).await;
    assert!(matches!(Notifier::start(&db.conn), Err(NotifierError::NotPostgres)));
    let refused = quick(&db.conn, Recorder::new()).listen(true).start().await;
    assert!(matches!(refused, Err(RelayError::Setting(text)) if text.contains("PostgreSQL")));
    let relay = quick(&db.conn, Recorder::new()).start().await.unwrap();
    assert_eq!(relay.status().borrow().notifications, Notifications::Off);
    relay.stop().await.unwrap();
}
