//! Updating a second table in the transaction of a save.

// ANCHOR: imports
use outbox_runtime::prelude::*;
use sea_orm::{Set, entity::prelude::*};

// ANCHOR_END: imports
use outbox_test_support::TestDb;

use super::order::{self, Order};

mod fee {
    use sea_orm::entity::prelude::*;

    #[sea_orm::model]
    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "fees")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub id: i64,
        pub order_id: i64,
        pub cents: i64,
    }

    impl ActiveModelBehavior for ActiveModel {}
}

// ANCHOR: add_fee
async fn add_fee(db: &DatabaseConnection, order_id: i64, fee_id: i64, cents: i64) -> anyhow::Result<()> {
    transact(db, async move |tx| {
        Order::modify(tx, order_id, |order| order.raise(cents)).await?;
        fee::ActiveModel { id: Set(fee_id), order_id: Set(order_id), cents: Set(cents) }.insert(tx).await?;
        Ok(())
    })
    .await
}
// ANCHOR_END: add_fee

#[databases(sqlite, postgres, mariadb)]
async fn both_tables_and_the_event_commit_or_roll_back_together(db: TestDb) {
    db.create_table(order::Entity).await;
    db.create_table(fee::Entity).await;
    Order::place(7, 100).save(&db.conn).await.unwrap();

    add_fee(&db.conn, 7, 1, 20).await.unwrap();
    let error = add_fee(&db.conn, 7, 1, 3).await.unwrap_err();

    let cause = error.downcast_ref::<DbErr>().and_then(DbErr::sql_err);
    assert!(matches!(cause, Some(sea_orm::SqlErr::UniqueConstraintViolation(_))), "{error:?}");
    assert_eq!(Order::read(&db.conn, 7).await.unwrap().total_cents, 120);
    assert_eq!(fee::Entity::find().all(&db.conn).await.unwrap(), [fee::Model { id: 1, order_id: 7, cents: 20 }]);
    assert_eq!(db.rows("outbox_events").await, 2);
}
