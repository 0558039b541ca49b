//! A failed save can be retried, and a retry never stores an event twice.

use outbox_runtime::{
    TxError,
    aggregate::{NotCancelSafe, SaveError},
    prelude::*,
    testing::loaded,
};
use outbox_test_support::{
    Failed, TestDb, drop_after,
    fixtures::{
        self,
        customer::Customer,
        order::{self, Order, OrderRaised},
        tally::Tally,
    },
};
use sea_orm::{ConnectionTrait as _, EntityTrait as _, Set, TransactionTrait as _};
use uuid::Uuid;

fn pending_ids<A: outbox_runtime::aggregate::Aggregate>(root: &A) -> Vec<Uuid> {
    root.__parts().1.pending().iter().map(outbox_runtime::aggregate::PendingEvent::event_id).collect()
}

#[databases(sqlite, postgres, mariadb)]
async fn failed_save_can_be_retried_with_same_event_ids(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut order = Order::place(5);
    order.raise(1);
    let before = (pending_ids(&order), order.pending()[0].occurred_at());
    db.run("ALTER TABLE outbox_pending RENAME TO hidden").await;
    let failed = order.save(&db.conn).await;
    assert!(matches!(failed, Err(SaveError::Db { aggregate: "order", .. })), "{failed:?}");
    db.run("ALTER TABLE hidden RENAME TO outbox_pending").await;
    assert_eq!((pending_ids(&order), order.pending()[0].occurred_at()), before);
    assert_eq!(db.stored("orders").await, [0; 4]);
    let saved = order.save(&db.conn).await.unwrap();
    assert_eq!(saved.events.iter().map(|event| event.event_id).collect::<Vec<_>>(), before.0);
    assert_eq!(saved.total_cents, 6);
    assert!(order.pending().is_empty());
}

#[databases(sqlite, postgres, mariadb)]
async fn saving_clone_returns_already_committed(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut order = Order::place(5);
    let mut clone = order.clone();
    order.save(&db.conn).await.unwrap();
    assert!(matches!(
        clone.save(&db.conn).await,
        Err(SaveError::AlreadyCommitted { event_id, .. }) if event_id == pending_ids(&clone)[0]
    ));
    // With an auto-increment key the row insert succeeds, so only the event ID reveals the duplicate.
    let mut customer = Customer::register("Ana");
    let mut duplicate = customer.clone();
    customer.save(&db.conn).await.unwrap();
    assert!(matches!(duplicate.save(&db.conn).await, Err(SaveError::AlreadyCommitted { aggregate: "customer", .. })));
    assert_eq!((db.rows("orders").await, db.rows("customers").await, db.rows("outbox_events").await), (1, 1, 2));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn partly_stored_events_are_not_reported_as_committed(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut order = Order::place(5);
    let mut clone = order.clone();
    order.save(&db.conn).await.unwrap();
    // A caller that treats `AlreadyCommitted` as success would lose the second event.
    clone.raise(7);
    let result = clone.save(&db.conn).await;
    assert!(matches!(result, Err(SaveError::Db { .. })), "{result:?}");
    let mut roots = [Order::place(1), order.clone()];
    roots[1] = clone.clone();
    assert!(matches!(save_all(&mut roots, &db.conn).await, Err(SaveError::Db { .. })));
    assert_eq!(db.stored("orders").await, [1, 1, 1, 1]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn sequence_collision_is_not_reported_as_committed(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut order = Order::place(5);
    order.save(&db.conn).await.unwrap();
    // Simulate a restored or corrupted sequence table.
    db.run("DELETE FROM outbox_sequences").await;
    order.raise(1);
    let result = order.save(&db.conn).await;
    assert!(matches!(result, Err(SaveError::Db { .. })), "{result:?}");
    let result = transact(&db.conn, async |tx| -> Result<(), Failed> {
        let mut retry = order.clone();
        retry.save(tx).await?;
        Ok(())
    })
    .await;
    assert!(matches!(result, Err(Failed::Save(SaveError::Db { .. }))), "{result:?}");
    order.discard();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn retry_after_lost_commit_response_returns_already_committed(db: TestDb) {
    fixtures::create_tables(&db).await;
    // A clone taken before the save has the state of a root whose COMMIT response was lost.
    let mut insert = Tally::open(1, 0);
    let mut retry = insert.clone();
    insert.save(&db.conn).await.unwrap();
    assert!(matches!(retry.save(&db.conn).await, Err(SaveError::AlreadyCommitted { .. })));

    let mut update = insert;
    update.raise(5);
    let mut retry = update.clone();
    update.save(&db.conn).await.unwrap();
    assert!(matches!(retry.save(&db.conn).await, Err(SaveError::AlreadyCommitted { .. })));

    let mut delete = update;
    delete.close();
    let mut retry = delete.clone();
    delete.delete(&db.conn).await.unwrap();
    assert!(matches!(retry.delete(&db.conn).await, Err(SaveError::AlreadyCommitted { .. })));
    assert_eq!(db.stored("tallies").await, [0, 3, 3, 1]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn cancelled_save_can_be_retried(db: TestDb) {
    fixtures::create_tables(&db).await;
    for polls in 1..40 {
        let mut tally = Tally::open(polls, 0);
        let completed = drop_after(usize::try_from(polls).unwrap(), polls % 2 == 0, tally.save(&db.conn)).await;
        match completed {
            Some(saved) => drop(saved.unwrap()),
            None => match tally.save(&db.conn).await {
                Ok(_) | Err(SaveError::AlreadyCommitted { .. }) => {}
                Err(error) => panic!("{error:?}"),
            },
        }
    }
    assert_eq!(db.stored("tallies").await, [39; 4]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn missing_row_returns_not_found_and_writes_nothing(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut missing = loaded(Order::place(1)).unwrap();
    missing.raise(5);
    assert!(matches!(missing.save(&db.conn).await, Err(SaveError::NotFound { aggregate: "order", .. })));
    assert!(matches!(missing.delete(&db.conn).await, Err(SaveError::NotFound { aggregate: "order", .. })));
    let tx = db.begin().await;
    assert!(matches!(missing.save(&NotCancelSafe(&tx)).await, Err(SaveError::NotFound { .. })));
    assert!(matches!(missing.delete(&NotCancelSafe(&tx)).await, Err(SaveError::NotFound { .. })));
    // Nothing was written, so the transaction is still usable.
    Order::place(1).save(&NotCancelSafe(&tx)).await.unwrap();
    tx.commit().await.unwrap();
    transact(&db.conn, async |tx| -> Result<(), Failed> {
        let mut missing = missing.clone();
        assert!(matches!(missing.save(tx).await, Err(SaveError::NotFound { .. })));
        missing.discard();
        Order::place(2).save(tx).await?;
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(db.stored("orders").await, [2; 4]);
    // The missing row is also detected when no column changed.
    missing.retract(pending_ids(&missing)[0]);
    let mut unchanged = loaded(Order::place(1)).unwrap();
    unchanged.emit(OrderRaised { by_cents: 0 });
    let outcome = unchanged.save(&db.conn).await;
    assert!(matches!(outcome, Err(SaveError::NotFound { .. })), "{outcome:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn exhausted_pool_error_suggests_passing_transaction(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut options = sea_orm::ConnectOptions::new(db.url.clone());
    options.max_connections(1).acquire_timeout(std::time::Duration::from_secs(2)).connect_lazy(true);
    let pool = sea_orm::Database::connect(options).await.unwrap();
    // The short timeout is meant for the save below. Retry if connecting exceeds it on a slow machine.
    let tx = loop {
        if let Ok(tx) = pool.begin().await {
            break tx;
        }
    };
    let error = Order::place(1).save(&pool).await.unwrap_err();
    assert!(matches!(error, SaveError::Tx(TxError::Begin(_))), "{error:?}");
    assert!(error.to_string().contains("pass the transaction"), "{error}");
    tx.rollback().await.unwrap();
    let mut order = Order::place(1);
    while let Err(SaveError::Tx(TxError::Begin(_))) = order.save(&pool).await {}
    assert!(order.pending().is_empty());
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn load_sees_external_update(db: TestDb) {
    fixtures::create_tables(&db).await;
    let id = Order::place(1).save(&db.conn).await.unwrap().id;
    let row = order::ActiveModel { id: Set(id), total_cents: Set(50), ..Default::default() };
    order::Entity::update(row).exec(&db.conn).await.unwrap();
    transact(&db.conn, async move |tx| -> Result<(), Failed> {
        let mut order = Order::load(tx, id).await?;
        order.raise(1);
        order.save(tx).await?;
        tx.execute_unprepared("SELECT 1").await?;
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(db.count("SELECT total_cents FROM orders").await, 51);
}
