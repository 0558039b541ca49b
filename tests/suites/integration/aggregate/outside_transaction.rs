//! A write on the pool inside a transaction requires `outside_transaction`, and fails if it would wait for that
//! transaction.

use std::time::Duration;

use outbox_runtime::{
    Consumer, Delivery, RetryPolicy, Tx, TxError, admin,
    aggregate::{Append as _, IdempotencyKey, LoadError, SaveError, find_cause},
    outside_transaction,
    prelude::*,
    testing::loaded,
    transact_once,
};
use outbox_test_support::{
    Failed, Kind, RETRY, TestDb,
    consumer::{Added, Broker, event, last_errors},
    fixtures::{
        self,
        order::Order,
        tally::{Raised, Tally},
    },
};
use sea_orm::{ConnectionTrait as _, TransactionSession as _, TransactionTrait as _};
use tokio::time::timeout;

use super::in_tx;

const WRITES: [&str; 6] = ["save", "save_all", "modify", "delete", "transact", "transact_once"];

/// Runs one of [`WRITES`] on the pool. `modify` and `delete` need tally 1.
async fn write_on_pool(db: &TestDb, write: &str) -> anyhow::Result<()> {
    let pool = &db.conn;
    let open = async |tx: &Tx| anyhow::Ok(Order::place(1).save(tx).await.map(drop)?);
    match write {
        "save" => drop(Tally::open(2, 0).save(pool).await?),
        "save_all" => drop(save_all(&mut [Tally::open(3, 0)], pool).await?),
        "modify" => drop(Tally::modify(pool, 1, Tally::pay).await?),
        "delete" => drop(Tally::read(pool, 1).await?.delete(pool).await?),
        "transact" => transact(pool, open).await?,
        _ => transact_once(pool, IdempotencyKey::new("key", ""), open).await?,
    }
    Ok(())
}

#[databases(sqlite, postgres, mariadb)]
async fn writes_on_the_pool_are_refused_inside_a_transaction(db: TestDb) {
    fixtures::create_tables(&db).await;
    Tally::open(1, 0).save(&db.conn).await.unwrap();
    for write in WRITES {
        let error = in_tx(&db, async |_: &Tx| Box::pin(write_on_pool(&db, write)).await).await.unwrap_err();
        assert!(matches!(find_cause::<TxError>(&*error), Some(TxError::Nested)), "{write}: {error:?}");
        assert!(format!("{error:#}").contains("pass `tx`"), "{write}: {error:#}");
    }
    let error = in_tx(&db, async |_: &Tx| Ok(admin::reset_owner(&db.conn, RETRY).await?)).await.unwrap_err();
    assert!(format!("{error:#}").contains("pass `tx`"), "{error:#}");
    assert_eq!(db.stored("tallies").await, [1; 4]);
}

#[databases(sqlite, postgres, mariadb)]
async fn explicit_writes_survive_the_rollback_except_on_sqlite(db: TestDb) {
    fixtures::create_tables(&db).await;
    // Without an enclosing transaction, the wrapper has no effect.
    outside_transaction(Tally::open(1, 0).save(&db.conn)).await.unwrap();
    for write in WRITES {
        let work = async |_: &Tx| -> anyhow::Result<()> {
            outside_transaction(Box::pin(write_on_pool(&db, write))).await?;
            Err(Failed::OnPurpose.into())
        };
        let error = in_tx(&db, work).await.unwrap_err();
        if db.kind == Kind::Sqlite {
            assert!(matches!(find_cause::<TxError>(&*error), Some(TxError::SingleWriter)), "{write}: {error:?}");
        } else {
            assert!(error.is::<Failed>(), "{write}: {error:?}");
        }
    }
    assert_eq!(db.stored("tallies").await, if db.kind == Kind::Sqlite { [1; 4] } else { [2, 6, 6, 5] });
}

#[databases(postgres, extended(mariadb))]
async fn permission_covers_neither_an_inner_transaction_nor_later_writes(db: TestDb) {
    fixtures::create_tables(&db).await;
    let save = async |_: &Tx| anyhow::Ok(Tally::open(1, 0).save(&db.conn).await);
    let work = in_tx(&db, async |tx: &Tx| Ok([outside_transaction(in_tx(&db, save)).await?, save(tx).await?]));
    for result in work.await.unwrap() {
        assert!(matches!(result, Err(SaveError::Tx(TxError::Nested))), "{result:?}");
    }
}

#[databases(postgres, extended(mariadb))]
async fn plain_transactions_other_pools_and_spawned_tasks_are_not_detected(db: TestDb) {
    fixtures::create_tables(&db).await;
    let other = db.connect().await;
    let work = in_tx(&db, async |_: &Tx| {
        let plain = db.begin().await;
        plain.execute_unprepared("INSERT INTO tallies VALUES (1, 0, false)").await?;
        plain.commit().await?;
        Tally::open(2, 0).save(&other).await?;
        let pool = db.conn.clone();
        tokio::spawn(async move { Tally::open(3, 0).save(&pool).await }).await??;
        Ok(db.rows("tallies").await)
    });
    assert_eq!(work.await.unwrap(), 3);
}

#[databases(postgres, mariadb)]
async fn saving_a_locked_aggregate_on_the_pool_fails(db: TestDb) {
    fixtures::create_tables(&db).await;
    let model = Tally::open(1, 0).save(&db.conn).await.unwrap().model;
    for mistake in ["save", "delete", "save a copy", "save after append", "nested load", "nested append"] {
        let work = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
            let mut tally = loaded(Tally::new(model.clone())).unwrap();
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
                "delete" => Ok(outside_transaction(tally.delete(&db.conn)).await.map(drop)?),
                "nested load" | "nested append" => outside_transaction(Box::pin(transact(&db.conn, nested))).await,
                _ => Ok(outside_transaction(tally.save(&db.conn)).await.map(drop)?),
            }
        });
        let error = timeout(Duration::from_secs(20), Box::pin(work)).await.expect(mistake).unwrap_err();
        assert!(error.to_string().contains("write after that transaction"), "{mistake}: {error}");
        let is_refused = matches!(
            error,
            Failed::Save(SaveError::OutsideTransaction { .. }) | Failed::Load(LoadError::OutsideTransaction { .. })
        );
        assert!(is_refused, "{mistake}: {error:?}");
    }
    assert_eq!(db.stored("tallies").await, [1; 4]);
}

#[databases(sqlite, postgres, mariadb)]
async fn other_aggregates_and_databases_can_be_saved_outside(db: TestDb) {
    let other = TestDb::new(db.kind).await;
    fixtures::create_tables(&db).await;
    fixtures::create_tables(&other).await;
    Tally::open(1, 0).save(&db.conn).await.unwrap();
    let work = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        drop(Tally::load(tx, 1).await?);
        Tally::open(1, 0).save(&other.conn).await?;
        if db.kind != Kind::Sqlite {
            outside_transaction(Tally::open(2, 0).save(&db.conn)).await?;
        }
        Err(Failed::OnPurpose)
    });
    assert!(matches!(Box::pin(work).await, Err(Failed::OnPurpose)));
    assert_eq!(other.rows("tallies").await, 1);
    assert_eq!(db.rows("tallies").await, if db.kind == Kind::Sqlite { 1 } else { 2 });
}

#[databases(postgres, extended(mariadb))]
async fn handler_that_saves_a_locked_aggregate_on_the_pool_fails(db: TestDb) {
    fixtures::create_tables(&db).await;
    Tally::open(1, 0).save(&db.conn).await.unwrap();
    let pool = db.conn.clone();
    let consumer = Consumer::builder(pool.clone(), "billing").retries(RetryPolicy::default().max_attempts(1)).on(
        async move |_: Added, _: Delivery, tx: &Tx| {
            let mut tally = Tally::load(tx, 1).await?;
            tally.raise(1);
            Ok(outside_transaction(tally.save(&pool)).await.map(drop)?)
        },
    );
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    let errors = last_errors(&db.conn, "a").await;
    assert!(errors[0].contains("write after that transaction"), "{errors:?}");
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
        let work = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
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
            outside_transaction(tally.save(&db.conn)).await?;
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
    let work = transact(&db.conn, async |tx: &Tx| -> Result<_, Failed> {
        tx.execute_unprepared("SELECT FROM tallies FOR UPDATE").await?;
        Ok(outside_transaction(tally.clone().save(&db.conn)).await.map(drop))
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
    let work = transact(&db.conn, async |tx: &Tx| -> Result<_, Failed> {
        tx.execute_unprepared("SELECT FROM tallies FOR UPDATE").await?;
        let nested = transact_with(&db.conn, TxPolicy::default().max_attempts(1), async |inner: &Tx| {
            Tally::load(inner, 1).await.map(drop).map_err(sea_orm::DbErr::from)
        });
        Ok(outside_transaction(Box::pin(nested)).await)
    });
    let error = timeout(Duration::from_secs(30), Box::pin(work)).await.unwrap().unwrap().unwrap_err();
    assert!(error.to_string().contains("lock timeout"), "{error}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn enclosing_transaction_cannot_be_used_outside(db: TestDb) {
    fixtures::create_tables(&db).await;
    Tally::open(1, 0).save(&db.conn).await.unwrap();
    let work = async |tx: &Tx| Ok(outside_transaction(Tally::modify(tx, 1, Tally::pay)).await?);
    let error = in_tx(&db, work).await.unwrap_err();
    assert!(matches!(find_cause(&*error), Some(SaveError::EnclosingTransaction { .. })), "{error:?}");
    assert_eq!(db.stored("tallies").await, [1; 4]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn effects_closure_writes_on_the_pool_only_explicitly(db: TestDb) {
    fixtures::create_tables(&db).await;
    let pool = db.conn.clone();
    let closure = move |_: Added, _: Delivery, _: Effects| async move {
        outside_transaction(Tally::open(1, 0).save(&pool)).await?;
        Tally::modify(&pool, 1, Tally::pay).await?;
        Ok(())
    };
    let retries = RetryPolicy::default().max_attempts(1);
    let (mut broker, source) = Broker::new();
    tokio::spawn(Consumer::builder(db.conn.clone(), "billing").retries(retries).effects(closure).run(source));
    broker.settle(&event("a", 1)).await;
    let errors = last_errors(&db.conn, "a").await;
    assert!(errors[0].contains("write in the handler"), "{errors:?}");
    assert_eq!(db.stored("tallies").await, [1; 4]);
}
