//! The new entity format, `#[aggregate]` above `#[sea_orm::model]`; a UUID key.

use outbox_runtime::{DomainEvent, aggregate};
use schemars::JsonSchema;
use sea_orm::entity::prelude::*;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.placed", version = 1)]
pub struct OrderPlaced {
    pub total_cents: i64,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.paid", version = 1)]
pub struct OrderPaid {
    pub payment: Uuid,
}

#[aggregate(root = Order, name = "order", events(OrderPlaced, OrderPaid))]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
#[sea_orm(table_name = "orders")]
pub struct Model {
    #[sea_orm(primary_key, auto_increment = false)]
    pub id: Uuid,
    pub paid: bool,
    pub total_cents: i64,
}

impl ActiveModelBehavior for ActiveModel {}

impl Order {
    pub fn place(total_cents: i64) -> Self {
        let mut order = Order::new(Model { id: Uuid::nil(), paid: false, total_cents });
        order.emit(OrderPlaced { total_cents });
        order
    }

    pub fn pay(&mut self, payment: Uuid) {
        self.paid = true;
        self.emit(OrderPaid { payment });
    }
}

/// Calls every method of the root and checks that the futures are `Send`.
pub async fn use_all(db: &DatabaseConnection, tx: &outbox_runtime::Tx) -> Result<(), sea_orm::DbErr> {
    fn spawnable<F: Future + Send>(future: F) -> F {
        future
    }
    let mut order = Order::place(4_200);
    let first = order.pending().first().map(outbox_runtime::aggregate::PendingEvent::event_id);
    assert!(first.is_some_and(|first| order.retract(first)));
    order.emit(OrderEvent::from(OrderPlaced { total_cents: 1 })).emit(OrderPaid { payment: Uuid::nil() });
    assert!(spawnable(order.clone().save(db)).await.is_ok());
    assert!(spawnable(order.delete(tx)).await.is_ok());
    assert!(spawnable(Order::load(tx, Uuid::nil())).await.is_err());
    assert!(spawnable(Order::load_one(tx, Entity::find())).await.is_ok());
    assert!(spawnable(Order::load_all(tx, Entity::find())).await.is_ok());
    assert!(spawnable(Order::load_exclusive(tx, Uuid::nil())).await.is_err());
    assert!(spawnable(Order::read(db, Uuid::nil())).await.is_err());
    assert!(spawnable(Order::read_one(tx, Entity::find())).await.is_ok());
    assert!(spawnable(Order::read_all(db, Entity::find())).await.is_ok());
    assert!(spawnable(Order::load_or_create(tx, Entity::find(), || Order::place(1))).await.is_ok());
    assert!(spawnable(Order::modify(db, Uuid::nil(), |order| order.pay(Uuid::nil()))).await.is_ok());
    assert!(spawnable(Order::history(db, Uuid::nil(), None, 10)).await.is_ok());
    if let Ok(Some(order)) = spawnable(Order::load_optional(tx, Uuid::nil())).await {
        order.discard();
    }
    Ok(())
}

/// The generated enum can be matched exhaustively.
pub fn describe(event: OrderEvent) -> String {
    match event {
        OrderEvent::OrderPlaced(placed) => format!("{} cents", placed.total_cents),
        OrderEvent::OrderPaid(paid) => format!("paid by {}", paid.payment),
    }
}
