//! The service with version 2 of its event. Started by `schema::upgrade`.
#![allow(missing_docs, reason = "test binary")]

mod service;

use outbox_runtime::{BoxError, prelude::*};
use sea_orm::entity::prelude::*;

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "parcel.taken", version = 2)]
#[changed(in = 2, renamed(grams => weight), added(express = false))]
pub struct ParcelTaken {
    pub weight: u32,
    pub express: bool,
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
    parcel.emit(ParcelTaken { weight: 1_500, express: true });
    parcel.emit(ParcelTaken { weight: 2_500, express: false });
    parcel
}

fn describe(event: ParcelEvent) -> String {
    let ParcelEvent::ParcelTaken(taken) = event;
    format!("{} g{}", taken.weight, if taken.express { ", express" } else { "" })
}

fn main() -> Result<(), BoxError> {
    service::run()
}
