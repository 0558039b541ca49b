//! The inventory service: reserves stock for each order, and releases it if the order is cancelled.
//!
//! It reads version 3 of `order.placed`, using the struct from the contracts crate.
#![allow(missing_docs, reason = "SeaORM entities and their fields are public")]

use anyhow::Context as _;
use orders_contracts::{ITEMS, Line, OrderCancelled, OrderPlaced, StockReleased, StockReserved};
use outbox_runtime::{ServiceBuilder, prelude::*};
use sea_orm::{Set, entity::prelude::*};

const INITIAL_STOCK: i32 = 10_000;

#[aggregate(root = Stock, name = "stock", events(StockReserved, StockReleased))]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "stock")]
pub struct Model {
    #[sea_orm(primary_key, auto_increment = false)]
    pub item: String,
    /// The quantity in stock. Negative if the item is on backorder.
    pub pieces: i32,
    /// The number of orders that were placed with express delivery.
    pub express_orders: i32,
}

impl ActiveModelBehavior for ActiveModel {}

impl Stock {
    fn reserve(&mut self, order: Uuid, pieces: i32, express: bool) {
        self.pieces -= pieces;
        self.express_orders += i32::from(express);
        self.emit(StockReserved { order, item: self.item.clone() });
    }

    fn release(&mut self, order: Uuid, pieces: i32) {
        self.pieces += pieces;
        self.emit(StockReleased { order, item: self.item.clone() });
    }
}

async fn reserve(event: OrderPlaced, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
    update_stock(tx, &event.lines, |stock, pieces| stock.reserve(event.order, pieces, event.express)).await
}

async fn release(event: OrderCancelled, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
    update_stock(tx, &event.lines, |stock, pieces| stock.release(event.order, pieces)).await
}

/// Calls `change` with the stock and the quantity of each line, and saves the results.
async fn update_stock(tx: &Tx, lines: &[Line], change: impl Fn(&mut Stock, i32)) -> anyhow::Result<()> {
    let query = Entity::find().filter(Column::Item.is_in(lines.iter().map(|line| line.item.as_str())));
    // One query locks the rows in key order, so concurrent orders cannot deadlock.
    let mut stocks = Stock::load_all(tx, query).await?;
    for line in lines {
        let stock = stocks.iter_mut().find(|stock| stock.item == line.item);
        change(stock.with_context(|| format!("unknown item `{}`", line.item))?, line.pieces);
    }
    save_all(&mut stocks, tx).await?;
    Ok(())
}

/// Inserts the initial stock of each item that has no row.
///
/// # Errors
/// Returns an error if the database is unavailable or has not been migrated.
pub async fn seed(db: &DatabaseConnection) -> Result<(), DbErr> {
    let rows = ITEMS.map(|(item, _)| ActiveModel {
        item: Set(item.into()),
        pieces: Set(INITIAL_STOCK),
        express_orders: Set(0),
    });
    Entity::insert_many(rows).on_conflict_do_nothing().exec_without_returning(db).await?;
    Ok(())
}

/// Configures the service's relay and consumer.
pub fn service(db: DatabaseConnection) -> ServiceBuilder {
    // Orders may have been placed before this service first starts.
    let configure = |consumer: ConsumerBuilder| consumer.start_from(StartFrom::Beginning).on(reserve).on(release);
    Service::builder(db).consumer("inventory", configure)
}
