//! The read model: account balances, maintained by the `balances` consumer.

use std::collections::BTreeMap;

use outbox_runtime::prelude::*;
use sea_orm::{
    Set,
    entity::prelude::*,
    sea_query::{Expr, ExprTrait as _, OnConflict},
};

use crate::{AccountEvent, PaidIn, PaidOut};

#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "balances")]
pub struct Model {
    #[sea_orm(primary_key, auto_increment = false)]
    pub account: i64,
    pub cents: i64,
}

impl ActiveModelBehavior for ActiveModel {}

/// Updates a balance, with a deliberate bug: withdrawals are added instead of subtracted.
pub async fn buggy_handler(event: AccountEvent, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let (AccountEvent::PaidIn(PaidIn { cents }) | AccountEvent::PaidOut(PaidOut { cents })) = event;
    add(delivery.aggregate_id().parse()?, cents, tx).await
}

pub async fn fixed_handler(event: AccountEvent, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let cents = match event {
        AccountEvent::PaidIn(PaidIn { cents }) => cents,
        AccountEvent::PaidOut(PaidOut { cents }) => -cents,
    };
    add(delivery.aggregate_id().parse()?, cents, tx).await
}

async fn add(account: i64, cents: i64, tx: &Tx) -> Result<(), HandlerError> {
    let sum = Expr::col((Entity, Column::Cents)).add(cents);
    let increment = OnConflict::column(Column::Account).value(Column::Cents, sum).to_owned();
    let new = ActiveModel { account: Set(account), cents: Set(cents) };
    Entity::insert(new).on_conflict(increment).exec_without_returning(tx).await?;
    Ok(())
}

/// Resets the read model. The rebuild calls this in the transaction that clears the consumer's inbox.
pub async fn delete_all(tx: &Tx) -> Result<(), HandlerError> {
    Entity::delete_many().exec(tx).await?;
    Ok(())
}

/// Returns the balances in cents by account ID.
pub async fn all(db: &DatabaseConnection) -> Result<BTreeMap<i64, i64>, DbErr> {
    Ok(Entity::find().all(db).await?.into_iter().map(|row| (row.account, row.cents)).collect())
}
