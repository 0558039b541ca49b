//! A running leaderboard, in which a purchase earns a point for each customer that the buyer overtakes.
//!
//! The points depend on the order of purchases between customers. The handler needs no locks or timestamps for that: a
//! projection applies events in the order of the feed, halts at a failure, and gets the same order in a rebuild.

use outbox_runtime::prelude::*;
use sea_orm::{Set, entity::prelude::*, sea_query::OnConflict};

use crate::customer::PurchaseMade;

pub const NAME: &str = "leaderboard";

#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "leaderboard")]
pub struct Model {
    #[sea_orm(primary_key, auto_increment = false)]
    pub customer: i32,
    pub spent_cents: i64,
    pub points: i64,
}

impl ActiveModelBehavior for ActiveModel {}

pub fn configure_old(projection: ProjectionBuilder) -> ProjectionBuilder {
    projection.entity(Entity).on(score_whole_dollars).batch_size(64)
}

/// Configures the fix. Its higher version clears and refills the table once the old release has stopped.
///
/// With a `batch_size`, the rebuild takes many transactions, so queries see an incomplete table meanwhile.
pub fn configure_new(projection: ProjectionBuilder) -> ProjectionBuilder {
    projection.version(2).allow_incomplete_rebuild().entity(Entity).on(score).batch_size(64)
}

/// Scores a purchase with a deliberate bug: the cents are dropped.
async fn score_whole_dollars(purchase: PurchaseMade, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    score(PurchaseMade { cents: purchase.cents / 100 * 100, ..purchase }, delivery, tx).await
}

async fn score(purchase: PurchaseMade, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
    let buyer = Entity::find_by_id(purchase.customer).one(tx).await?;
    let (before, points) = buyer.map_or((0, 0), |row| (row.spent_cents, row.points));
    let after = before + purchase.cents;
    let overtaken = Entity::find().filter(Column::SpentCents.gt(before)).filter(Column::SpentCents.lt(after));
    let points = points + i64::try_from(overtaken.count(tx).await?)?;

    let row = ActiveModel { customer: Set(purchase.customer), spent_cents: Set(after), points: Set(points) };
    let update = OnConflict::column(Column::Customer).update_columns([Column::SpentCents, Column::Points]).to_owned();
    Entity::insert(row).on_conflict(update).exec_without_returning(tx).await?;
    Ok(())
}
