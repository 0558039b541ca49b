//! A projection can write rows, but cannot emit events, change timers or erase aggregates.

use chrono::Utc;
use outbox_runtime::{aggregate::SaveError, prelude::*, testing::ProblemKind};
use outbox_test_support::{
    TestDb, assert_error,
    database_transport::until_read,
    fixtures::order::{self, Order, OrderPlaced, OrderRaised},
    projection::{caught_up, rebuild, start},
    test_service::{assert_problem, settle},
    wait::within,
};
use sea_orm::{TransactionSession as _, TransactionTrait as _};
use uuid::Uuid;

const PLACED: Uuid = Uuid::from_u128(1);
const DRAFT: Uuid = Uuid::from_u128(2);
const RAISED: OrderRaised = OrderRaised { by_cents: 1 };

async fn place(db: &TestDb) {
    db.create_table(order::Entity).await;
    Order::place_as(PLACED, 100).save(&db.conn).await.unwrap();
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, SaveError>) {
    let error = result.unwrap_err();
    assert_error!(error, SaveError::Refused, "in a projection", "`order`");
    assert!(error.to_string().ends_with("use a consumer"), "{error}");
}

async fn try_everything(tx: &Tx) -> Result<(), HandlerError> {
    assert_refused(Order::place(1).save(tx).await);
    assert_refused(save_all(&mut [Order::draft(DRAFT, 1), Order::place(1)], tx).await);
    let mut order = Order::draft(DRAFT, 1);
    order.schedule_timer("reminder", Utc::now(), RAISED);
    assert_refused(order.save(tx).await);
    let mut order = Order::load(tx, PLACED).await?;
    order.emit(RAISED);
    assert_refused(order.delete(tx).await);
    order.discard();
    // These fail their transaction, so each needs a savepoint.
    for operation in ["append", "schedule", "cancel", "erase"] {
        let savepoint = tx.begin().await?;
        match operation {
            "append" => assert_refused(Order::append(&savepoint, PLACED, RAISED).await),
            "schedule" => assert_refused(Order::schedule_timer_for(&savepoint, PLACED, "a", Utc::now(), RAISED).await),
            "cancel" => assert_refused(Order::cancel_timer_for(&savepoint, PLACED, "a").await),
            _ => assert_refused(Order::erase(&savepoint, PLACED).await),
        }
        savepoint.rollback().await?;
    }
    Ok(())
}

#[databases(sqlite, postgres, mariadb)]
async fn handler_and_reset_cannot_emit_schedule_or_erase(db: TestDb) {
    async fn handle(_: OrderPlaced, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
        try_everything(tx).await
    }
    place(&db).await;
    let projection = || Projection::builder(db.conn.clone(), "totals").unmanaged_tables().on(handle);
    let instance = start(&db, projection()).await;
    caught_up(&instance).await;
    until_read(&db).await;
    within(instance.stop()).await.unwrap();
    rebuild(&db, projection().reset(try_everything)).await.unwrap();
    assert_eq!(db.count("SELECT total_cents FROM orders").await, 100);
    for (table, rows) in [("outbox_consumer_processed", 1), ("orders", 1), ("outbox_events", 1), ("outbox_timers", 0)] {
        assert_eq!(db.rows(table).await, rows, "{table}");
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn ignoring_a_refused_append_does_not_commit_its_row(db: TestDb) {
    async fn handle(_: OrderPlaced, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
        Order::draft(DRAFT, 1).save(tx).await?;
        let _ = Order::append(tx, DRAFT, RAISED).await;
        Ok(())
    }
    place(&db).await;
    let projection = Projection::builder(db.conn.clone(), "totals").unmanaged_tables().on(handle);
    assert_problem(settle(&db, [projection]).await, "totals", ProblemKind::Halted, "order.placed");
    assert_eq!((db.rows("orders").await, db.rows("outbox_events").await), (1, 1));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn roots_without_events_can_be_saved_and_deleted(db: TestDb) {
    async fn handle(_: OrderPlaced, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
        Order::draft(DRAFT, 7).save(tx).await?;
        Order::load(tx, PLACED).await?.delete(tx).await?;
        Ok(())
    }
    place(&db).await;
    let projection = Projection::builder(db.conn.clone(), "totals").unmanaged_tables().on(handle);
    settle(&db, [projection]).await.unwrap();
    assert_eq!((db.rows("orders").await, db.count("SELECT total_cents FROM orders").await), (1, 7));
}
