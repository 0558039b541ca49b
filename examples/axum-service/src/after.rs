//! The service of `before.rs`, with an event and a consumer.

use axum::{Json, Router, extract::State, http::StatusCode, routing};
use outbox_runtime::prelude::*;
use sea_orm::{ActiveModelTrait, DatabaseConnection, DbErr, Set};
use tokio::net::TcpListener;

use crate::entity;

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.placed", version = 1)]
pub(crate) struct OrderPlaced {
    pub(crate) dish: String,
}

#[aggregate(name = "orders", events(OrderPlaced), generated(id))]
pub(crate) struct Order {
    row: entity::orders::Model,
}

async fn create_ticket(event: OrderPlaced, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
    entity::tickets::ActiveModel { dish: Set(event.dish), ..Default::default() }.insert(tx).await?;
    Ok(())
}

async fn place_order(db: &DatabaseConnection, dish: String) -> Result<i64, DbErr> {
    let mut order = Order::new(entity::orders::Model { dish: dish.clone(), ..Default::default() });
    order.emit(OrderPlaced { dish });
    Ok(order.save(db).await?.id)
}

async fn post_order(State(db): State<DatabaseConnection>, dish: String) -> Result<Json<i64>, StatusCode> {
    place_order(&db, dish).await.map(Json).map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
}

pub(crate) async fn serve(
    db: DatabaseConnection,
    listener: TcpListener,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> anyhow::Result<()> {
    let app = Router::new().route("/orders", routing::post(post_order));
    outbox_runtime::migrate(&db).await?;
    let service = Service::builder(db.clone());
    let service = service.consumer("kitchen", |consumer| consumer.on(create_ticket)).start().await?;
    let check = service.status();
    let ready = move || async move { check.health().ready.then_some(()).ok_or(StatusCode::SERVICE_UNAVAILABLE) };
    let app = app.route("/ready", routing::get(ready));
    let server = axum::serve(listener, app.with_state(db)).with_graceful_shutdown(shutdown);
    service.run_until(server).await??;
    Ok(())
}
