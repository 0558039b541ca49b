//! The guide's order, under names that no other fixture uses.

use outbox_runtime::prelude::*;
use sea_orm::entity::prelude::*;

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "recipe_order.placed", version = 1)]
pub struct OrderPlaced {
    pub total_cents: i64,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "recipe_order.raised", version = 1)]
pub struct OrderRaised {
    pub by_cents: i64,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "recipe_order.snapshot", version = 1)]
pub struct OrderSnapshot {
    pub total_cents: i64,
}

#[aggregate(root = Order, name = "recipe_order", events(OrderPlaced, OrderRaised, OrderSnapshot))]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "recipe_orders")]
pub struct Model {
    #[sea_orm(primary_key, auto_increment = false)]
    pub id: i64,
    pub total_cents: i64,
}

impl ActiveModelBehavior for ActiveModel {}

impl Order {
    pub fn place(id: i64, total_cents: i64) -> Self {
        let mut order = Self::new(Model { id, total_cents });
        order.emit(OrderPlaced { total_cents });
        order
    }

    pub fn raise(&mut self, by_cents: i64) {
        self.total_cents += by_cents;
        self.emit(OrderRaised { by_cents });
    }

    pub fn emit_snapshot(&mut self) {
        self.emit(OrderSnapshot { total_cents: self.total_cents });
    }
}
