//! Step 1: the service of `before.rs` keeps its write, and gains an event and a consumer.

use axum::{Json, Router, extract::State, http::StatusCode, routing};
use outbox_runtime::prelude::*;
use sea_orm::{ActiveModelTrait, DatabaseConnection, DbErr, Set};
use tokio::net::TcpListener;

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.placed", version = 1)]
pub(crate) struct OrderPlaced {
    pub(crate) dish: String,
}

#[aggregate(name = "orders", events(OrderPlaced))]
pub(crate) struct Order {
    row: entity::orders::Model,
}

pub(crate) async fn create_ticket(event: OrderPlaced, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
    entity::tickets::ActiveModel { dish: Set(event.dish), ..Default::default() }.insert(tx).await?;
    Ok(())
}

#[derive(Clone)]
struct Shop {
    db: DatabaseConnection,
}

impl Shop {
    async fn place_order(&self, dish: &str) -> Result<i64, DbErr> {
        let row = entity::orders::ActiveModel { dish: Set(dish.to_owned()), ..Default::default() };
        transact(&self.db, async |tx| {
            let order = row.insert(tx).await?;
            Order::append(tx, order.id, OrderPlaced { dish: order.dish }).await?;
            Ok(order.id)
        })
        .await
    }
}

async fn post_order(State(shop): State<Shop>, dish: String) -> Result<Json<i64>, StatusCode> {
    shop.place_order(&dish).await.map(Json).map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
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
    let server = axum::serve(listener, app.with_state(Shop { db })).with_graceful_shutdown(shutdown);
    service.run_until(server).await??;
    Ok(())
}
