//! What is different on `MariaDB`: no RETURNING, DDL that commits, text that is compared loosely by default.

use outbox_runtime::{SaveError, Tx, migrations, prelude::*};
use sea_orm::{ConnectionTrait as _, DatabaseTransaction, TransactionTrait as _};
use sea_orm_migration::{MigrationTrait, MigratorTrait};
use tokio::sync::oneshot;

use crate::{
    fixtures,
    fixtures::{
        customer::Customer,
        payload::{Empty, Parcel},
        tally::Tally,
    },
    support::{Failed, Kind, TestDb},
};

/// S5: the ORM stores a row with a key of its own and then cannot find it.
#[tokio::test]
#[ignore = "requires MariaDB"]
async fn s5_a_row_with_a_text_key_is_saved_once_and_said_to_be() {
    let db = TestDb::new(Kind::MariaDb).await;
    fixtures::create_tables(&db).await;
    let mut parcel = Parcel::with_id("p-1");
    parcel.emit(Empty {});
    let mut clone = parcel.clone();
    assert_eq!(parcel.save(&db.conn).await.unwrap().id, "p-1");
    assert!(matches!(clone.save(&db.conn).await, Err(SaveError::AlreadyCommitted { .. })));
    assert_eq!(db.stored("parcels").await, [1; 4]);
}

/// S13: `MySQL` has no RETURNING, and the driver does not pretend.
#[tokio::test]
#[ignore = "requires MariaDB"]
async fn s13_no_statement_of_ours_says_returning() {
    let db = TestDb::new(Kind::MariaDb).await;
    assert!(!db.conn.support_returning());
    fixtures::create_tables(&db).await;
    let (pool, statements) = db.connect_recording().await;
    Customer::register("ana").save(&pool).await.unwrap();
    save_all(&mut ["bob", "eve"].map(Customer::register), &pool).await.unwrap();
    let relay = crate::relay::quick(&pool, crate::support::publisher::Recorder::new()).start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    relay.stop().await.unwrap();
    let sql: String = statements.try_iter().map(|statement| statement.sql).collect();
    assert!(sql.contains("outbox_sequences") && sql.contains("DELETE") && !sql.contains("RETURNING"), "{sql}");
}

/// S16: of many rows inserted at once one database tells the first key, another the last.
#[tokio::test]
#[ignore = "requires MariaDB"]
async fn s16_keys_made_by_the_database_are_those_of_their_rows() {
    let db = TestDb::new(Kind::MariaDb).await;
    fixtures::create_tables(&db).await;
    let mut customers = ["ana", "bob", "eve"].map(Customer::register);
    let saved = save_all(&mut customers, &db.conn).await.unwrap();
    let rows = db.texts("SELECT id || ' ' || name FROM customers ORDER BY id").await;
    let told: Vec<_> = saved.iter().map(|saved| format!("{} {}", saved.id, saved.name)).collect();
    assert_eq!(rows, told);
    let ids = db.texts("SELECT aggregate_id FROM outbox_events ORDER BY aggregate_id").await;
    assert_eq!(ids, saved.iter().map(|saved| saved.aggregate_id.clone()).collect::<Vec<_>>());
}

/// By default `a`, `A` and `a ` are one key.
#[tokio::test]
#[ignore = "requires MariaDB"]
async fn ids_that_differ_in_case_or_trailing_spaces_are_not_mixed_up() {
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

/// Instants are UTC whatever the session thinks.
#[tokio::test]
#[ignore = "requires MariaDB"]
async fn the_time_zone_of_the_session_does_not_matter() {
    let db = TestDb::new(Kind::MariaDb).await;
    fixtures::create_tables(&db).await;
    let far = db.connect_with(1).await;
    far.execute_unprepared("SET time_zone = '+11:00'").await.unwrap();
    Tally::open(1, 0).save(&far).await.unwrap();
    let apart = "SELECT CAST(ABS(TIMESTAMPDIFF(SECOND, occurred_at, recorded_at)) + \
        ABS(TIMESTAMPDIFF(SECOND, recorded_at, UTC_TIMESTAMP(6))) AS signed) FROM outbox_events";
    assert!(db.count(apart).await < 60);
}

struct Ours;
impl MigratorTrait for Ours {
    fn migrations() -> Vec<Box<dyn MigrationTrait>> {
        migrations()
    }
}

/// DDL commits by itself, so a migration that stops half-way leaves what it has made.
#[tokio::test]
#[ignore = "requires MariaDB"]
async fn a_migration_that_stopped_half_way_is_run_again() {
    let db = TestDb::new(Kind::MariaDb).await;
    db.run("DELETE FROM seaql_migrations").await;
    db.run("DROP VIEW outbox_status").await;
    db.run("DROP TABLE consumer_parked").await;
    db.run("DELETE FROM outbox_lanes WHERE lane > 40").await;
    db.run("UPDATE outbox_lanes SET fence = 7 WHERE lane = 3").await;
    Ours::up(&db.conn, None).await.unwrap();
    assert_eq!(
        (db.rows("outbox_lanes").await, db.rows("consumer_parked").await, db.rows("outbox_status").await),
        (64, 0, 0)
    );
    assert_eq!(db.count("SELECT max(fence) FROM outbox_lanes").await, 7, "a fence never falls");
}

/// Updates rows 1 and 2 against each other; `victim` is given the statement that the deadlock is told to.
async fn deadlock(db: &TestDb, locked: oneshot::Sender<()>, go: oneshot::Receiver<()>) -> DatabaseTransaction {
    let heavy = db.conn.begin().await.unwrap();
    // The one that has written less is undone.
    for id in 100..150 {
        heavy.execute_unprepared(&format!("INSERT INTO tallies VALUES ({id}, 0, false)")).await.unwrap();
    }
    heavy.execute_unprepared("UPDATE tallies SET total = 9 WHERE id = 1").await.unwrap();
    locked.send(()).unwrap();
    go.await.unwrap();
    heavy.execute_unprepared("UPDATE tallies SET total = 9 WHERE id = 2").await.unwrap();
    heavy
}

/// A deadlock ends the whole transaction here, and what followed would be committed statement by statement.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn nothing_is_let_through_after_a_deadlock_that_was_swallowed() {
    let db = TestDb::new(Kind::MariaDb).await;
    fixtures::create_tables(&db).await;
    let mut tallies = [Tally::open(1, 0), Tally::open(2, 0)];
    save_all(&mut tallies, &db.conn).await.unwrap();
    let runs = std::sync::atomic::AtomicU32::new(0);
    let (locked, is_locked) = oneshot::channel();
    let (go, may_go) = oneshot::channel();
    let ends = std::sync::Mutex::new(Some((is_locked, go)));
    let ours = transact(&db.conn, TxPolicy::default(), async |tx: &Tx| -> Result<(), Failed> {
        runs.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
        let first = ends.lock().unwrap().take();
        if let Some((is_locked, go)) = first {
            is_locked.await.unwrap();
            tx.execute_unprepared("UPDATE tallies SET total = 5 WHERE id = 2").await?;
            go.send(()).unwrap();
            assert!(tx.execute_unprepared("UPDATE tallies SET total = 5 WHERE id = 1").await.is_err());
            assert!(tx.execute_unprepared("INSERT INTO tallies VALUES (3, 0, false)").await.is_err());
            assert!(Tally::open(4, 0).save(tx).await.is_err());
            assert!(tx.begin().await.is_err());
        }
        Ok(())
    });
    let theirs = async { deadlock(&db, locked, may_go).await.rollback().await.unwrap() };
    let (ours, ()) = tokio::join!(ours, theirs);
    ours.unwrap();
    assert_eq!(runs.into_inner(), 2, "the closure was run again");
    assert_eq!(db.stored("tallies").await, [2; 4]);
    assert_eq!(db.count("SELECT CAST(sum(total) AS bigint) FROM tallies").await, 0);
}

/// In a transaction of the user's own too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn a_save_after_a_deadlock_that_was_swallowed_is_refused() {
    let db = TestDb::new(Kind::MariaDb).await;
    fixtures::create_tables(&db).await;
    let mut tallies = [Tally::open(1, 0), Tally::open(2, 0)];
    save_all(&mut tallies, &db.conn).await.unwrap();
    let (locked, is_locked) = oneshot::channel();
    let (go, may_go) = oneshot::channel();
    let ours = async {
        is_locked.await.unwrap();
        let tx = db.conn.begin().await.unwrap();
        tx.execute_unprepared("UPDATE tallies SET total = 5 WHERE id = 2").await.unwrap();
        go.send(()).unwrap();
        assert!(tx.execute_unprepared("UPDATE tallies SET total = 5 WHERE id = 1").await.is_err());
        assert!(matches!(Tally::open(3, 0).save(&tx).await, Err(SaveError::Db { .. })));
        tx.commit().await.unwrap();
    };
    let theirs = async { deadlock(&db, locked, may_go).await.rollback().await.unwrap() };
    tokio::join!(ours, theirs);
    assert_eq!(db.stored("tallies").await, [2; 4]);
}
