//! Streaming query results from a `Tx`.

use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _};
use outbox_runtime::{TxError, prelude::*};
use outbox_test_support::{
    Failed, TestDb, drop_after,
    fixtures::tally::{self, Tally},
};
use sea_orm::{ConnectionTrait as _, DbErr, EntityTrait as _, Statement, TransactionTrait as _};
use tokio::time::timeout;

const HANG: Duration = Duration::from_secs(30);

async fn insert_tallies(db: &TestDb) {
    db.create_table(tally::Entity).await;
    let rows: Vec<_> = (1..=2_000).map(|id| format!("({id}, 0, false)")).collect();
    db.run(&format!("INSERT INTO tallies VALUES {}", rows.join(", "))).await;
}

async fn read_rows(tx: &Tx, limit: usize) -> Result<Vec<tally::Model>, DbErr> {
    tally::Entity::find().stream(tx).await?.take(limit).try_collect().await
}

#[databases(sqlite, postgres, mariadb)]
async fn finished_stream_releases_connection(db: TestDb) {
    insert_tallies(&db).await;
    let work = transact(&db.conn, async |tx: &Tx| -> Result<(), DbErr> {
        Tally::open(0, 0).save(tx).await?;
        let mut rows = tally::Entity::find().stream(tx).await?;
        assert_eq!(rows.by_ref().try_collect::<Vec<_>>().await?.len(), 2_001);
        Tally::open(-1, 0).save(tx).await?;
        Ok(())
    });
    work.await.unwrap();
    assert_eq!(db.stored("tallies").await, [2_002, 2, 2, 2]);
}

#[databases(sqlite, postgres, mariadb)]
async fn dropped_stream_leaves_transaction_and_connection_usable(db: TestDb) {
    insert_tallies(&db).await;
    for (id, polls) in (3_000_i64..).zip([1, 2, 3, 4, usize::MAX]) {
        for commit in [false, true] {
            // A new connection must prepare the statement, which is when MariaDB's driver is most fragile.
            let pool = db.connect_with(1).await;
            let work = transact(&pool, async |tx: &Tx| -> Result<(), Failed> {
                drop_after(polls, false, read_rows(tx, 10)).await.transpose()?;
                if !commit {
                    return Err(Failed::OnPurpose);
                }
                Tally::open(id, 0).save(tx).await?;
                assert_eq!(read_rows(tx, 10).await?.len(), 10);
                Ok(())
            });
            let outcome = timeout(HANG, Box::pin(work)).await.expect("the transaction hangs");
            assert_eq!(outcome.is_ok(), commit, "{outcome:?}");
            let found = timeout(HANG, Box::pin(tally::Entity::find_by_id(id).one(&pool))).await;
            assert_eq!(found.expect("the connection hangs").unwrap().is_some(), commit);
            pool.close().await.unwrap();
        }
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn ignored_stream_errors_prevent_commit(db: TestDb) {
    insert_tallies(&db).await;
    for mistake in ["invalid query", "statement during stream", "open savepoint"] {
        let work = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
            Tally::open(0, 0).save(tx).await?;
            match mistake {
                "invalid query" => {
                    let query = Statement::from_string(tx.get_database_backend(), "SELECT * FROM nowhere");
                    assert!(tally::Entity::find().from_raw_sql(query).stream(tx).await?.try_next().await.is_err());
                }
                "statement during stream" => {
                    let mut rows = tally::Entity::find().stream(tx).await?;
                    rows.try_next().await?;
                    let error = tx.execute_unprepared("DELETE FROM tallies").await.unwrap_err();
                    assert!(error.to_string().contains("a stream is open"), "{error}");
                }
                _ => {
                    let _savepoint = tx.begin().await?;
                    assert!(read_rows(tx, 1).await.is_err());
                }
            }
            Ok(())
        });
        let outcome = timeout(HANG, Box::pin(work)).await.expect("the transaction hangs");
        assert!(matches!(outcome, Err(Failed::Tx(TxError::Aborted))), "{mistake}: {outcome:?}");
        assert_eq!(db.stored("tallies").await, [2_000, 0, 0, 0]);
    }
}
