//! The inventory service: reserves stock for each order.

use outbox_runtime::{NatsPublisher, NatsSource, prelude::*};
use sea_orm::{Set, entity::prelude::*};

use crate::{
    events::{ITEMS, OrderPlaced, StockReserved},
    service,
};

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
}

impl ActiveModelBehavior for ActiveModel {}

impl Stock {
    fn reserve(&mut self, order: Uuid, pieces: i32) {
        self.pieces = Set(self.pieces.as_ref() - pieces);
        self.emit(StockReserved { order });
    }
}

#[derive(Debug, EventSet)]
enum ConsumedEvent {
    Placed(OrderPlaced),
}

async fn reserve(event: ConsumedEvent, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let ConsumedEvent::Placed(OrderPlaced { order, item, pieces, .. }) = event;
    let mut stock = Stock::load(tx, item).await?; // locks the row, which serializes orders for this item
    stock.reserve(order, pieces);
    stock.save(tx).await?;
    Ok(())
}

pub async fn run() -> Result<(), BoxError> {
    let (db, nats) = (service::database("inventory", Entity).await?, service::nats().await?);
    let rows = ITEMS.map(|(item, _)| ActiveModel { item: Set(item.into()), pieces: Set(INITIAL_STOCK) });
    Entity::insert_many(rows).on_conflict_do_nothing().exec_without_returning(&db).await?;
    let relay = Relay::builder(db.clone(), NatsPublisher::new(nats.clone()));
    let consumer = Consumer::builder(db, "inventory").on(reserve).run(NatsSource::new(nats, "inventory"));
    let service = Service::builder().relay(relay).consumer(consumer).start().await?;
    service.run_until(service::shutdown_signal()).await?
}
