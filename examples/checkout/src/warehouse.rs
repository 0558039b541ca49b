//! A participant that reserves and ships stock.
//!
//! One row per order records the outcome, so a repeated command gets the same reply and has no second effect. The
//! handler of a command appends the reply, which tells the saga which command it answers.

use outbox_runtime::prelude::*;
use sea_orm::{IntoActiveModel as _, Set, entity::prelude::*, sea_query::ExprTrait as _};

use crate::{
    create_table,
    events::{OutOfStock, ReleaseStock, ReserveStock, Ship, Shipped, StockReleased, StockReserved, Undeliverable},
};

pub mod stock {
    use sea_orm::entity::prelude::*;

    #[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
    #[sea_orm(table_name = "stock")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub id: i32,
        pub available: i32,
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

pub mod reservation {
    use sea_orm::entity::prelude::*;

    #[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
    #[sea_orm(table_name = "reservations")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub order_id: i32,
        pub discs: i32,
        /// `reserved`, `refused`, `released` or `shipped`.
        pub status: String,
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

#[aggregate(name = "reservation", key = i32, events(StockReserved, OutOfStock, StockReleased, Shipped, Undeliverable))]
pub struct Reservation;

#[derive(Debug, EventSet)]
pub enum Command {
    Reserve(ReserveStock),
    Release(ReleaseStock),
    Ship(Ship),
}

pub async fn create_tables(db: &DatabaseConnection, available: i32) -> Result<(), DbErr> {
    create_table(db, stock::Entity).await?;
    create_table(db, reservation::Entity).await?;
    stock::ActiveModel { id: Set(1), available: Set(available) }.insert(db).await.map(drop)
}

pub async fn handle(command: Command, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
    match command {
        Command::Reserve(ReserveStock { order, discs }) => {
            let reservation = if let Some(earlier) = reservation::Entity::find_by_id(order).one(tx).await? {
                earlier
            } else {
                let status = if change_stock(tx, -discs).await? { "reserved" } else { "refused" };
                let row = reservation::Model { order_id: order, discs, status: status.into() };
                row.into_active_model().insert(tx).await?
            };
            if reservation.status == "refused" {
                Reservation::append(tx, order, OutOfStock { order }).await?;
            } else {
                Reservation::append(tx, order, StockReserved { order }).await?;
            }
        }
        Command::Release(ReleaseStock { order }) => {
            // There may be nothing to undo, because a step that timed out is compensated too.
            if let Some(discs) = end_reservation(tx, order, "released").await? {
                change_stock(tx, discs).await?;
            }
            Reservation::append(tx, order, StockReleased { order }).await?;
        }
        // Simulates an invalid address.
        Command::Ship(Ship { order }) if order % 100 == 75 => {
            Reservation::append(tx, order, Undeliverable { order }).await?;
        }
        Command::Ship(Ship { order }) => {
            end_reservation(tx, order, "shipped").await?;
            Reservation::append(tx, order, Shipped { order }).await?;
        }
    }
    Ok(())
}

/// Adds `discs` to the available stock. Returns `false` if the result would be negative.
async fn change_stock(tx: &Tx, discs: i32) -> Result<bool, DbErr> {
    let update = stock::Entity::update_many()
        .col_expr(stock::Column::Available, Expr::col(stock::Column::Available).add(discs))
        .filter(stock::Column::Available.gte(-discs));
    Ok(update.exec(tx).await?.rows_affected == 1)
}

/// Sets the final status of an open reservation and returns its quantity.
async fn end_reservation(tx: &Tx, order: i32, status: &str) -> Result<Option<i32>, DbErr> {
    let open =
        reservation::Entity::find_by_id(order).filter(reservation::Column::Status.eq("reserved")).one(tx).await?;
    let Some(open) = open else { return Ok(None) };
    let ended = reservation::ActiveModel { status: Set(status.into()), ..open.into_active_model() };
    Ok(Some(ended.update(tx).await?.discs))
}
