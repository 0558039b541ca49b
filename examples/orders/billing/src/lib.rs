//! The billing service: creates a bill for each order, and voids it if the order is cancelled.
//!
//! It still reads version 1 of `order.placed`. The producer is at version 3, but declares its changes compatible.
#![allow(missing_docs, reason = "SeaORM entities and their fields are public")]

use anyhow::Context as _;
use orders_contracts::{BillVoided, BillWritten, OrderCancelled};
use outbox_runtime::{ServiceBuilder, prelude::*};
use sea_orm::entity::prelude::*;

#[aggregate(root = Bill, name = "bill", events(BillWritten, BillVoided))]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "bills")]
pub struct Model {
    #[sea_orm(primary_key)]
    pub number: i64,
    /// Deliberately not unique, to show that the inbox alone prevents double billing.
    pub order_id: Uuid,
    pub cents: i64,
    pub voided: bool,
}

impl ActiveModelBehavior for ActiveModel {}

impl Bill {
    fn create(order: Uuid, cents: i64) -> Self {
        let mut bill = Self::new(Model { number: i64::generated(), order_id: order, cents, voided: false });
        // The database generates the bill number, so build the event after the insert.
        bill.emit_with(|stored| BillWritten { order: stored.order_id, bill: stored.number });
        bill
    }

    fn void(&mut self) {
        self.voided = true;
        self.emit(BillVoided { order: self.order_id });
    }
}

/// The fields of version 1 that this service needs.
#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.placed", version = 1)]
struct OrderPlaced {
    order: Uuid,
    cents: i64,
}

/// Creates the bill. It commits together with its event and the inbox row, so a redelivered order is not billed again.
async fn bill(event: OrderPlaced, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
    Bill::create(event.order, event.cents).save(tx).await?;
    Ok(())
}

/// Voids the bill. It exists already, because the events of an order are handled in sequence.
async fn void(event: OrderCancelled, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
    let bill = Bill::load_one(tx, Entity::find().filter(Column::OrderId.eq(event.order))).await?;
    let mut bill = bill.with_context(|| format!("order {} has no bill", event.order))?;
    bill.void();
    bill.save(tx).await?;
    Ok(())
}

/// Configures the service's relay and consumer.
pub fn service(db: DatabaseConnection) -> ServiceBuilder {
    // Orders may have been placed before this service first starts.
    let configure = |consumer: ConsumerBuilder| consumer.start_from(StartFrom::Beginning).on(bill).on(void);
    Service::builder(db).consumer("billing", configure)
}
