//! The `Buyer` aggregate, which is registered with its first order.

use outbox_runtime::{aggregate::SaveError, prelude::*};
use sea_orm::entity::prelude::*;

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "buyer.registered", version = 1)]
pub struct BuyerRegistered {
    pub buyer: i64,
}

#[aggregate(root = Buyer, name = "buyer", events(BuyerRegistered))]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
#[sea_orm(table_name = "buyers")]
pub struct Model {
    #[sea_orm(primary_key)]
    pub id: i64,
    #[sea_orm(unique)]
    pub username: String,
}

impl ActiveModelBehavior for ActiveModel {}

impl Buyer {
    fn register(username: String) -> Self {
        let mut buyer = Self::new(Model { id: i64::generated(), username });
        // The database generates the ID, so build the event after the insert.
        buyer.emit_with(|stored| BuyerRegistered { buyer: stored.id });
        buyer
    }

    /// Returns the buyer with this name. The unique index ensures that concurrent first orders register one buyer.
    pub async fn find_or_register(tx: &Tx, username: String) -> Result<Self, SaveError> {
        let query = Entity::find().filter(Column::Username.eq(username.as_str()));
        Self::load_or_create(tx, query, || Self::register(username)).await
    }
}
