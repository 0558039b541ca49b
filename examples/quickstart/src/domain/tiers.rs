//! The `tiers` consumer: counts upgrades to each tier, using the events emitted by the `loyalty` consumer.

use outbox_runtime::prelude::*;
use sea_orm::{
    Set,
    entity::prelude::*,
    sea_query::{Expr, ExprTrait as _, OnConflict},
};

use super::loyalty::{LoyaltyAccountEvent, Tier, TierRaised};

pub const NAME: &str = "tiers";

#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "tier_counts")]
pub struct Model {
    #[sea_orm(primary_key, auto_increment = false)]
    pub tier: Tier,
    pub raised: i64,
}

impl ActiveModelBehavior for ActiveModel {}

pub async fn handle(event: LoyaltyAccountEvent, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
    let LoyaltyAccountEvent::TierRaised(TierRaised { tier, .. }) = event;
    let increment =
        OnConflict::column(Column::Tier).value(Column::Raised, Expr::col((Entity, Column::Raised)).add(1)).to_owned();
    let row = ActiveModel { tier: Set(tier), raised: Set(1) };
    Entity::insert(row).on_conflict(increment).exec_without_returning(tx).await?;
    Ok(())
}
