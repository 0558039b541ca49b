//! The ordering service: accepts orders and payments over HTTP, and cancels orders that are not paid in time.

mod buyer;
mod http;
mod line;
mod order;
mod sales;
#[cfg(test)]
mod tests;

use std::env;

use orders_contracts::{BillVoided, BillWritten, StockReleased, StockReserved};
use outbox_runtime::{ServiceBuilder, prelude::*};
use sea_orm::DatabaseConnection;

use self::{
    line::Reservation,
    order::{Order, OrderError, PaymentDue},
};
use crate::service;

#[derive(Debug, EventSet)]
enum ConsumedEvent {
    Reserved(StockReserved),
    Released(StockReleased),
    Billed(BillWritten),
    Voided(BillVoided),
    Due(PaymentDue),
}

async fn update_order(event: ConsumedEvent, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
    let (ConsumedEvent::Reserved(StockReserved { order, .. })
    | ConsumedEvent::Released(StockReleased { order, .. })
    | ConsumedEvent::Billed(BillWritten { order, .. })
    | ConsumedEvent::Voided(BillVoided { order })
    | ConsumedEvent::Due(PaymentDue { order })) = &event;
    // `modify` locks the order, so a concurrent payment waits for this transaction.
    Order::modify(tx, *order, |order| apply(order, &event)).await?;
    Ok(())
}

fn apply(order: &mut Order, event: &ConsumedEvent) -> Result<(), OrderError> {
    match event {
        ConsumedEvent::Reserved(stock) => order.record_reservation(&stock.item, Reservation::Reserved)?,
        ConsumedEvent::Released(stock) => order.record_reservation(&stock.item, Reservation::Released)?,
        ConsumedEvent::Billed(written) => order.bill = Some(written.bill),
        ConsumedEvent::Voided(_) => order.bill_voided = true,
        ConsumedEvent::Due(_) => order.cancel_if_unpaid(),
    }
    Ok(())
}

async fn create_tables(db: &DatabaseConnection) -> anyhow::Result<()> {
    service::create_table(db, buyer::Entity).await?;
    service::create_table(db, order::Entity).await?;
    service::create_table(db, line::Entity).await?;
    service::create_table(db, sales::Entity).await
}

/// Configures the service's relay, consumer and projection.
fn builder(db: DatabaseConnection) -> ServiceBuilder {
    Service::builder(db.clone())
        .consumer("ordering", |consumer| consumer.start_from(StartFrom::Beginning).on(update_order))
        .projection("sales", |projection| {
            projection.entity(sales::Entity).order_by_aggregate().outbox(db).on(sales::add)
        })
}

pub async fn run() -> anyhow::Result<()> {
    let db = service::database("ordering").await?;
    create_tables(&db).await?;
    let service = builder(db.clone()).transport(service::nats().await?);
    let app = http::routes(db);
    let address = env::var("ORDERS_ADDRESS").unwrap_or_else(|_| "127.0.0.1:3000".into());
    let listener = tokio::net::TcpListener::bind(address).await?;
    let service = service.start().await?;
    let server = axum::serve(listener, app).with_graceful_shutdown(async { drop(service::shutdown_signal().await) });
    Ok(service.run_until(server).await??)
}
