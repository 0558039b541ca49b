//! The `Customer` aggregate, which emits an event for each purchase.

use chrono::NaiveDate;
use outbox_runtime::prelude::*;
use sea_orm::entity::prelude::*;

use crate::input::Purchase;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "purchase.made", version = 1)]
pub struct PurchaseMade {
    pub number: i32,
    pub customer: i32,
    pub date: NaiveDate,
    pub discs: i32,
    pub cents: i64,
}

#[aggregate(root = Customer, name = "customer", events(PurchaseMade))]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "customers")]
pub struct Model {
    #[sea_orm(primary_key, auto_increment = false)]
    pub id: i32,
    pub purchases: i32,
    pub spent_cents: i64,
    /// The number of the latest purchase. Makes `buy` idempotent and lets a run resume after a crash.
    pub last_purchase: i32,
}

impl ActiveModelBehavior for ActiveModel {}

impl Customer {
    pub fn register(id: i32) -> Self {
        Self::new(Model { id, purchases: 0, spent_cents: 0, last_purchase: 0 })
    }

    /// Updates the totals and emits [`PurchaseMade`]. Ignores purchases that were already recorded.
    pub fn buy(&mut self, purchase: &Purchase) {
        let &Purchase { number, customer, date, discs, cents } = purchase;
        if number <= self.last_purchase {
            return;
        }
        self.purchases += 1;
        self.spent_cents += cents;
        self.last_purchase = number;
        self.emit(PurchaseMade { number, customer, date, discs, cents });
    }
}
