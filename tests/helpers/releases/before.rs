//! The service with version 1 of its event. Started by `schema::upgrade`.
#![allow(missing_docs, reason = "test binary")]

mod service;

use outbox_runtime::{BoxError, prelude::*};
use sea_orm::entity::prelude::*;

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "parcel.taken", version = 1)]
pub struct ParcelTaken {
    pub grams: u32,
}

#[aggregate(root = Parcel, name = "parcel", events(ParcelTaken))]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "parcels")]
pub struct Model {
    #[sea_orm(primary_key, auto_increment = false)]
    pub id: i64,
}
impl ActiveModelBehavior for ActiveModel {}

fn new_parcel(id: i64) -> Parcel {
    let mut parcel = Parcel::new(Model { id });
    parcel.emit(ParcelTaken { grams: 1_500 });
    parcel.emit(ParcelTaken { grams: 2_500 });
    parcel
}

fn describe(event: ParcelEvent) -> String {
    let ParcelEvent::ParcelTaken(taken) = event;
    format!("{} g", taken.grams)
}

fn main() -> Result<(), BoxError> {
    service::run()
}
