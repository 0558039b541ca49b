//! Customers and their documents.

use anyhow::Result;
use outbox_runtime::{
    consumer::{ExternalIndex, IndexWrite},
    prelude::*,
};
use sea_orm::{QueryOrder as _, QuerySelect as _, QueryTrait as _, entity::prelude::*};
use serde_json::json;

use super::client::Meilisearch;

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "recipe_customer.changed", version = 1)]
pub struct CustomerChanged {}

#[aggregate(root = Customer, name = "recipe_customer", events(CustomerChanged))]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "recipe_customers")]
pub struct Model {
    #[sea_orm(primary_key, auto_increment = false)]
    pub id: i64,
    pub name: String,
    /// Unchecked input. Meilisearch rejects the document unless this is a number.
    pub latitude: String,
}

impl ActiveModelBehavior for ActiveModel {}

impl Customer {
    pub fn register(row: Model) -> Self {
        let mut customer = Self::new(row);
        customer.emit(CustomerChanged {});
        customer
    }

    pub fn change(&mut self, name: &str, latitude: &str) {
        self.name = name.into();
        self.latitude = latitude.into();
        self.emit(CustomerChanged {});
    }
}

pub struct CustomerSearch {
    pub meilisearch: Meilisearch,
}

impl ExternalIndex for CustomerSearch {
    type Event = CustomerEvent;
    type Id = i64;
    type Document = Json;

    async fn affected(&self, _: CustomerEvent, delivery: &Delivery, _: &Tx) -> Result<Vec<i64>> {
        Ok(vec![delivery.aggregate_key()?])
    }

    async fn erased(&self, delivery: &Delivery, _: &Tx) -> Result<Vec<i64>> {
        Ok(if delivery.aggregate_type() == Customer::NAME { vec![delivery.aggregate_key()?] } else { vec![] })
    }

    async fn ids(&self, after: Option<i64>, limit: u64, db: &DatabaseConnection) -> Result<Vec<i64>> {
        let query = Entity::find().apply_if(after, |query, after| query.filter(Column::Id.gt(after)));
        Ok(query.select_only().column(Column::Id).order_by_asc(Column::Id).limit(limit).into_tuple().all(db).await?)
    }

    async fn load(&self, ids: &[i64], db: &DatabaseConnection) -> Result<Vec<(i64, Json)>> {
        let rows = Entity::find().filter(Column::Id.is_in(ids.to_vec())).all(db).await?;
        Ok(rows.iter().map(|row| (row.id, document(row))).collect())
    }

    // ANCHOR: send
    async fn send(&self, writes: Vec<IndexWrite<Self::Id, Self::Document>>) -> Result<()> {
        self.meilisearch.write(writes).await
    }
    // ANCHOR_END: send
}

pub fn document(row: &Model) -> Json {
    json!({ "id": row.id, "name": row.name, "_geo": { "lat": row.latitude, "lng": "13.4" } })
}
