//! Step 2: the service of `after.rs` writes through a root, and a second consumer calls one of its functions.

mod confirmations;

use axum::{Json, Router, extract::State, http::StatusCode, routing};
use outbox_runtime::prelude::*;
use sea_orm::{DatabaseConnection, DbErr};
use tokio::net::TcpListener;

use self::confirmations::confirmations;
use crate::after::{OrderPlaced, create_ticket};

// ANCHOR: root
#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.confirmed", version = 1)]
pub(crate) struct OrderConfirmed {}

#[aggregate(name = "orders", events(OrderPlaced, OrderConfirmed), generated(created_at))]
pub(crate) struct Order {
    row: entity::orders::Model,
}

impl Order {
    fn place(dish: &str) -> Self {
        let mut order = Self::new(entity::orders::Model {
            id: Generated::generated(),
            dish: dish.to_owned(),
            cutlery: true,
            shipping: "free".to_owned(),
            confirmed: false,
            created_at: Generated::generated(),
        });
        order.emit(OrderPlaced { dish: dish.to_owned() });
        order
    }

    fn confirm(&mut self) {
        if !self.confirmed {
            self.confirmed = true;
            self.emit(OrderConfirmed {});
        }
    }
}

#[derive(Clone)]
pub(crate) struct Shop {
    db: DatabaseConnection,
}

impl Shop {
    async fn place_order(&self, dish: &str) -> Result<i64, DbErr> {
        Ok(Order::place(dish).save(&self.db).await?.id)
    }

    async fn confirm_order(&self, id: i64) -> Result<(), DbErr> {
        Order::modify(&self.db, id, Order::confirm).await?;
        Ok(())
    }
}
// ANCHOR_END: root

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
    let shop = Shop { db: db.clone() };
    let service = Service::builder(db)
        .consumer("kitchen", |consumer| consumer.on(create_ticket))
        // This consumer is new, and also confirms the orders of step 1.
        .consumer("confirmations", |consumer| confirmations(consumer, shop.clone()).start_from(StartFrom::Beginning))
        .start()
        .await?;
    let check = service.status();
    let ready = move || async move { check.health().ready.then_some(()).ok_or(StatusCode::SERVICE_UNAVAILABLE) };
    let app = app.route("/ready", routing::get(ready));
    let server = axum::serve(listener, app.with_state(shop)).with_graceful_shutdown(shutdown);
    service.run_until(server).await??;
    Ok(())
}
