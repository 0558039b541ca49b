//! The billing service: creates a bill for each order.
//!
//! It still reads version 1 of `order.placed`. The producer is at version 3, but declares its changes compatible.
#![allow(missing_docs, reason = "SeaORM entities and their fields are public")]

use orders_contracts::BillWritten;
use outbox_runtime::{prelude::*, transport::StartFrom};
use sea_orm::{Set, entity::prelude::*};

#[aggregate(root = Bill, name = "bill", events(BillWritten))]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "bills")]
pub struct Model {
    #[sea_orm(primary_key)]
    pub number: i64,
    /// Deliberately not unique, to show that the inbox alone prevents double billing.
    pub order_id: Uuid,
    pub cents: i64,
}

impl ActiveModelBehavior for ActiveModel {}

impl Bill {
    fn create(order: Uuid, cents: i64) -> Self {
        let mut bill = Self::new(ActiveModel { order_id: Set(order), cents: Set(cents), ..Default::default() });
        // The database generates the bill number, so build the event after the insert.
        bill.emit_with(|row| BillWritten { order: row.order_id, bill: row.number });
        bill
    }
}

/// The fields of version 1 that this service needs.
#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.placed", version = 1)]
struct OrderPlaced {
    order: Uuid,
    cents: i64,
}

#[derive(Debug, EventSet)]
enum ConsumedEvent {
    Placed(OrderPlaced),
}

/// Creates the bill. It commits together with its event and the inbox row, so a redelivered order is not billed again.
async fn bill(event: ConsumedEvent, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let ConsumedEvent::Placed(OrderPlaced { order, cents }) = event;
    Bill::create(order, cents).save(tx).await?;
    Ok(())
}

/// Starts the service's relay and consumer.
///
/// # Errors
/// Returns an error if the database is unavailable or has not been migrated.
pub async fn start(db: DatabaseConnection, transport: impl Transport) -> Result<Service, BoxError> {
    // Orders may have been placed before this service first starts.
    let configure = |consumer: ConsumerBuilder| consumer.start_from(StartFrom::Beginning).on(bill);
    Ok(Service::builder(db, transport).consumer("billing", configure).start().await?)
}
