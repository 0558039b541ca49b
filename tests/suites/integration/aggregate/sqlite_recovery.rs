//! A SQLite connection must commit later writes normally, however its previous transaction ended.

use std::time::Duration;

use outbox_runtime::{Tx, TxError, admin::Cleanup, prelude::*};
use outbox_test_support::{
    Failed, Kind, TestDb, drop_after,
    fixtures::{self, tally::Tally},
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, TransactionSession as _, TransactionTrait as _};

/// Returns a database and a single-connection pool. A trigger on `trigger_event` simulates the automatic rollback that
/// SQLite performs when the disk is full.
async fn setup(trigger_event: &str) -> (TestDb, DatabaseConnection) {
    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    db.run(&format!("CREATE TRIGGER full BEFORE {trigger_event} BEGIN SELECT RAISE(ROLLBACK, 'full'); END")).await;
    let pool = db.connect_with(1).await;
    (db, pool)
}

/// Runs saves, rollbacks and plain statements on `pool` and checks the results from another connection.
async fn assert_recovered(db: &TestDb, pool: &DatabaseConnection, first_id: i64) {
    for id in (first_id..first_id + 6).step_by(2) {
        Tally::open(id, 0).save(pool).await.unwrap();
        assert_eq!(db.count(&format!("SELECT count(*) FROM tallies WHERE id = {id}")).await, 1, "uncommitted save");
        assert!(Tally::open(id, 0).save(pool).await.is_err(), "a duplicate key must fail");
        let tx = pool.begin().await.unwrap();
        tx.execute_unprepared("INSERT INTO tallies VALUES (1000, 0, false)").await.unwrap();
        tx.rollback().await.unwrap();
        pool.execute_unprepared(&format!("INSERT INTO tallies VALUES ({}, 0, false)", id + 1)).await.unwrap();
        assert_eq!(
            db.count(&format!("SELECT count(*) FROM tallies WHERE id = {}", id + 1)).await,
            1,
            "uncommitted insert"
        );
    }
}

#[tokio::test]
async fn connection_recovers_from_cancelled_savepoint() {
    let (db, pool) = setup("INSERT ON tallies WHEN NEW.id < 0").await;
    for round in 0..3 {
        let outcome = transact(&pool, async |tx: &Tx| -> Result<(), Failed> {
            while let Some(opened) = drop_after(1, false, tx.begin()).await {
                opened?.commit().await?;
            }
            Ok(())
        })
        .await;
        assert!(matches!(outcome, Err(Failed::Tx(TxError::Aborted))), "{outcome:?}");
        assert_recovered(&db, &pool, 10 * round).await;
    }
}

#[tokio::test]
async fn connection_recovers_from_auto_rollback_in_cleanup() {
    let (db, pool) = setup("DELETE ON outbox_events").await;
    for round in 0..3 {
        Tally::open(100 + round, 0).save(&pool).await.unwrap();
        db.run("DELETE FROM outbox_pending").await;
        db.run("UPDATE outbox_events SET recorded_at = 0").await;
        Cleanup::older_than(Duration::ZERO).run(&pool).await.unwrap_err();
        assert_recovered(&db, &pool, 10 * round).await;
    }
}

#[tokio::test]
async fn connection_recovers_from_auto_rollback_in_caller_transaction() {
    let (db, pool) = setup("INSERT ON tallies WHEN NEW.id < 0").await;
    for round in 0..4 {
        let tx = pool.begin().await.unwrap();
        tx.execute_unprepared("INSERT INTO tallies VALUES (-1, 0, false)").await.unwrap_err();
        drop(tx);
        if round != 1 {
            assert_recovered(&db, &pool, 10 * round).await;
        }
    }
}

/// After the first rollback, sqlx considers the transaction ended and no longer rolls it back.
#[tokio::test]
async fn connection_recovers_from_repeated_auto_rollback_in_caller_transaction() {
    let (db, pool) = setup("INSERT ON tallies WHEN NEW.id < 0").await;
    let tx = pool.begin().await.unwrap();
    let savepoint = tx.begin().await.unwrap();
    savepoint.execute_unprepared("INSERT INTO tallies VALUES (-1, 0, false)").await.unwrap_err();
    drop(savepoint);
    Tally::open(-2, 0).save(&tx).await.unwrap_err();
    drop(tx);
    assert_recovered(&db, &pool, 0).await;
}

#[tokio::test]
async fn caller_transaction_fails_to_commit_after_auto_rollback_in_save() {
    let (db, pool) = setup("INSERT ON tallies WHEN NEW.id < 0").await;
    let tx = pool.begin().await.unwrap();
    Tally::open(100, 0).save(&tx).await.unwrap();
    Tally::open(-1, 0).save(&tx).await.unwrap_err();
    tx.commit().await.unwrap_err();
    assert_eq!(db.rows("tallies").await, 0);
    assert_recovered(&db, &pool, 0).await;
}
