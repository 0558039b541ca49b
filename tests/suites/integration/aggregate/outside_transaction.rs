//! A write on the pool fails inside a transaction, and requires `outside_transaction` inside an effects closure.

use outbox_runtime::{
    Consumer, Delivery, RetryPolicy, Tx, TxError, admin,
    aggregate::{IdempotencyKey, find_cause},
    prelude::*,
    transact_once,
};
use outbox_test_support::{
    Failed, RETRY, TestDb,
    consumer::{Added, Broker, event, fast_retries, last_errors},
    fixtures::{self, order::Order, tally::Tally},
};
use sea_orm::ConnectionTrait as _;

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
        let error = in_tx(&db, async |_: &Tx| write_on_pool(&db, write).await).await.unwrap_err();
        assert!(matches!(find_cause::<TxError>(&*error), Some(TxError::Nested)), "{write}: {error:?}");
        assert!(format!("{error:#}").contains("pass `tx`"), "{write}: {error:#}");
    }
    let error = in_tx(&db, async |_: &Tx| Ok(admin::unstable::reset_owner(&db.conn, RETRY).await?)).await.unwrap_err();
    assert!(format!("{error:#}").contains("pass `tx`"), "{error:#}");
    assert_eq!(db.stored("tallies").await, [1; 4]);
}

#[databases(sqlite, postgres, mariadb)]
async fn outside_transaction_is_refused_inside_a_transaction(db: TestDb) {
    fixtures::create_tables(&db).await;
    // Without an enclosing transaction, the wrapper has no effect.
    outside_transaction(Tally::open(1, 0).save(&db.conn)).await.unwrap();
    for write in WRITES {
        let work = async |_: &Tx| -> anyhow::Result<()> {
            outside_transaction(write_on_pool(&db, write)).await?;
            Err(Failed::OnPurpose.into())
        };
        let error = in_tx(&db, work).await.unwrap_err();
        assert!(matches!(find_cause::<TxError>(&*error), Some(TxError::OutsideTransaction)), "{write}: {error:?}");
    }
    // A plain SeaORM write would commit again with each retry of the transaction.
    let delete = async |_: &Tx| outside_transaction(db.conn.execute_unprepared("DELETE FROM tallies")).await.map(drop);
    let error = in_tx(&db, delete).await.unwrap_err();
    assert!(matches!(find_cause::<TxError>(&*error), Some(TxError::OutsideTransaction)), "{error:?}");
    assert_eq!(db.stored("tallies").await, [1; 4]);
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

#[databases(sqlite, postgres, mariadb)]
async fn another_database_can_be_written_inside_a_transaction(db: TestDb) {
    let other = TestDb::new(db.kind).await;
    fixtures::create_tables(&db).await;
    fixtures::create_tables(&other).await;
    Tally::open(1, 0).save(&db.conn).await.unwrap();
    let work = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        drop(Tally::load(tx, 1).await?);
        Tally::open(1, 0).save(&other.conn).await?;
        Err(Failed::OnPurpose)
    });
    assert!(matches!(work.await, Err(Failed::OnPurpose)));
    assert_eq!(other.rows("tallies").await, 1);
    assert_eq!(db.rows("tallies").await, 1);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn handler_that_wraps_plain_seaorm_calls_is_told_to_use_an_effect(db: TestDb) {
    let pool = db.conn.clone();
    let consumer = Consumer::builder(pool.clone(), "billing").retries(fast_retries().max_attempts(2)).on(
        async move |_: Added, _: Delivery, _: &Tx| {
            outside_transaction(pool.execute_unprepared("SELECT 1")).await?;
            Ok(())
        },
    );
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    // A retry runs in a savepoint, after whose rollback the failure must still commit.
    db.until("SELECT count(*) FROM outbox_consumer_parked WHERE attempt_count = 2", 1).await;
    let errors = last_errors(&db.conn, "a").await;
    assert!(errors[0].contains("`at_least_once`"), "{errors:?}");
}

#[databases(sqlite, postgres, mariadb)]
async fn effect_calls_a_function_that_saves_on_a_pool_of_one(db: TestDb) {
    fixtures::create_tables(&db).await;
    Tally::open(1, 0).save(&db.conn).await.unwrap();
    let pool = db.connect_with(1).await;
    let consumer = Consumer::builder(pool.clone(), "billing");
    let closure = move |_: Added, _: Delivery, effects: Effects| async move {
        let pay = outside_transaction(Tally::modify(&pool, 1, Tally::pay));
        effects.at_least_once("pay", async || Ok(pay.await?.paid)).await?;
        Ok(())
    };
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.effects(closure).run(source));
    broker.settle(&event("a", 1)).await;
    assert_eq!((db.rows("outbox_consumer_processed").await, db.rows("outbox_events").await), (1, 2));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn enclosing_transaction_cannot_be_used_outside(db: TestDb) {
    fixtures::create_tables(&db).await;
    Tally::open(1, 0).save(&db.conn).await.unwrap();
    let work = async |tx: &Tx| outside_transaction(Tally::modify(tx, 1, Tally::pay)).await;
    let error = in_tx(&db, work).await.unwrap_err();
    assert!(matches!(find_cause(&*error), Some(TxError::OutsideTransaction)), "{error:?}");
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
