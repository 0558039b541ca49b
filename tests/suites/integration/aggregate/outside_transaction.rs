//! An operation that would wait for the transaction that is awaiting it fails instead.

use std::time::Duration;

use outbox_runtime::{
    Consumer, Delivery, RetryPolicy, Tx,
    aggregate::{Append as _, SaveError},
    prelude::*,
    testing::loaded,
};
use sea_orm::{ConnectionTrait as _, TransactionSession as _, TransactionTrait as _};
use tokio::time::timeout;

use crate::{
    consumer::fixture::{Added, Broker, event, last_errors},
    fixtures,
    fixtures::tally::{Raised, Tally},
    support::{Failed, Kind, TestDb},
};

#[databases(sqlite, postgres, mariadb)]
async fn saving_a_locked_aggregate_on_the_pool_fails(db: TestDb) {
    fixtures::create_tables(&db).await;
    let model = Tally::open(1, 0).save(&db.conn).await.unwrap().model;
    for mistake in ["save", "delete", "save a copy", "save after append", "nested load", "nested append"] {
        let work = transact(&db.conn, TxPolicy::default(), async |tx: &Tx| -> Result<(), Failed> {
            let mut tally = loaded(Tally::new(model.clone()));
            match mistake {
                "save after append" => drop(Tally::append(tx, 1, Raised { by: 0, total: 0 }).await?),
                "save a copy" => drop(Tally::load(tx, 1).await?),
                _ => tally = Tally::load(tx, 1).await?,
            }
            tally.raise(1);
            let nested = async |inner: &Tx| -> Result<(), Failed> {
                if mistake == "nested load" {
                    return Ok(Tally::load(inner, 1).await.map(drop)?);
                }
                Ok(Tally::append(inner, 1, Raised { by: 0, total: 0 }).await.map(drop)?)
            };
            match mistake {
                "delete" => Ok(tally.delete(&db.conn).await.map(drop)?),
                "nested load" | "nested append" => Box::pin(transact(&db.conn, TxPolicy::default(), nested)).await,
                _ => Ok(tally.save(&db.conn).await.map(drop)?),
            }
        });
        // SQLite cannot begin a second transaction at all.
        if db.kind == Kind::Sqlite && mistake.starts_with("nested") {
            continue;
        }
        let error = timeout(Duration::from_secs(20), Box::pin(work)).await.expect(mistake).unwrap_err();
        assert!(error.to_string().contains("pass `tx`"), "{mistake}: {error}");
    }
    assert_eq!(db.stored("tallies").await, [1; 4]);
}

#[databases(sqlite, postgres, mariadb)]
async fn other_aggregates_and_databases_can_be_saved_outside(db: TestDb) {
    let other = TestDb::new(db.kind).await;
    fixtures::create_tables(&db).await;
    fixtures::create_tables(&other).await;
    Tally::open(1, 0).save(&db.conn).await.unwrap();
    let work = transact(&db.conn, TxPolicy::default(), async |tx: &Tx| -> Result<(), Failed> {
        drop(Tally::load(tx, 1).await?);
        Tally::open(1, 0).save(&other.conn).await?;
        if db.kind != Kind::Sqlite {
            Tally::open(2, 0).save(&db.conn).await?;
        }
        Err(Failed::OnPurpose)
    });
    assert!(matches!(Box::pin(work).await, Err(Failed::OnPurpose)));
    assert_eq!(other.rows("tallies").await, 1);
    assert_eq!(db.rows("tallies").await, if db.kind == Kind::Sqlite { 1 } else { 2 });
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn handler_that_saves_a_locked_aggregate_on_the_pool_fails(db: TestDb) {
    fixtures::create_tables(&db).await;
    Tally::open(1, 0).save(&db.conn).await.unwrap();
    let pool = db.conn.clone();
    let consumer = Consumer::builder(pool.clone(), "billing").retries(RetryPolicy::default().max_attempts(1)).on(
        async move |_: Added, _: Delivery, tx: &Tx| {
            let mut tally = Tally::load(tx, 1).await?;
            tally.raise(1);
            Ok(tally.save(&pool).await.map(drop)?)
        },
    );
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    let errors = last_errors(&db.conn, "a").await;
    assert!(errors[0].contains("pass `tx`"), "{errors:?}");
}

/// PostgreSQL holds no lock in any of these cases, so the save cannot wait.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn aggregate_that_is_not_locked_can_be_saved_outside() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    Tally::open(1, 0).save(&db.conn).await.unwrap();
    let mut refused = Vec::new();
    for case in ["savepoint", "failed statement", "not found"] {
        let work = transact(&db.conn, TxPolicy::default(), async |tx: &Tx| -> Result<(), Failed> {
            let mut tally = match case {
                "savepoint" => {
                    let savepoint = tx.begin().await?;
                    let tally = Tally::load(&savepoint, 1).await?;
                    savepoint.rollback().await?;
                    tally
                }
                "failed statement" => {
                    let tally = Tally::load(tx, 1).await?;
                    assert!(tx.execute_unprepared("SELECT 1 / 0").await.is_err());
                    tally
                }
                _ => {
                    assert!(Tally::load(tx, 2).await.is_err());
                    Tally::open(2, 0)
                }
            };
            tally.raise(1);
            tally.save(&db.conn).await?;
            Err(Failed::OnPurpose)
        });
        let result = timeout(Duration::from_secs(15), Box::pin(work)).await.expect(case);
        if !matches!(result, Err(Failed::OnPurpose)) {
            refused.push(format!("{case}: {result:?}"));
        }
    }
    assert!(refused.is_empty(), "{refused:#?}");
}

/// Uses a current-thread runtime because the subscriber is thread-local.
#[stage(extended)]
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn save_that_waits_for_an_unrecorded_lock_fails_and_stores_nothing() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let mut tally = Tally::open(1, 0);
    tally.save(&db.conn).await.unwrap();
    tally.raise(1);
    let before = db.rows("outbox_events").await;
    let work = transact(&db.conn, TxPolicy::default(), async |tx: &Tx| -> Result<_, Failed> {
        tx.execute_unprepared("SELECT FROM tallies FOR UPDATE").await?;
        Ok(tally.clone().save(&db.conn).await.map(drop))
    });
    let result = timeout(Duration::from_secs(30), Box::pin(work)).await.unwrap().unwrap();
    assert!(matches!(result, Err(SaveError::OutsideTransaction { .. })), "{result:?}");
    // This waits for the abandoned statement, and would fail if that had committed.
    tally.save(&db.conn).await.unwrap();
    assert_eq!(db.rows("outbox_events").await, before + 1);
}

#[stage(extended)]
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn nested_transaction_that_waits_for_an_unrecorded_lock_fails() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    Tally::open(1, 0).save(&db.conn).await.unwrap();
    let work = transact(&db.conn, TxPolicy::default(), async |tx: &Tx| -> Result<_, Failed> {
        tx.execute_unprepared("SELECT FROM tallies FOR UPDATE").await?;
        let nested = transact(&db.conn, TxPolicy::default().max_attempts(1), async |inner: &Tx| {
            Tally::load(inner, 1).await.map(drop).map_err(sea_orm::DbErr::from)
        });
        Ok(Box::pin(nested).await)
    });
    let error = timeout(Duration::from_secs(30), Box::pin(work)).await.unwrap().unwrap().unwrap_err();
    assert!(error.to_string().contains("lock timeout"), "{error}");
}
