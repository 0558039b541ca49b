//! Retry behaviour of `transact`.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use outbox_runtime::{Tx, TxError, aggregate::SaveError, prelude::*, testing::loaded};
use outbox_test_support::{
    Failed, Kind, TestDb,
    fixtures::{self, account::Account, tally::Tally},
};
use sea_orm::{ConnectionTrait as _, IsolationLevel, SqliteTransactionMode, TransactionOptions, TransactionTrait as _};
use tokio::sync::{Barrier, Semaphore};

fn fast_retries() -> TxPolicy {
    TxPolicy::default().backoff(Duration::from_millis(1), Duration::from_millis(5))
}

async fn create_two_tallies(db: &TestDb) {
    fixtures::create_tables(db).await;
    db.find_deadlocks_quickly().await;
    save_all(&mut [Tally::open(1, 10), Tally::open(2, 10)], &db.conn).await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn closure_error_is_returned_without_retry(db: TestDb) {
    fixtures::create_tables(&db).await;
    let runs = AtomicU32::new(0);
    let outcome = transact_with(&db.conn, fast_retries(), async |tx: &Tx| -> Result<(), Failed> {
        runs.fetch_add(1, Ordering::SeqCst);
        Tally::open(1, 0).save(tx).await?;
        Err(Failed::OnPurpose)
    })
    .await;
    assert!(matches!(outcome, Err(Failed::OnPurpose)));
    let outcome = transact_with(&db.conn, fast_retries(), async |tx: &Tx| -> Result<(), Failed> {
        runs.fetch_add(1, Ordering::SeqCst);
        tx.execute_unprepared("SELECT nothing FROM nowhere").await?;
        Ok(())
    })
    .await;
    assert!(matches!(outcome, Err(Failed::Db(_))));
    assert_eq!(runs.into_inner(), 2);
    assert_eq!(db.stored("tallies").await, [0; 4]);
}

#[databases(sqlite, postgres, mariadb)]
async fn conflict_is_retried_up_to_max_attempts(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut account = Account::open(1);
    account.save(&db.conn).await.unwrap();
    let mut stale = account.clone();
    account.credit(1);
    account.save(&db.conn).await.unwrap();
    stale.credit(1);
    for attempts in [1, 3] {
        let runs = AtomicU32::new(0);
        let outcome =
            transact_with(&db.conn, fast_retries().max_attempts(attempts), async |tx: &Tx| -> Result<(), Failed> {
                // Each attempt expects another version, as it does if it reloads a contended row.
                let revision = 100 + i32::try_from(runs.fetch_add(1, Ordering::SeqCst)).unwrap();
                let mut account =
                    loaded(Account::new(fixtures::account::Model { id: 1, balance_cents: 0, revision })).unwrap();
                account.credit(1);
                account.save(tx).await?;
                Ok(())
            })
            .await;
        assert!(matches!(outcome, Err(Failed::Save(SaveError::Conflict { .. }))), "{outcome:?}");
        assert_eq!(runs.into_inner(), attempts);
    }
    // The conflict is retried even if the closure maps it to another error.
    let runs = AtomicU32::new(0);
    transact_with(&db.conn, fast_retries(), async |tx: &Tx| -> Result<(), Failed> {
        let mut account =
            if runs.fetch_add(1, Ordering::SeqCst) == 0 { stale.clone() } else { Account::load(tx, 1).await? };
        if account.pending().is_empty() {
            account.credit(1);
        }
        account.save(tx).await.map_err(|_| Failed::OnPurpose)?;
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(runs.into_inner(), 2);
    assert_eq!(db.stored("accounts").await, [1, 2, 2, 1]);
    stale.discard();
}

#[databases(sqlite, postgres, mariadb)]
async fn borrowing_closure_works_in_spawned_task(db: TestDb) {
    fixtures::create_tables(&db).await;
    let conn = db.conn.clone();
    let task = tokio::spawn(async move {
        let ids = vec![1, 2, 3];
        let name = String::from("raise");
        let borrowed = &ids;
        let word = name.as_str();
        transact_with(&conn, fast_retries(), async |tx: &Tx| -> Result<usize, Failed> {
            for id in borrowed {
                Tally::open(*id, 0).save(tx).await?;
            }
            Ok(word.len())
        })
        .await
    });
    assert_eq!(task.await.unwrap().unwrap(), 5);
    assert_eq!(db.stored("tallies").await, [3; 4]);
}

/// Each error message deliberately contradicts its SQLSTATE.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn retry_depends_on_sqlstate_not_message() {
    let db = TestDb::new(Kind::Postgres).await;
    let raise =
        |text: &str, code: &str| format!("DO $$ BEGIN RAISE EXCEPTION '{text}' USING ERRCODE = '{code}'; END $$");
    for (code, text, expected) in [
        ("40001", "alles in bester Ordnung", 4),
        ("40P01", "rien", 4),
        ("55P03", "ok", 4),
        ("P0001", "deadlock detected, could not serialize access, database is locked", 1),
        ("23505", "deadlock detected", 1),
    ] {
        let runs = AtomicU32::new(0);
        let outcome = transact_with(&db.conn, fast_retries().max_attempts(4), async |tx: &Tx| -> Result<(), Failed> {
            runs.fetch_add(1, Ordering::SeqCst);
            tx.execute_unprepared(&raise(text, code)).await?;
            Ok(())
        })
        .await;
        assert!(matches!(outcome, Err(Failed::Db(_))));
        assert_eq!(runs.into_inner(), expected, "{code}");

        // An ignored error aborts the transaction, which is retried only if the error is transient.
        let runs = AtomicU32::new(0);
        let outcome = transact_with(&db.conn, fast_retries().max_attempts(4), async |tx: &Tx| -> Result<(), Failed> {
            runs.fetch_add(1, Ordering::SeqCst);
            let _ = tx.execute_unprepared(&raise(text, code)).await;
            Ok(())
        })
        .await;
        assert!(matches!(outcome, Err(Failed::Tx(TxError::Aborted))));
        assert_eq!(runs.into_inner(), expected, "{code}");

        // The error occurs in a savepoint, which `?` then drops.
        let runs = AtomicU32::new(0);
        let outcome = transact_with(&db.conn, fast_retries().max_attempts(4), async |tx: &Tx| -> Result<(), Failed> {
            runs.fetch_add(1, Ordering::SeqCst);
            let savepoint = tx.begin().await?;
            savepoint.execute_unprepared(&raise(text, code)).await?;
            Ok(())
        })
        .await;
        assert!(matches!(outcome, Err(Failed::Db(_))));
        assert_eq!(runs.into_inner(), expected, "{code} in a savepoint");
    }
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn serialization_failure_at_commit_is_retried() {
    let db = TestDb::new(Kind::Postgres).await;
    create_two_tallies(&db).await;
    let barrier = Arc::new(Barrier::new(2));
    let runs = Arc::new(AtomicU32::new(0));
    let committed = Arc::new(Semaphore::new(0));
    let withdraw = |id: i64| {
        let conn = db.conn.clone();
        let barrier = Arc::clone(&barrier);
        let runs = Arc::clone(&runs);
        let committed = Arc::clone(&committed);
        let other_committed = Arc::clone(&committed);
        tokio::spawn(async move {
            let policy = fast_retries().isolation(IsolationLevel::Serializable);
            let withdrawn = transact_with(&conn, policy, async move |tx: &Tx| -> Result<bool, Failed> {
                let is_first_attempt = runs.fetch_add(1, Ordering::SeqCst) < 2;
                if !is_first_attempt {
                    // Wait for the other task to commit, or this retry could fail too.
                    drop(other_committed.acquire().await.unwrap());
                }
                let row = tx.query_one_raw(sea_orm::Statement::from_string(
                    tx.get_database_backend(),
                    "SELECT CAST(sum(total) AS bigint), current_setting('transaction_isolation') FROM tallies",
                ));
                let row = row.await?.unwrap();
                assert_eq!(row.try_get_by_index::<String>(1)?, "serializable");
                let enough = row.try_get_by_index::<i64>(0)? >= 20;
                if enough {
                    let mut tally = Tally::load(tx, id).await?;
                    tally.raise(-15);
                    tally.save(tx).await?;
                }
                if is_first_attempt {
                    // Both tasks must write before either commits.
                    barrier.wait().await;
                }
                Ok(enough)
            })
            .await;
            committed.add_permits(1);
            withdrawn
        })
    };
    let (first, second) = tokio::join!(withdraw(1), withdraw(2));
    let withdrawn = [first.unwrap().unwrap(), second.unwrap().unwrap()];
    assert_eq!(withdrawn.iter().filter(|withdrawn| **withdrawn).count(), 1, "exactly one withdrawal must succeed");
    assert_eq!(runs.load(Ordering::SeqCst), 3);
    assert_eq!(db.stored("tallies").await, [2, 3, 3, 2]);
}

/// Forces a deadlock by locking two rows in opposite orders, and checks that both transactions eventually commit.
async fn assert_deadlock_is_retried(in_savepoint: bool) {
    let db = TestDb::new(Kind::Postgres).await;
    create_two_tallies(&db).await;
    let pool = db.connect_with(4).await;
    let barrier = Arc::new(Barrier::new(2));
    let runs = Arc::new(AtomicU32::new(0));
    let raise_both = |order: [i64; 2]| {
        let conn = pool.clone();
        let barrier = Arc::clone(&barrier);
        let runs = Arc::clone(&runs);
        tokio::spawn(async move {
            transact_with(&conn, fast_retries(), async move |tx: &Tx| -> Result<(), Failed> {
                let is_first_attempt = runs.fetch_add(1, Ordering::SeqCst) < 2;
                let mut tally = Tally::load(tx, order[0]).await?;
                tally.raise(1);
                tally.save(tx).await?;
                if is_first_attempt {
                    barrier.wait().await;
                }
                if in_savepoint {
                    use sea_orm::TransactionSession as _;
                    let savepoint = tx.begin().await?;
                    let mut tally = Tally::load(&savepoint, order[1]).await?;
                    tally.raise(1);
                    tally.save(&savepoint).await?;
                    savepoint.commit().await?;
                } else {
                    let mut tally = Tally::load(tx, order[1]).await?;
                    tally.raise(1);
                    tally.save(tx).await?;
                }
                Ok(())
            })
            .await
        })
    };
    let (first, second) = tokio::join!(raise_both([1, 2]), raise_both([2, 1]));
    first.unwrap().unwrap();
    second.unwrap().unwrap();
    // The retry may deadlock with the other transaction once more.
    assert!((3..=4).contains(&runs.load(Ordering::SeqCst)));
    assert_eq!(db.stored("tallies").await, [2, 6, 6, 2]);
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn deadlock_is_retried() {
    assert_deadlock_is_retried(false).await;
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn deadlock_in_savepoint_retries_transaction() {
    assert_deadlock_is_retried(true).await;
}

/// Another connection holds the write lock, and SQLite's busy timeout is disabled.
#[tokio::test]
async fn busy_database_is_retried() {
    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    let mut options = sea_orm::ConnectOptions::new(db.url.clone());
    options.sqlx_logging(false).map_sqlx_sqlite_opts(|options| options.busy_timeout(Duration::ZERO));
    let pool = sea_orm::Database::connect(options).await.unwrap();
    let immediate =
        TransactionOptions { sqlite_transaction_mode: Some(SqliteTransactionMode::Immediate), ..Default::default() };
    let holder = db.conn.begin_with_options(immediate).await.unwrap();
    let place = async |tx: &Tx| -> Result<(), SaveError> {
        Tally::open(1, 0).save(tx).await?;
        Ok(())
    };
    let single_attempt = transact_with(&pool, fast_retries().max_attempts(1), place).await;
    assert!(matches!(single_attempt, Err(SaveError::Tx(TxError::Begin(_)))), "{single_attempt:?}");
    let mut retrying =
        tokio::spawn(async move { transact_with(&pool, fast_retries().max_attempts(10_000), place).await });
    assert!(tokio::time::timeout(Duration::from_millis(200), &mut retrying).await.is_err(), "did not keep retrying");
    holder.commit().await.unwrap();
    retrying.await.unwrap().unwrap();
    assert_eq!(db.stored("tallies").await, [1; 4]);
}

#[databases(sqlite, postgres, mariadb)]
async fn concurrent_read_then_write_avoids_busy_errors(db: TestDb) {
    fixtures::create_tables(&db).await;
    Tally::open(1, 0).save(&db.conn).await.unwrap();
    let writers: Vec<_> = (0..8)
        .map(|_| {
            let conn = db.conn.clone();
            tokio::spawn(async move {
                for _ in 0..10 {
                    transact_with(&conn, TxPolicy::default().max_attempts(1), async |tx: &Tx| -> Result<(), Failed> {
                        let mut tally = Tally::load(tx, 1).await?;
                        tally.raise(1);
                        tally.save(tx).await?;
                        Ok(())
                    })
                    .await
                    .unwrap();
                }
            })
        })
        .collect();
    for writer in writers {
        writer.await.unwrap();
    }
    assert_eq!(db.count("SELECT total FROM tallies").await, 80);
    assert_eq!(db.stored("tallies").await, [1, 81, 81, 1]);
}
