// An example that adds methods to `Order` imports this file with `include!`.

use std::sync::atomic::{AtomicI64, Ordering};

use outbox_runtime::prelude::*;
use sea_orm::entity::prelude::*;

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.placed", version = 1)]
pub struct OrderPlaced {
    pub total_cents: i64,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.raised", version = 1)]
pub struct OrderRaised {
    pub by_cents: i64,
}

#[aggregate(root = Order, name = "order", events(OrderPlaced, OrderRaised))]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
#[sea_orm(table_name = "orders")]
pub struct Model {
    #[sea_orm(primary_key)]
    pub id: i64,
    pub total_cents: i64,
}

impl ActiveModelBehavior for ActiveModel {}

impl Order {
    pub fn place(total_cents: i64) -> Self {
        static NEXT_ID: AtomicI64 = AtomicI64::new(1);
        let mut order = Order::new(Model { id: NEXT_ID.fetch_add(1, Ordering::Relaxed), total_cents });
        order.emit(OrderPlaced { total_cents });
        order
    }

    pub fn raise(&mut self, by_cents: i64) {
        self.total_cents += by_cents;
        self.emit(OrderRaised { by_cents });
    }
}
