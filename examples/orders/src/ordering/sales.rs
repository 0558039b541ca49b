//! The `sales` projection: totals the paid orders by item.

use orders_contracts::{Line, OrderPaid};
use outbox_runtime::prelude::*;
use sea_orm::{
    Set,
    entity::prelude::*,
    sea_query::{Expr, ExprTrait as _, OnConflict},
};

#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Serialize, DeriveEntityModel)]
#[sea_orm(table_name = "sales")]
pub struct Model {
    #[sea_orm(primary_key, auto_increment = false)]
    pub item: String,
    pub pieces: i64,
    pub cents: i64,
}

impl ActiveModelBehavior for ActiveModel {}

/// Adds an order to the totals. Reads only the event, so a rebuild has the same result.
pub async fn add(mut event: OrderPaid, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
    // Lock the rows in one order, so that concurrent handlers cannot deadlock.
    event.lines.sort_by(|a, b| a.item.cmp(&b.item));
    for Line { item, pieces, cents } in event.lines {
        let row = ActiveModel { item: Set(item), pieces: Set(pieces.into()), cents: Set(cents) };
        let increment = OnConflict::column(Column::Item)
            .value(Column::Pieces, Expr::col((Entity, Column::Pieces)).add(pieces))
            .value(Column::Cents, Expr::col((Entity, Column::Cents)).add(cents))
            .to_owned();
        Entity::insert(row).on_conflict(increment).exec_without_returning(tx).await?;
    }
    Ok(())
}
