//! The `Customer` aggregate. Its tables predate the outbox, and need no new column.

use outbox_runtime::prelude::*;
use sea_orm::entity::prelude::*;

use crate::purchase;

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "customer.purchased", version = 1, redact(description))]
pub struct Purchased {
    pub description: String,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "customer.deleted", version = 1)]
pub struct Deleted {}

#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
#[sea_orm(table_name = "customers")]
pub struct Model {
    #[sea_orm(primary_key, auto_increment = false)]
    pub id: i32,
    pub spent_cents: i64,
}

impl ActiveModelBehavior for ActiveModel {}

#[aggregate(name = "customer", events(Purchased, Deleted))]
#[derive(Debug)]
pub struct Customer {
    row: Model,
    #[children]
    purchases: Vec<purchase::Model>,
}

impl Customer {
    pub fn buy(&mut self, purchase: purchase::Model) {
        self.spent_cents += purchase.cents;
        self.emit(Purchased { description: purchase.describe() });
        self.purchases.push(purchase);
    }

    /// Returns the text to index, with one line per purchase.
    pub fn search_text(&self) -> String {
        self.purchases.iter().map(purchase::Model::describe).collect()
    }
}

/// Deletes a customer's rows, and clears the personal data in its events.
pub async fn forget(db: &DatabaseConnection, id: i32) -> anyhow::Result<()> {
    transact(db, async |tx| {
        let mut customer = Customer::load(tx, id).await?;
        customer.emit(Deleted {});
        customer.delete(tx).await?;
        Customer::erase(tx, id).await?;
        anyhow::Ok(())
    })
    .await
}
