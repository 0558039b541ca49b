//! MariaDB specifics: no `RETURNING`, non-transactional DDL, case-insensitive collations and deadlock rollbacks.

use outbox_runtime::{
    Tx,
    aggregate::{NotCancelSafe, SaveError},
    prelude::*,
};
use outbox_test_support::{
    Failed, Kind, TestDb,
    fixtures::{
        self,
        customer::Customer,
        payload::{Empty, Parcel},
        tally::Tally,
    },
    publisher::Recorder,
    relay::fast_relay,
};
use sea_orm::{ConnectionTrait as _, DatabaseTransaction, TransactionTrait as _};
use tokio::sync::oneshot;

/// SeaORM can insert a row with an application-assigned key and then fail to read it back.
#[tokio::test]
#[ignore = "requires MariaDB"]
async fn save_with_text_key_succeeds_once() {
    let db = TestDb::new(Kind::MariaDb).await;
    fixtures::create_tables(&db).await;
    let mut parcel = Parcel::with_id("p-1");
    parcel.emit(Empty {});
    let mut clone = parcel.clone();
    assert_eq!(parcel.save(&db.conn).await.unwrap().id, "p-1");
    assert!(matches!(clone.save(&db.conn).await, Err(SaveError::AlreadyCommitted { .. })));
    assert_eq!(db.stored("parcels").await, [1; 4]);
}

/// MySQL does not support `RETURNING`, and the driver does not emulate it.
#[tokio::test]
#[ignore = "requires MariaDB"]
async fn statements_do_not_use_returning() {
    let db = TestDb::new(Kind::MariaDb).await;
    assert!(!db.conn.support_returning());
    fixtures::create_tables(&db).await;
    let (pool, statements) = db.connect_recording().await;
    Customer::register("ana").save(&pool).await.unwrap();
    save_all(&mut ["bob", "eve"].map(Customer::register), &pool).await.unwrap();
    let relay = fast_relay(&pool, Recorder::new()).start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    relay.stop().await.unwrap();
    let sql: String = statements.try_iter().map(|statement| statement.sql).collect();
    assert!(sql.contains("outbox_sequences") && sql.contains("DELETE") && !sql.contains("RETURNING"), "{sql}");
}

/// After a multi-row insert, some databases report the first generated key and others the last.
#[tokio::test]
#[ignore = "requires MariaDB"]
async fn generated_keys_match_their_rows() {
    let db = TestDb::new(Kind::MariaDb).await;
    fixtures::create_tables(&db).await;
    let mut customers = ["ana", "bob", "eve"].map(Customer::register);
    let saved = save_all(&mut customers, &db.conn).await.unwrap();
    let rows = db.texts("SELECT id || ' ' || name FROM customers ORDER BY id").await;
    let returned: Vec<_> = saved.iter().map(|saved| format!("{} {}", saved.id, saved.name)).collect();
    assert_eq!(rows, returned);
    let ids = db.texts("SELECT aggregate_id FROM outbox_events ORDER BY aggregate_id").await;
    assert_eq!(ids, saved.iter().map(|saved| saved.aggregate_id.clone()).collect::<Vec<_>>());
}

/// The default collation treats `a`, `A` and `a ` as equal.
#[tokio::test]
#[ignore = "requires MariaDB"]
async fn ids_differing_in_case_or_trailing_space_are_distinct() {
    let db = TestDb::new(Kind::MariaDb).await;
    fixtures::create_tables(&db).await;
    for id in ["a", "A", "a ", "á"] {
        let mut parcel = Parcel::with_id(id);
        parcel.emit(Empty {});
        assert_eq!(parcel.save(&db.conn).await.unwrap().events[0].aggregate_sequence, 1, "{id:?}");
    }
    let mut parcels = ["b", "B", "b "].map(Parcel::with_id);
    for parcel in &mut parcels {
        parcel.emit(Empty {});
    }
    let saved = save_all(&mut parcels, &db.conn).await.unwrap();
    assert!(saved.iter().all(|saved| saved.events[0].aggregate_sequence == 1));
    assert_eq!(db.stored("parcels").await, [7; 4]);
}

#[tokio::test]
#[ignore = "requires MariaDB"]
async fn timestamps_are_utc_regardless_of_session_time_zone() {
    let db = TestDb::new(Kind::MariaDb).await;
    fixtures::create_tables(&db).await;
    let pool = db.connect_with(1).await;
    pool.execute_unprepared("SET time_zone = '+11:00'").await.unwrap();
    Tally::open(1, 0).save(&pool).await.unwrap();
    let skew_seconds = "SELECT CAST(ABS(TIMESTAMPDIFF(SECOND, occurred_at, recorded_at)) + \
        ABS(TIMESTAMPDIFF(SECOND, recorded_at, UTC_TIMESTAMP(6))) AS signed) FROM outbox_events";
    assert!(db.count(skew_seconds).await < 60);
}

/// DDL commits implicitly, so an interrupted migration leaves a partial schema.
#[tokio::test]
#[ignore = "requires MariaDB"]
async fn interrupted_migration_can_be_rerun() {
    let db = TestDb::new(Kind::MariaDb).await;
    db.run("DELETE FROM outbox_meta").await;
    db.run("DELETE FROM outbox_consumer_meta").await;
    db.run("DROP VIEW outbox_status").await;
    db.run("DROP TABLE outbox_consumer_parked").await;
    db.run("DELETE FROM outbox_lanes WHERE lane > 40").await;
    outbox_runtime::migrate(&db.conn).await.unwrap();
    assert_eq!(
        (db.rows("outbox_lanes").await, db.rows("outbox_consumer_parked").await, db.rows("outbox_status").await),
        (64, 0, 0)
    );
    db.run("UPDATE outbox_lanes SET fence = 7 WHERE lane = 3").await;
    db.migrate().await;
    assert_eq!(db.count("SELECT max(fence) FROM outbox_lanes").await, 7, "the rerun must not reset fences");
}

/// Locks row 1, signals `locked`, waits for `proceed` and locks row 2. A transaction that locks the rows in the
/// opposite order becomes the deadlock victim.
async fn win_deadlock(db: &TestDb, locked: oneshot::Sender<()>, proceed: oneshot::Receiver<()>) -> DatabaseTransaction {
    let heavy = db.conn.begin().await.unwrap();
    // MariaDB rolls back the transaction that has written less.
    for id in 100..150 {
        heavy.execute_unprepared(&format!("INSERT INTO tallies VALUES ({id}, 0, false)")).await.unwrap();
    }
    heavy.execute_unprepared("UPDATE tallies SET total = 9 WHERE id = 1").await.unwrap();
    locked.send(()).unwrap();
    proceed.await.unwrap();
    heavy.execute_unprepared("UPDATE tallies SET total = 9 WHERE id = 2").await.unwrap();
    heavy
}

/// A deadlock rolls back the whole transaction, so later statements would run in autocommit mode.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn statements_fail_after_ignored_deadlock() {
    let db = TestDb::new(Kind::MariaDb).await;
    fixtures::create_tables(&db).await;
    let mut tallies = [Tally::open(1, 0), Tally::open(2, 0)];
    save_all(&mut tallies, &db.conn).await.unwrap();
    let attempts = std::sync::atomic::AtomicU32::new(0);
    let (locked, locked_rx) = oneshot::channel();
    let (proceed, proceed_rx) = oneshot::channel();
    let channels = std::sync::Mutex::new(Some((locked_rx, proceed)));
    let victim = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        attempts.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
        let first = channels.lock().unwrap().take();
        if let Some((locked_rx, proceed)) = first {
            locked_rx.await.unwrap();
            tx.execute_unprepared("UPDATE tallies SET total = 5 WHERE id = 2").await?;
            proceed.send(()).unwrap();
            assert!(tx.execute_unprepared("UPDATE tallies SET total = 5 WHERE id = 1").await.is_err());
            assert!(tx.execute_unprepared("INSERT INTO tallies VALUES (3, 0, false)").await.is_err());
            assert!(Tally::open(4, 0).save(tx).await.is_err());
            assert!(tx.begin().await.is_err());
        }
        Ok(())
    });
    let winner = async { win_deadlock(&db, locked, proceed_rx).await.rollback().await.unwrap() };
    let (victim, ()) = tokio::join!(victim, winner);
    victim.unwrap();
    assert_eq!(attempts.into_inner(), 2, "the transaction must be retried once");
    assert_eq!(db.stored("tallies").await, [2; 4]);
    assert_eq!(db.count("SELECT CAST(sum(total) AS bigint) FROM tallies").await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn save_in_caller_transaction_fails_after_ignored_deadlock() {
    let db = TestDb::new(Kind::MariaDb).await;
    fixtures::create_tables(&db).await;
    let mut tallies = [Tally::open(1, 0), Tally::open(2, 0)];
    save_all(&mut tallies, &db.conn).await.unwrap();
    let (locked, locked_rx) = oneshot::channel();
    let (proceed, proceed_rx) = oneshot::channel();
    let victim = async {
        locked_rx.await.unwrap();
        let tx = db.conn.begin().await.unwrap();
        tx.execute_unprepared("UPDATE tallies SET total = 5 WHERE id = 2").await.unwrap();
        proceed.send(()).unwrap();
        assert!(tx.execute_unprepared("UPDATE tallies SET total = 5 WHERE id = 1").await.is_err());
        assert!(matches!(Tally::open(3, 0).save(&NotCancelSafe(&tx)).await, Err(SaveError::Db { .. })));
        tx.commit().await.unwrap();
    };
    let winner = async { win_deadlock(&db, locked, proceed_rx).await.rollback().await.unwrap() };
    tokio::join!(victim, winner);
    assert_eq!(db.stored("tallies").await, [2; 4]);
}

#[databases(mariadb)]
async fn producer_does_not_start_unless_sql_mode_is_strict(db: TestDb) {
    let connect = async |set_mode: &'static str| {
        let pool =
            sea_orm::sqlx::mysql::MySqlPoolOptions::new().max_connections(3).after_connect(move |connection, _| {
                Box::pin(async move { sea_orm::sqlx::Executor::execute(connection, set_mode).await.map(drop) })
            });
        sea_orm::SqlxMySqlConnector::from_sqlx_mysql_pool(pool.connect(&db.url).await.unwrap())
    };
    let lenient = connect("SET sql_mode = 'NO_ENGINE_SUBSTITUTION'").await;
    let migrated = outbox_runtime::migrate(&lenient).await.map_err(anyhow::Error::from);
    let started = Service::builder(lenient.clone()).start().await.map(drop).map_err(anyhow::Error::from);
    for result in [migrated, started] {
        let error = format!("{:#}", result.unwrap_err());
        assert!(error.contains("sql_mode is not strict") && error.contains("STRICT_TRANS_TABLES"), "{error}");
    }
    let findings = outbox_runtime::admin::unstable::examine(&lenient).await.unwrap();
    assert!(findings.iter().any(|finding| finding.found.contains("sql_mode")), "{findings:?}");

    outbox_runtime::MigrateOptions::default().inbox_only().run(&lenient).await.unwrap();
    for strict in ["SET sql_mode = CONCAT('', ',STRICT_TRANS_TABLES')", "SET sql_mode = 'STRICT_ALL_TABLES'"] {
        outbox_runtime::migrate(&connect(strict).await).await.unwrap();
    }
}
