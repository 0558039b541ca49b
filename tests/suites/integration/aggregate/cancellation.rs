//! Cancelled saves and failed savepoints must not corrupt a connection's transaction state.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use outbox_runtime::{
    Tx, TxError, admin,
    aggregate::{IdempotencyKey, NotCancelSafe},
    prelude::*,
    transact_once_with,
};
use outbox_test_support::{
    Failed, Kind, TestDb, begin_writing, drop_after,
    fixtures::{
        self,
        account::{self, Account},
        cart::{self, Cart},
        tally::Tally,
    },
};
use rand::Rng as _;
use sea_orm::{
    ConnectionTrait as _, DatabaseConnection, EntityTrait as _, Statement, TransactionSession as _,
    TransactionTrait as _,
};
use tokio::time::timeout;

#[databases(sqlite, extended(postgres, mariadb))]
async fn cancelled_save_leaves_no_open_transaction(db: TestDb) {
    fixtures::create_tables(&db).await;
    let pool = db.connect_with(1).await;
    let mut completed = 0;
    let mut cancelled = 0;
    for id in 0..300 {
        let mut tally = Tally::open(id, 0);
        let saved = if id % 3 == 0 {
            let limit = Duration::from_micros(rand::rng().random_range(0..4_000));
            timeout(limit, tally.save(&pool)).await.ok()
        } else {
            // A timeout rarely interrupts BEGIN, the most important await point, so also cancel by poll count.
            drop_after(rand::rng().random_range(1..8), rand::rng().random(), tally.save(&pool)).await
        };
        match saved {
            Some(saved) => {
                saved.unwrap();
                completed += 1;
            }
            None => cancelled += 1,
        }
        // Check immediately, because the next COMMIT would hide a transaction left open by this save.
        pool.execute_unprepared(&format!("INSERT INTO tallies VALUES ({}, 7, false)", 1_000 + id)).await.unwrap();
        let seen = db.count(&format!("SELECT count(*) FROM tallies WHERE id = {}", 1_000 + id)).await;
        assert_eq!(seen, 1, "after save {id} the connection was inside a transaction");
    }
    assert!(cancelled > 10, "{completed} saves completed, {cancelled} were cancelled");
    let [rows, events, pending, sequences] = db.stored("tallies").await;
    assert_eq!([rows - 300, events, pending], [sequences; 3]);
    assert!(events >= completed);
}

const HANG: Duration = Duration::from_secs(20);

/// Returns a pool of one new connection. MariaDB's driver is most fragile while it prepares a statement.
async fn cold_pool(db: &TestDb) -> DatabaseConnection {
    db.connect_with(1).await
}

/// Checks that `size` connections are available at once and return the right responses, then closes the pool.
async fn assert_pool_usable(pool: DatabaseConnection, size: usize) {
    let check = async {
        let mut open = Vec::new();
        for number in 0..size {
            let tx = pool.begin().await.unwrap();
            let select = Statement::from_string(pool.get_database_backend(), format!("SELECT 'reply {number}'"));
            let row = tx.query_one_raw(select).await.unwrap().unwrap();
            assert_eq!(row.try_get_by_index::<String>(0).unwrap(), format!("reply {number}"));
            open.push(tx);
        }
        for tx in open {
            tx.commit().await.unwrap();
        }
    };
    timeout(HANG, Box::pin(check)).await.expect("a connection hangs");
    pool.close().await.unwrap();
}

/// Checks that each tally has one queued event. Returns the number of tallies.
async fn assert_atomic(db: &TestDb) -> i64 {
    let stored = db.stored("tallies").await;
    assert_eq!(stored, [stored[0]; 4]);
    stored[0]
}

async fn has_tally(db: &TestDb, id: i64) -> bool {
    db.count(&format!("SELECT count(*) FROM tallies WHERE id = {id}")).await == 1
}

async fn open_in_savepoint(tx: &Tx, id: i64) -> Result<(), Failed> {
    let savepoint = tx.begin().await?;
    assert!(Tally::load_optional(&savepoint, id).await?.is_none());
    Tally::open(id, 0).save(&savepoint).await?;
    Ok(savepoint.commit().await?)
}

async fn run_on_pool(operation: &str, pool: &DatabaseConnection, id: i64) {
    let policy = TxPolicy::default();
    match operation {
        "save" => drop(Tally::open(id, 0).save(pool).await.unwrap()),
        "save_all" => drop(save_all(&mut [Tally::open(id, 0), Tally::open(-id, 0)], pool).await.unwrap()),
        "read" => assert!(Account::read_one(pool, account::Entity::find_by_id(id)).await.unwrap().is_none()),
        "snapshot" => assert!(Cart::read_all(pool, cart::Entity::find()).await.unwrap().is_empty()),
        "admin" => drop(admin::repair::list(pool, admin::repair::Target::Outbox, None, 1).await.unwrap()),
        "transact" => {
            let work = async move |tx: &Tx| -> Result<(), Failed> {
                Tally::open(id, 0).save(tx).await?;
                Ok(())
            };
            transact_with(pool, policy, work).await.unwrap();
        }
        _ => {
            let key = IdempotencyKey::new(id.to_string(), "");
            let work = async move |tx: &Tx| open_in_savepoint(tx, id).await;
            transact_once_with(pool, key, policy, work).await.unwrap();
        }
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn pool_operations_can_be_cancelled_after_any_poll(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut id = 0;
    for operation in ["save", "save_all", "read", "snapshot", "admin", "transact", "transact_once"] {
        for polls in 1..200 {
            id += 1;
            let pool = cold_pool(&db).await;
            let finished = drop_after(polls, polls % 2 == 0, Box::pin(run_on_pool(operation, &pool, id))).await;
            assert_pool_usable(pool, 1).await;
            assert_atomic(&db).await;
            if finished.is_some() {
                break;
            }
        }
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn delete_can_be_cancelled_after_any_poll(db: TestDb) {
    fixtures::create_tables(&db).await;
    for (id, polls) in (1..).zip(1..200) {
        let mut tally = Tally::open(id, 0);
        tally.save(&db.conn).await.unwrap();
        tally.close();
        let pool = cold_pool(&db).await;
        let deleted = drop_after(polls, false, Box::pin(tally.delete(&pool))).await.transpose().unwrap();
        assert_pool_usable(pool, 1).await;
        let [rows, events, pending, _] = db.stored("tallies").await;
        assert_eq!([events, pending], [2 * id - rows; 2]);
        if deleted.is_some() {
            break;
        }
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn repeated_cancellation_leaves_every_connection_usable(db: TestDb) {
    fixtures::create_tables(&db).await;
    let pool = db.connect_with(4).await;
    for (id, polls) in (1..=500).zip((1..16).cycle()) {
        let operation = if id % 2 == 0 { "save" } else { "transact" };
        drop_after(polls, false, Box::pin(run_on_pool(operation, &pool, id))).await;
    }
    assert_pool_usable(pool, 4).await;
    assert_atomic(&db).await;
}

/// Cancels a save after `polls` polls, and then does `next` with its transaction. Returns whether the save finished.
async fn cancel_in_caller_transaction(db: &TestDb, id: i64, polls: usize, next: &str) -> bool {
    let pool = cold_pool(db).await;
    let tx = begin_writing(&pool).await.unwrap();
    let saved = drop_after(polls, false, Box::pin(Tally::open(id, 0).save(&tx))).await.transpose().unwrap();
    let end = async move {
        match next {
            "statement" => drop(tx.execute_unprepared("SELECT 1").await),
            "second cancellation" => drop(drop_after(polls, false, Tally::open(-id, 0).save(&tx)).await),
            "drop" => return false,
            _ => {}
        }
        tx.commit().await.is_ok()
    };
    let committed = timeout(HANG, Box::pin(end)).await.expect("the transaction hangs");
    assert_pool_usable(pool, 1).await;
    assert!(committed || !has_tally(db, id).await, "{next} after {polls} polls");
    assert!(saved.is_none() || next != "commit" || has_tally(db, id).await);
    saved.is_some()
}

/// MariaDB refuses a plain transaction.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn caller_transaction_never_commits_part_of_cancelled_save() {
    for kind in [Kind::Sqlite, Kind::Postgres] {
        let db = TestDb::new(kind).await;
        fixtures::create_tables(&db).await;
        let mut ids = 1..;
        for next in ["commit", "statement", "second cancellation", "drop"] {
            for (polls, id) in (1..200).zip(&mut ids) {
                let is_finished = cancel_in_caller_transaction(&db, id, polls, next).await;
                assert_atomic(&db).await;
                if is_finished {
                    break;
                }
            }
        }
    }
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn commit_after_timed_out_save_is_atomic(db: TestDb) {
    fixtures::create_tables(&db).await;
    let pool = db.connect_with(1).await;
    for id in 1..=100 {
        let tx = begin_writing(&pool).await.unwrap();
        let started = Instant::now();
        Tally::open(-id, 0).save(&NotCancelSafe(&tx)).await.unwrap();
        let limit = started.elapsed().mul_f64(rand::rng().random());
        let _ = timeout(limit, Tally::open(id, 0).save(&tx)).await;
        let committed = timeout(HANG, tx.commit()).await.expect("the commit hangs").is_ok();
        assert_atomic(&db).await;
        assert_eq!(has_tally(&db, -id).await, committed);
    }
    assert_pool_usable(pool, 1).await;
}

#[databases(sqlite, postgres, mariadb)]
async fn tx_commits_after_cancelled_statement(db: TestDb) {
    fixtures::create_tables(&db).await;
    for (id, polls) in (1..).zip(1..5) {
        let pool = cold_pool(&db).await;
        let work = transact(&pool, async |tx: &Tx| -> Result<(), Failed> {
            let savepoint = tx.begin().await?;
            Tally::open(-id, 0).save(&savepoint).await?;
            // The savepoint is dropped while a statement of the outer transaction is in flight.
            drop_after(polls, false, Account::read(tx, id)).await;
            drop(savepoint);
            Tally::open(id, 0).save(tx).await?;
            drop_after(polls, false, Tally::load_optional(tx, id)).await;
            Ok(())
        });
        timeout(HANG, Box::pin(work)).await.expect("the transaction hangs").unwrap();
        assert_pool_usable(pool, 1).await;
        assert_eq!(assert_atomic(&db).await, id);
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn cancelled_savepoint_never_discards_earlier_writes_silently(db: TestDb) {
    fixtures::create_tables(&db).await;
    for (id, polls) in (1..).zip(1..200) {
        let pool = cold_pool(&db).await;
        let finished = AtomicBool::new(false);
        let work = transact(&pool, async |tx: &Tx| -> Result<(), Failed> {
            // Leaves a savepoint with the same name as the next one, to which a stray rollback would return.
            tx.begin().await?.rollback().await?;
            Tally::open(-id, 0).save(tx).await?;
            let opened = drop_after(polls, false, Box::pin(open_in_savepoint(tx, id))).await.transpose()?;
            finished.store(opened.is_some(), Ordering::SeqCst);
            drop_after(1, false, tx.execute_unprepared("SELECT 1")).await;
            Ok(())
        });
        let outcome = timeout(HANG, Box::pin(work)).await.expect("the transaction hangs");
        assert!(matches!(outcome, Ok(()) | Err(Failed::Tx(TxError::Aborted))), "{outcome:?}");
        assert_pool_usable(pool, 1).await;
        assert_atomic(&db).await;
        assert_eq!(has_tally(&db, -id).await, outcome.is_ok(), "after {polls} polls");
        let finished = finished.into_inner();
        assert_eq!(has_tally(&db, id).await, finished, "after {polls} polls");
        if finished {
            break;
        }
    }
}

/// The pool discards a connection with an unread error. Over TLS, that never completes and leaks the connection's slot.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn cancelled_statement_that_fails_later_keeps_its_connection() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let pool = db.connect_with(1).await;
    pool.execute_unprepared("CREATE TEMPORARY TABLE same_session ()").await.unwrap();
    let blocker = db.begin().await;
    Tally::open(1, 0).save(&blocker).await.unwrap();
    let waiting =
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";
    let mut duplicate = Tally::open(1, 0);
    tokio::select! {
        result = Box::pin(duplicate.save(&pool)) => panic!("the save did not wait: {result:?}"),
        () = db.until(waiting, 1) => {}
    }
    blocker.commit().await.unwrap();
    pool.execute_unprepared("SELECT FROM same_session").await.unwrap();
}

/// PostgreSQL rejects `SAVEPOINT` after a failed statement, and sqlx then rolls back one level too many.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn failed_nested_savepoint_keeps_outer_writes() {
    for ending in ["rollback", "drop", "commit"] {
        let db = TestDb::new(Kind::Postgres).await;
        fixtures::create_tables(&db).await;
        let outcome = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
            Tally::open(1, 0).save(tx).await?;
            let savepoint = tx.begin().await?;
            assert!(savepoint.execute_unprepared("SELECT nothing FROM nowhere").await.is_err());
            assert!(savepoint.begin().await.is_err());
            match ending {
                "rollback" => drop(savepoint.rollback().await),
                "commit" => drop(savepoint.commit().await),
                _ => drop(savepoint),
            }
            let _ = tx.execute_unprepared("INSERT INTO tallies VALUES (2, 0, false)").await;
            let _ = Tally::open(3, 0).save(tx).await;
            Ok(())
        })
        .await;
        // A savepoint that contains a failed statement is rolled back even on `commit`.
        assert!(outcome.is_ok(), "{ending}: {outcome:?}");
        assert_eq!(db.stored("tallies").await, [3, 2, 2, 2], "{ending}");
    }
}

#[tokio::test]
#[ignore = "requires MariaDB"]
async fn plain_transaction_is_refused_on_mariadb_and_keeps_its_other_writes() {
    let db = TestDb::new(Kind::MariaDb).await;
    fixtures::create_tables(&db).await;
    let pool = db.connect_with(1).await;
    for id in 1..=300 {
        let tx = pool.begin().await.unwrap();
        tx.execute_unprepared(&format!("INSERT INTO tallies VALUES ({}, 0, false)", -id)).await.unwrap();
        let mut tally = Tally::open(1_000 + id, 0);
        let saved = drop_after(rand::rng().random_range(1..6), false, Box::pin(tally.save(&tx))).await;
        tx.execute_unprepared(&format!("INSERT INTO tallies VALUES ({id}, 0, false)")).await.unwrap();
        tx.commit().await.unwrap();
        assert!(has_tally(&db, -id).await && has_tally(&db, id).await, "run {id}");
        assert!(saved.unwrap().unwrap_err().to_string().contains("`transact`"));
    }
    assert_eq!(db.stored("tallies").await, [600, 0, 0, 0]);
    let changed =
        Statement::from_string(db.conn.get_database_backend(), "SELECT 1 FROM DUAL WHERE @@wait_timeout = 10");
    assert!(pool.query_one_raw(changed).await.unwrap().is_none());
}
