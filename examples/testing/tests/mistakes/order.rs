//! The shop's aggregates.

use chrono::TimeDelta;
use outbox_runtime::{now, prelude::*};
use sea_orm::entity::prelude::*;

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "customer.registered", version = 1)]
pub struct Registered {}

#[aggregate(name = "customer", key = i64, events(Registered))]
pub struct Customer;

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.placed", version = 1)]
pub struct Placed {
    pub customer: i64,
    pub cents: i64,
    pub note: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.payment_due", version = 1)]
pub struct PaymentDue {}

#[aggregate(root = Order, name = "order", events(Placed, PaymentDue))]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "orders")]
pub struct Model {
    #[sea_orm(primary_key)]
    pub id: i64,
    pub cents: i64,
    pub status: String,
}

impl ActiveModelBehavior for ActiveModel {}

impl Order {
    pub fn place(customer: i64, cents: i64) -> Self {
        let mut order = Self::new(Model { id: i64::generated(), cents, status: "unpaid".into() });
        order.emit(Placed { customer, cents, note: None });
        order.schedule_timer("payment", now() + TimeDelta::minutes(15), PaymentDue {});
        order
    }

    pub fn pay(&mut self) {
        self.status = "paid".into();
        self.cancel_timer("payment");
    }
}
