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
    pub fn place(dish: String) -> Draft<Self> {
        let mut order = Self::new_draft(ActiveModel { dish: Set(dish.clone()), ..Default::default() });
        order.emit(OrderPlaced { dish });
        order
    }

    pub fn change(&mut self, dish: String) {
        self.dish.clone_from(&dish);
        self.emit(OrderChanged { dish });
    }
}
