use outbox_runtime::prelude::*;
use sea_orm::{ActiveModelBehavior, Set};

pub use super::_entities::orders::{ActiveModel, Entity, Model};

impl ActiveModelBehavior for ActiveModel {}

// ANCHOR: aggregate
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.placed", version = 1)]
pub struct OrderPlaced {
    pub dish: String,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.changed", version = 1)]
pub struct OrderChanged {
    pub dish: String,
}

#[aggregate(entity = super::_entities::orders, events(OrderPlaced, OrderChanged), version = revision)]
pub struct Order;
// ANCHOR_END: aggregate

impl Order {
    pub fn place(dish: String) -> Self {
        let mut order = Self::new(ActiveModel { dish: Set(dish.clone()), revision: Set(1), ..Default::default() });
        order.emit(OrderPlaced { dish });
        order
    }

    pub fn change(&mut self, dish: String) {
        self.dish = Set(dish.clone());
        self.emit(OrderChanged { dish });
    }
}
