//! If a `transact` closure ignores an error and returns `Ok`, nothing is committed unless the failed statement was
//! rolled back to a savepoint.

use outbox_runtime::{Tx, TxError, prelude::*};
use outbox_test_support::{
    Failed, Kind, TestDb, assert_error, drop_after,
    fixtures::{self, tally::Tally},
};
use sea_orm::{ConnectionTrait as _, TransactionSession as _, TransactionTrait as _};

const INVALID_SQL: &str = "SELECT nothing FROM nowhere";

#[databases(sqlite, postgres, mariadb)]
async fn ignored_statement_error_aborts_transaction(db: TestDb) {
    fixtures::create_tables(&db).await;
    let kept = std::sync::Mutex::new(None);
    let outcome = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        let mut tally = Tally::open(1, 0);
        tally.save(tx).await?;
        assert!(tx.execute_unprepared(INVALID_SQL).await.is_err());
        *kept.lock().unwrap() = Some(tally);
        Ok(())
    })
    .await;
    assert!(matches!(outcome, Err(Failed::Tx(TxError::Aborted))), "{outcome:?}");
    assert_eq!(db.stored("tallies").await, [0; 4]);
    let mut tally = kept.into_inner().unwrap().unwrap();
    assert_error!(tally.save(&db.conn).await, Err(outbox_runtime::aggregate::SaveError::Refused), "was already saved");
}

#[databases(sqlite, postgres, mariadb)]
async fn savepoint_rollback_recovers_from_statement_error(db: TestDb) {
    fixtures::create_tables(&db).await;
    transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        Tally::open(1, 0).save(tx).await?;
        let savepoint = tx.begin().await?;
        Tally::open(2, 0).save(&savepoint).await?;
        assert!(savepoint.execute_unprepared(INVALID_SQL).await.is_err());
        savepoint.rollback().await?;
        // Dropping a savepoint also rolls it back.
        let savepoint = tx.begin().await?;
        assert!(savepoint.execute_unprepared(INVALID_SQL).await.is_err());
        drop(savepoint);
        // So does an error from the callback of `transaction`.
        let rolled_back = tx
            .transaction::<_, (), Failed>(|savepoint| {
                Box::pin(async move {
                    Tally::open(4, 0).save(savepoint).await?;
                    savepoint.execute_unprepared(INVALID_SQL).await?;
                    Ok(())
                })
            })
            .await;
        assert!(rolled_back.is_err());
        Tally::open(3, 0).save(tx).await?;
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(db.stored("tallies").await, [2, 2, 2, 2]);
}

#[databases(sqlite, postgres, mariadb)]
async fn committing_failed_savepoint_stores_nothing(db: TestDb) {
    fixtures::create_tables(&db).await;
    let outcome = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        Tally::open(1, 0).save(tx).await?;
        let savepoint = tx.begin().await?;
        Tally::open(2, 0).save(&savepoint).await?;
        assert!(savepoint.execute_unprepared(INVALID_SQL).await.is_err());
        savepoint.commit().await?;
        Ok(())
    })
    .await;
    match db.kind {
        // PostgreSQL rejects RELEASE of an aborted savepoint.
        Kind::Postgres => assert!(matches!(outcome, Err(Failed::Db(_))), "{outcome:?}"),
        Kind::Sqlite | Kind::MariaDb => {
            assert!(matches!(outcome, Err(Failed::Tx(TxError::Aborted))), "{outcome:?}");
        }
    }
    assert_eq!(db.stored("tallies").await, [0; 4]);
}

#[databases(sqlite, postgres, mariadb)]
async fn open_savepoint_makes_transact_return_unfinished(db: TestDb) {
    fixtures::create_tables(&db).await;
    let leaked = std::sync::Mutex::new(None);
    let outcome = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        Tally::open(1, 0).save(tx).await?;
        let savepoint = tx.begin().await?;
        Tally::open(2, 0).save(&savepoint).await?;
        *leaked.lock().unwrap() = Some(savepoint);
        Ok(())
    })
    .await;
    assert!(matches!(outcome, Err(Failed::Tx(TxError::Unfinished))), "{outcome:?}");
    drop(leaked);
    assert_eq!(db.stored("tallies").await, [0; 4]);
}

/// PostgreSQL only: the other databases have no aborted state for `ROLLBACK TO SAVEPOINT` to clear.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn raw_sql_savepoint_recovers_on_postgres() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        Tally::open(1, 0).save(tx).await?;
        tx.execute_unprepared("SAVEPOINT mine").await?;
        assert!(tx.execute_unprepared(INVALID_SQL).await.is_err());
        tx.execute_unprepared("ROLLBACK TO SAVEPOINT mine").await?;
        Tally::open(2, 0).save(tx).await?;
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(db.stored("tallies").await, [2, 2, 2, 2]);
}

/// PostgreSQL rejects `SAVEPOINT` in an aborted transaction. sqlx then rolls back one level too many, so later
/// statements would autocommit.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn writes_fail_after_savepoint_begin_fails() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let outcome = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        Tally::open(1, 0).save(tx).await?;
        assert!(tx.execute_unprepared(INVALID_SQL).await.is_err());
        assert!(tx.begin().await.is_err());
        assert!(tx.execute_unprepared("INSERT INTO tallies VALUES (2, 0, false)").await.is_err());
        assert!(Tally::open(3, 0).save(tx).await.is_err());
        assert!(tx.begin().await.is_err());
        Ok(())
    })
    .await;
    assert!(matches!(outcome, Err(Failed::Tx(TxError::Aborted))), "{outcome:?}");
    assert_eq!(db.stored("tallies").await, [0; 4]);
}

/// sqlx rolls back one level too many when a nested `begin` is cancelled.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn writes_fail_after_savepoint_begin_is_cancelled() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let outcome = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        Tally::open(1, 0).save(tx).await?;
        // Repeat until `begin` is cancelled, because it can complete within one poll.
        while let Some(opened) = drop_after(1, false, tx.begin()).await {
            opened?.commit().await?;
        }
        assert!(tx.execute_unprepared("INSERT INTO tallies VALUES (2, 0, false)").await.is_err());
        assert!(Tally::open(3, 0).save(tx).await.is_err());
        Ok(())
    })
    .await;
    assert!(matches!(outcome, Err(Failed::Tx(TxError::Aborted))), "{outcome:?}");
    assert_eq!(db.stored("tallies").await, [0; 4]);
}

/// The trigger simulates the automatic rollback that SQLite performs when the disk is full.
#[tokio::test]
async fn writes_fail_after_auto_rollback_in_save() {
    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    db.run(
        "CREATE TRIGGER full BEFORE INSERT ON outbox_events WHEN NEW.aggregate_id = '2' \
         BEGIN SELECT RAISE(ROLLBACK, 'full'); END",
    )
    .await;
    let outcome = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        Tally::open(1, 0).save(tx).await?;
        assert!(Tally::open(2, 0).save(tx).await.is_err());
        assert!(tx.execute_unprepared("INSERT INTO tallies VALUES (3, 0, false)").await.is_err());
        assert!(Tally::open(4, 0).save(tx).await.is_err());
        Ok(())
    })
    .await;
    assert!(matches!(outcome, Err(Failed::Tx(TxError::Aborted))), "{outcome:?}");
    assert_eq!(db.stored("tallies").await, [0; 4]);
    // The pool is still usable.
    for id in 10..30 {
        Tally::open(id, 0).save(&db.conn).await.unwrap();
    }
    assert!(Tally::open(2, 0).save(&db.conn).await.is_err());
    assert_eq!(db.stored("tallies").await, [20; 4]);
    // After both kinds of rollback on one connection, its next save is visible to other connections.
    let pool = db.connect_with(1).await;
    for id in 30..35 {
        assert!(Tally::open(2, 0).save(&pool).await.is_err(), "expected a rollback by the trigger");
        assert!(Tally::open(10, 0).save(&pool).await.is_err(), "expected a duplicate key error");
        Tally::open(id, 0).save(&pool).await.unwrap();
        assert_eq!(db.count(&format!("SELECT count(*) FROM tallies WHERE id = {id}")).await, 1);
    }
}

#[tokio::test]
async fn writes_fail_after_auto_rollback_in_statement() {
    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    db.run("CREATE TRIGGER full BEFORE INSERT ON tallies WHEN NEW.id = 2 BEGIN SELECT RAISE(ROLLBACK, 'full'); END")
        .await;
    let outcome = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        Tally::open(1, 0).save(tx).await?;
        let insert = |id: i32| format!("INSERT INTO tallies VALUES ({id}, 0, false)");
        assert!(tx.execute_unprepared(&insert(2)).await.is_err());
        assert!(tx.execute_unprepared(&insert(3)).await.is_err());
        assert!(Tally::open(4, 0).save(tx).await.is_err());
        Ok(())
    })
    .await;
    assert!(matches!(outcome, Err(Failed::Tx(TxError::Aborted))), "{outcome:?}");
    assert_eq!(db.stored("tallies").await, [0; 4]);
    for id in 10..30 {
        Tally::open(id, 0).save(&db.conn).await.unwrap();
    }
    assert_eq!(db.stored("tallies").await, [20; 4]);
}

/// The database keeps executing a statement after its future is dropped.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn failure_of_cancelled_statement_aborts_transaction() {
    for kind in [Kind::Sqlite, Kind::Postgres] {
        let db = TestDb::new(kind).await;
        fixtures::create_tables(&db).await;
        if kind == Kind::Sqlite {
            db.run(
                "CREATE TRIGGER full BEFORE INSERT ON tallies WHEN NEW.id = 2 \
                 BEGIN SELECT RAISE(ROLLBACK, 'full'); END",
            )
            .await;
        } else {
            db.run("INSERT INTO tallies VALUES (2, 0, false)").await;
        }
        for (writes_again, in_savepoint) in [(false, false), (true, false), (true, true)] {
            if in_savepoint && kind == Kind::Postgres {
                // On PostgreSQL, rolling back the savepoint recovers from the error.
                continue;
            }
            let before = db.rows("tallies").await;
            let outcome = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
                Tally::open(1, 0).save(tx).await?;
                let savepoint = if in_savepoint { Some(tx.begin().await?) } else { None };
                let statement =
                    savepoint.as_ref().unwrap_or(tx).execute_unprepared("INSERT INTO tallies VALUES (2, 0, false)");
                // The statement can complete within one poll.
                assert!(drop_after(1, false, statement).await.is_none_or(|result| result.is_err()));
                if writes_again {
                    assert!(tx.execute_unprepared("INSERT INTO tallies VALUES (3, 0, false)").await.is_err());
                    assert!(tx.begin().await.is_err());
                    assert!(Tally::open(4, 0).save(tx).await.is_err());
                }
                Ok(())
            })
            .await;
            assert!(matches!(outcome, Err(Failed::Tx(TxError::Aborted))), "{kind:?}: {outcome:?}");
            assert_eq!(db.rows("tallies").await, before, "{kind:?}");
        }
    }
}
