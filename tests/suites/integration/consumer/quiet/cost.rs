//! The statements, commits and connections of a quiet service.

use std::{
    sync::mpsc::Receiver,
    time::{Duration, Instant},
};

use futures_util::future::try_join_all;
use outbox_runtime::retention::Retention;
use outbox_test_support::{
    TestDb,
    database_transport::{open, until_applied},
    proxy::Wiretap,
    retention::{HOUR, age, fast_cleanup},
    test_service::DAY,
    wait::within,
};
use sea_orm::{ConnectOptions, Database, Statement, TransactionTrait as _};
use tokio::time::sleep;

use super::{Search, billing, create_all_tables, shop, until_quiet, with_read_models};

const WINDOW: Duration = Duration::from_secs(10);

/// Asserts that no loop polls by itself, as each one does after a failure of the watch.
pub(super) async fn assert_only_watches(statements: Receiver<Statement>) {
    statements.try_iter().for_each(drop);
    sleep(WINDOW).await;
    let (watches, others): (Vec<_>, Vec<_>) =
        statements.try_iter().map(|statement| statement.sql).partition(|sql| sql.contains("AS watch_0"));
    // A chore can fall into the window, but a poll every five seconds would occur twice.
    assert!(!watches.is_empty() && others.len() <= 1, "{} watches and {others:#?}", watches.len());
}

/// Asserts that the statements during `action` and the following window exceed a rate by at most `extra`.
async fn assert_rate(tap: &Wiretap, per_minute: u64, extra: u64, action: impl Future<Output = ()>) {
    let started = Instant::now();
    tap.take();
    action.await;
    sleep(WINDOW).await;
    let statements = tap.take();
    let seconds = started.elapsed().as_secs() + 1;
    let limit = usize::try_from((per_minute * seconds).div_ceil(60) + extra).unwrap();
    assert!((1..=limit).contains(&statements.len()), "{} in {seconds} s: {statements:#?}", statements.len());
}

#[databases(extended(postgres))]
async fn consumer_stays_within_its_statements_when_idle_and_after_an_event(db: TestDb) {
    create_all_tables(&db).await;
    let tap = Wiretap::start(db.address().to_owned()).await;
    let _service = billing(&tap.pool(&db, 10).await).start().await.unwrap();
    until_quiet(&db, 1).await;
    assert_rate(&tap, 80, 0, async {}).await;
    let event = async {
        let _ = open(&db, 1, 1).await;
        until_applied(&db, "billing", 1).await;
    };
    // A minute with one event may have 200 statements.
    assert_rate(&tap, 80, 120, event).await;
    until_quiet(&db, 1).await;
}

#[databases(extended(postgres))]
async fn further_loops_add_statements_only_for_read_models(db: TestDb) {
    create_all_tables(&db).await;
    let tap = Wiretap::start(db.address().to_owned()).await;
    let pool = tap.pool(&db, 10).await;
    let service = shop(&pool, Retention::For(DAY)).start().await.unwrap();
    until_quiet(&db, 3).await;
    assert_rate(&tap, 80, 0, async {}).await;
    within(service.stop()).await.unwrap();

    let _service = with_read_models(shop(&pool, Retention::Forever), &pool, &Search::default()).start().await.unwrap();
    until_quiet(&db, 5).await;
    assert_rate(&tap, 450, 0, async {}).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn watch_replaces_every_poll(db: TestDb) {
    create_all_tables(&db).await;
    let (pool, statements) = db.connect_recording().await;
    let _service = shop(&pool, Retention::For(DAY)).start().await.unwrap();
    until_quiet(&db, 3).await;
    assert_only_watches(statements).await;
}

/// Each commit would restart a backup.
#[databases(extended(sqlite))]
async fn quiet_service_commits_nothing(db: TestDb) {
    create_all_tables(&db).await;
    let _service = shop(&db.conn, Retention::For(DAY)).cleanup_config(fast_cleanup()).start().await.unwrap();
    let _ = open(&db, 1, 1).await;
    until_applied(&db, "billing", 1).await;
    until_quiet(&db, 3).await;
    // Versions are only comparable on the same connection.
    let mut observer = db.share();
    observer.conn = db.connect_with(1).await;
    let version = observer.count("PRAGMA data_version").await;
    sleep(WINDOW).await;
    assert_eq!(observer.count("PRAGMA data_version").await, version);
    let _ = open(&db, 2, 1).await;
    assert_ne!(observer.count("PRAGMA data_version").await, version);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn cleanup_claims_no_further_lease_until_an_event_has_expired(db: TestDb) {
    create_all_tables(&db).await;
    let service = billing(&db.conn).retention(Retention::For(HOUR)).cleanup_config(fast_cleanup());
    let _service = service.start().await.unwrap();
    let _ = open(&db, 1, 1).await;
    until_applied(&db, "billing", 1).await;
    sleep(Duration::from_secs(3)).await;
    assert_eq!(db.count("SELECT fence FROM outbox_cleanup_leases").await, 1);
    age(&db, "outbox_events", "recorded_at", 2, "1 = 1").await;
    db.until("SELECT count(*) FROM outbox_events", 0).await;
    assert!(db.count("SELECT fence FROM outbox_cleanup_leases").await > 1);
}

#[databases(extended(postgres))]
async fn only_one_connection_remains_after_a_burst(db: TestDb) {
    let sessions = |name: &str| {
        format!(
            "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name = '{name}'"
        )
    };
    create_all_tables(&db).await;
    let mut options = ConnectOptions::new(db.url.clone());
    options.max_connections(10).idle_timeout(Duration::from_secs(3)).sqlx_logging(false);
    options.map_sqlx_postgres_opts(|options| options.application_name("application"));
    let pool = Database::connect(options).await.unwrap();
    let _service = with_read_models(shop(&pool, Retention::Forever), &pool, &Search::default()).start().await.unwrap();
    drop(within(try_join_all((0..8).map(|_| pool.begin()))).await.unwrap());
    for id in 11..=40 {
        let _ = open(&db, id, 10).await;
    }
    until_applied(&db, "billing", 300).await;
    until_quiet(&db, 5).await;
    db.until(&sessions("application"), 0).await;
    db.until(&sessions("outbox service"), 1).await;
}
