use outbox_runtime::prelude::*;
use sea_orm::ActiveModelBehavior;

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

#[aggregate(name = "orders", events(OrderPlaced, OrderChanged), version = revision)]
#[derive(Debug, Serialize)]
pub struct Order {
    #[serde(flatten)]
    row: Model,
}
// ANCHOR_END: aggregate

impl Order {
    pub fn place(dish: String) -> Self {
        let mut order = Self::new(Model { id: i64::generated(), dish: dish.clone(), revision: 1 });
        order.emit(OrderPlaced { dish });
        order
    }

    pub fn change(&mut self, dish: String) {
        self.dish.clone_from(&dish);
        self.emit(OrderChanged { dish });
    }
}
