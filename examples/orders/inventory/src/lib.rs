//! The inventory service: reserves stock for each order.
//!
//! It reads version 3 of `order.placed`, using the struct from the contracts crate.
#![allow(missing_docs, reason = "SeaORM entities and their fields are public")]

use orders_contracts::{ITEMS, OrderPlaced, StockReserved};
use outbox_runtime::{prelude::*, transport::StartFrom};
use sea_orm::{Set, entity::prelude::*};

const INITIAL_STOCK: i32 = 10_000;

#[aggregate(root = Stock, name = "stock", events(StockReserved))]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "stock")]
pub struct Model {
    #[sea_orm(primary_key, auto_increment = false)]
    pub item: String,
    /// The quantity in stock. Negative if the item is on backorder.
    pub pieces: i32,
    /// The number of orders with express delivery.
    pub express_orders: i32,
}

impl ActiveModelBehavior for ActiveModel {}

impl Stock {
    fn reserve(&mut self, order: Uuid, pieces: i32, express: bool) {
        self.pieces = Set(self.pieces.as_ref() - pieces);
        self.express_orders = Set(self.express_orders.as_ref() + i32::from(express));
        self.emit(StockReserved { order });
    }
}

#[derive(Debug, EventSet)]
enum ConsumedEvent {
    Placed(OrderPlaced),
}

async fn reserve(event: ConsumedEvent, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let ConsumedEvent::Placed(OrderPlaced { order, item, pieces, express, .. }) = event;
    let mut stock = Stock::load(tx, item).await?; // locks the row, which serializes orders for this item
    stock.reserve(order, pieces, express);
    stock.save(tx).await?;
    Ok(())
}

/// Starts the service's relay and consumer.
///
/// # Errors
/// Returns an error if the database is unavailable or has not been migrated.
pub async fn start(db: DatabaseConnection, transport: impl Transport) -> Result<Service, BoxError> {
    let rows = ITEMS.map(|(item, _)| ActiveModel {
        item: Set(item.into()),
        pieces: Set(INITIAL_STOCK),
        express_orders: Set(0),
    });
    Entity::insert_many(rows).on_conflict_do_nothing().exec_without_returning(&db).await?;
    // Orders may have been placed before this service first starts.
    let configure = |consumer: ConsumerBuilder| consumer.start_from(StartFrom::Beginning).on(reserve);
    Ok(Service::builder(db, transport).consumer("inventory", configure).start().await?)
}
