//! The lines of an order, which are loaded and saved with it.

use sea_orm::entity::prelude::*;

/// The state of a line's stock, as reported by the inventory service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumIter, DeriveActiveEnum)]
#[sea_orm(rs_type = "String", db_type = "String(StringLen::None)", rename_all = "snake_case")]
pub enum Reservation {
    Requested,
    Reserved,
    Released,
}

#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
#[sea_orm(table_name = "lines")]
pub struct Model {
    #[sea_orm(primary_key, auto_increment = false)]
    pub order_id: Uuid,
    #[sea_orm(primary_key, auto_increment = false)]
    pub item: String,
    /// Keeps the lines in the order in which they were added. `save` assigns it.
    pub position: i32,
    pub pieces: i32,
    /// The price of all pieces.
    pub cents: i64,
    pub reservation: Reservation,
    #[sea_orm(belongs_to, from = "order_id", to = "id")]
    pub order: BelongsTo<super::order::Entity>,
}

impl ActiveModelBehavior for ActiveModel {}
