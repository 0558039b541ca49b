//! The `revenue` projection: maintains monthly revenue totals.

use outbox_runtime::prelude::*;
use sea_orm::{
    Set,
    entity::prelude::*,
    sea_query::{Expr, ExprTrait as _, OnConflict},
};

use super::customer::{CustomerEvent, PurchaseMade};

pub const NAME: &str = "revenue";

#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "monthly_revenue")]
pub struct Model {
    /// Year and month, such as `1997-01`.
    #[sea_orm(primary_key, auto_increment = false)]
    pub month: String,
    pub purchases: i64,
    pub cents: i64,
}

impl ActiveModelBehavior for ActiveModel {}

/// Declares the projection's table, which a rebuild clears, and its handler.
pub fn projection(projection: ProjectionBuilder) -> ProjectionBuilder {
    projection.entity(Entity).on(handle)
}

/// Adds a purchase to its month's total.
///
/// Runs in the inbox transaction: duplicates never reach the handler, and an error rolls back its writes.
pub async fn handle(event: CustomerEvent, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
    let CustomerEvent::PurchaseMade(PurchaseMade { date, cents, .. }) = event;
    let row = ActiveModel { month: Set(date.format("%Y-%m").to_string()), purchases: Set(1), cents: Set(cents) };
    let increment = OnConflict::column(Column::Month)
        .value(Column::Purchases, Expr::col((Entity, Column::Purchases)).add(1))
        .value(Column::Cents, Expr::col((Entity, Column::Cents)).add(cents))
        .to_owned();
    Entity::insert(row).on_conflict(increment).exec_without_returning(tx).await?;
    Ok(())
}
