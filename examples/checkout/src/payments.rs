//! A participant that charges and refunds cards. It simulates declined cards, lost replies and failed refunds.

use outbox_runtime::prelude::*;
use sea_orm::{IntoActiveModel as _, Set, entity::prelude::*, sea_query::ExprTrait as _};

use crate::{
    create_table,
    events::{Charge, Charged, Declined, Refund, RefundFailed, Refunded},
};

const CARD_LIMIT_CENTS: i64 = 10_000;

pub mod balance {
    use sea_orm::entity::prelude::*;

    #[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
    #[sea_orm(table_name = "balance")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub id: i32,
        pub cents: i64,
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

pub mod charge {
    use sea_orm::entity::prelude::*;

    #[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
    #[sea_orm(table_name = "charges")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub order_id: i32,
        pub cents: i64,
        /// `charged`, `declined` or `refunded`.
        pub status: String,
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

#[aggregate(name = "card_payment", key = i32, events(Charged, Declined, Refunded, RefundFailed))]
pub struct Payment;

#[derive(Debug, EventSet)]
pub enum Command {
    Charge(Charge),
    Refund(Refund),
}

pub async fn create_tables(db: &DatabaseConnection) -> Result<(), DbErr> {
    create_table(db, balance::Entity).await?;
    create_table(db, charge::Entity).await?;
    balance::ActiveModel { id: Set(1), cents: Set(0) }.insert(db).await.map(drop)
}

pub async fn handle(command: Command, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
    match command {
        Command::Charge(Charge { order, cents }) => {
            // A repeated command gets the same reply, even if the card was declined.
            let charge = if let Some(earlier) = charge::Entity::find_by_id(order).one(tx).await? {
                earlier
            } else {
                let status = if cents > CARD_LIMIT_CENTS { "declined" } else { "charged" };
                if status == "charged" {
                    add_to_balance(tx, cents).await?;
                }
                charge::Model { order_id: order, cents, status: status.into() }.into_active_model().insert(tx).await?
            };
            if charge.status == "declined" {
                Payment::append(tx, order, Declined { order }).await?;
            } else if order % 100 != 50 {
                // The other orders are charged without a reply, as if the provider's webhook were lost.
                Payment::append(tx, order, Charged { order, receipt: format!("R-{order}") }).await?;
            }
        }
        // Simulates a card that was closed after the charge.
        Command::Refund(Refund { order }) if order % 1_000 == 75 => {
            Payment::append(tx, order, RefundFailed { order }).await?;
        }
        Command::Refund(Refund { order }) => {
            let charged = charge::Entity::find_by_id(order).filter(charge::Column::Status.eq("charged"));
            if let Some(charge) = charged.one(tx).await? {
                add_to_balance(tx, -charge.cents).await?;
                charge::ActiveModel { status: Set("refunded".into()), ..charge.into_active_model() }.update(tx).await?;
            }
            Payment::append(tx, order, Refunded { order }).await?;
        }
    }
    Ok(())
}

async fn add_to_balance(tx: &Tx, cents: i64) -> Result<(), DbErr> {
    let sum = Expr::col(balance::Column::Cents).add(cents);
    balance::Entity::update_many().col_expr(balance::Column::Cents, sum).exec(tx).await.map(drop)
}
