//! A consumer that stores a shipping notice for each parcel.

use outbox_runtime::prelude::*;
use sea_orm::{Set, entity::prelude::*};

use crate::parcel::{ParcelEvent, ParcelSent};

#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "notices")]
pub struct Model {
    #[sea_orm(primary_key)]
    pub id: i64,
    pub words: String,
}

impl ActiveModelBehavior for ActiveModel {}

pub async fn write(event: ParcelEvent, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    let ParcelEvent::ParcelSent(ParcelSent { town }) = event;
    let words = format!("parcel {} was shipped to {town}", delivery.aggregate_id());
    ActiveModel { words: Set(words), ..Default::default() }.insert(tx).await?;
    Ok(())
}
