//! The purchases of a customer, which are loaded, saved and deleted with it.

use sea_orm::entity::prelude::*;

#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
#[sea_orm(table_name = "purchases")]
pub struct Model {
    #[sea_orm(primary_key, auto_increment = false)]
    pub customer_id: i32,
    #[sea_orm(primary_key, auto_increment = false)]
    pub number: i32,
    pub date: Date,
    pub discs: i32,
    pub cents: i64,
    #[sea_orm(belongs_to, from = "customer_id", to = "id")]
    pub customer: BelongsTo<super::customer::Entity>,
}

impl ActiveModelBehavior for ActiveModel {}

impl Model {
    /// Returns a line such as `18 January 1997: 2 CD for $29.73`.
    pub fn describe(&self) -> String {
        let date = self.date.format("%-d %B %Y");
        format!("{date}: {} CD for ${}.{:02}\n", self.discs, self.cents / 100, self.cents % 100)
    }
}
