//! However a transaction on a `SQLite` connection ends, what comes next on it is stored, and stored at once.

use std::time::Duration;

use outbox_runtime::{Tx, TxError, admin::Cleanup, prelude::*};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, TransactionSession as _, TransactionTrait as _};

use crate::{
    fixtures,
    fixtures::tally::Tally,
    support::{Failed, Kind, TestDb, drop_after},
};

/// `SQLite` ends a transaction by itself when its disk is full; here a trigger asks for the same.
async fn shop(ending: &str) -> (TestDb, DatabaseConnection) {
    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    db.run(&format!("CREATE TRIGGER full BEFORE {ending} BEGIN SELECT RAISE(ROLLBACK, 'full'); END")).await;
    let one = db.connect_with(1).await;
    (db, one)
}

/// Saves, rollbacks and plain statements on `one`, seen through another connection.
async fn is_as_good_as_new(db: &TestDb, one: &DatabaseConnection, first: i64) {
    for id in (first..first + 6).step_by(2) {
        Tally::open(id, 0).save(one).await.unwrap();
        assert_eq!(db.count(&format!("SELECT count(*) FROM tallies WHERE id = {id}")).await, 1, "a save");
        assert!(Tally::open(id, 0).save(one).await.is_err(), "rolled back");
        let own = one.begin().await.unwrap();
        own.execute_unprepared("INSERT INTO tallies VALUES (1000, 0, false)").await.unwrap();
        own.rollback().await.unwrap();
        one.execute_unprepared(&format!("INSERT INTO tallies VALUES ({}, 0, false)", id + 1)).await.unwrap();
        assert_eq!(db.count(&format!("SELECT count(*) FROM tallies WHERE id = {}", id + 1)).await, 1, "a statement");
    }
}

#[tokio::test]
async fn after_a_savepoint_that_was_dropped_while_it_was_opened() {
    let (db, one) = shop("INSERT ON tallies WHEN NEW.id < 0").await;
    for round in 0..3 {
        let outcome = transact(&one, TxPolicy::default(), async |tx: &Tx| -> Result<(), Failed> {
            while let Some(opened) = drop_after(1, false, tx.begin()).await {
                opened?.commit().await?;
            }
            Ok(())
        })
        .await;
        assert!(matches!(outcome, Err(Failed::Tx(TxError::Aborted))), "{outcome:?}");
        is_as_good_as_new(&db, &one, 10 * round).await;
    }
}

#[tokio::test]
async fn after_a_transaction_of_ours_that_the_database_has_ended() {
    let (db, one) = shop("DELETE ON outbox_events").await;
    for round in 0..3 {
        Tally::open(100 + round, 0).save(&one).await.unwrap();
        db.run("DELETE FROM outbox_pending").await;
        db.run("UPDATE outbox_events SET recorded_at = 0").await;
        Cleanup::older_than(Duration::ZERO).run(&one).await.unwrap_err();
        is_as_good_as_new(&db, &one, 10 * round).await;
    }
}

#[tokio::test]
async fn after_one_of_the_users_own() {
    let (db, one) = shop("INSERT ON tallies WHEN NEW.id < 0").await;
    for round in 0..4 {
        let own = one.begin().await.unwrap();
        own.execute_unprepared("INSERT INTO tallies VALUES (-1, 0, false)").await.unwrap_err();
        drop(own);
        if round != 1 {
            is_as_good_as_new(&db, &one, 10 * round).await;
        }
    }
}
