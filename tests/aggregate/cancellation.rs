//! Cancelled saves and failed savepoints must not corrupt a connection's transaction state.

use std::time::Duration;

use outbox_runtime::{Tx, prelude::*};
use rand::Rng as _;
use sea_orm::{ConnectionTrait as _, TransactionSession as _, TransactionTrait as _};

use crate::{
    fixtures,
    fixtures::tally::Tally,
    support::{Failed, Kind, TestDb, drop_after, each_database},
};

each_database! {
    async fn s3_cancelled_save_leaves_no_open_transaction(db: TestDb) {
        if !db.is_cancel_safe() {
            return;
        }
        fixtures::create_tables(&db).await;
        let pool = db.connect_with(1).await;
        let (mut completed, mut cancelled) = (0, 0);
        for id in 0..300 {
            let mut tally = Tally::open(id, 0);
            let saved = if id % 3 == 0 {
                let timeout = Duration::from_micros(rand::rng().random_range(0..4_000));
                tokio::time::timeout(timeout, tally.save(&pool)).await.ok()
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
}

/// PostgreSQL rejects `SAVEPOINT` after a failed statement, and sqlx then rolls back one level too many.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn failed_nested_savepoint_keeps_outer_writes() {
    for ending in ["rollback", "drop", "commit"] {
        let db = TestDb::new(Kind::Postgres).await;
        fixtures::create_tables(&db).await;
        let outcome = transact(&db.conn, TxPolicy::default(), async |tx: &Tx| -> Result<(), Failed> {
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
