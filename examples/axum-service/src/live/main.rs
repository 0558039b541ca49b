//! Live updates on every replica. Start two replicas on an empty PostgreSQL database, in separate terminals:
//!
//! ```text
//! export DATABASE_URL=postgres://postgres@127.0.0.1/live
//! cargo run -p axum-service --features postgres --bin live -- 127.0.0.1:3001
//! cargo run -p axum-service --features postgres --bin live -- 127.0.0.1:3002
//!
//! curl -N 127.0.0.1:3001/updates
//! curl -d soup 127.0.0.1:3002/orders
//! curl 127.0.0.1:3001/tickets/1
//! ```

mod updates;

use std::{env, time::Duration};

use anyhow::Context as _;
use axum::{
    Extension, Json, Router,
    extract::{Path, State},
    http::StatusCode,
    routing::{get, post},
};
use outbox_runtime::prelude::*;
use sea_orm::{ActiveModelTrait, ConnectOptions, ConnectionTrait, Database, DatabaseConnection, EntityTrait, Set};
use tokio::net::TcpListener;
use tracing_subscriber::filter::LevelFilter;

use crate::updates::Updates;

const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS orders (
        id bigserial PRIMARY KEY,
        dish text NOT NULL,
        cutlery boolean NOT NULL DEFAULT true,
        shipping text NOT NULL DEFAULT 'free',
        confirmed boolean NOT NULL DEFAULT false,
        created_at timestamptz NOT NULL DEFAULT now()
    );
    CREATE TABLE IF NOT EXISTS tickets (id bigserial PRIMARY KEY, dish text NOT NULL)";

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.placed", version = 1)]
pub(crate) struct OrderPlaced {
    dish: String,
}

#[aggregate(name = "orders", events(OrderPlaced))]
pub(crate) struct Order {
    row: entity::orders::Model,
}

/// Runs on only one of the replicas.
async fn create_ticket(event: OrderPlaced, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
    let ticket = entity::tickets::ActiveModel { dish: Set(event.dish), ..Default::default() }.insert(tx).await?;
    updates::notify(tx, ticket.id).await?;
    Ok(())
}

async fn post_order(Extension(db): Extension<DatabaseConnection>, dish: String) -> Result<Json<i64>, StatusCode> {
    let placed = transact(&db, async move |tx| {
        let order = entity::orders::ActiveModel { dish: Set(dish), ..Default::default() }.insert(tx).await?;
        Order::append(tx, order.id, OrderPlaced { dish: order.dish }).await?;
        anyhow::Ok(order.id)
    });
    placed.await.map(Json).map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
}

async fn get_ticket(
    Extension(db): Extension<DatabaseConnection>,
    State(updates): State<Updates>,
    Path(id): Path<i64>,
) -> Result<String, StatusCode> {
    let load = async { Ok(entity::tickets::Entity::find_by_id(id).one(&db).await?.map(|ticket| ticket.dish)) };
    let dish = updates.cached(id, load).await.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?;
    dish.ok_or(StatusCode::NOT_FOUND)
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_max_level(LevelFilter::WARN).init();
    let url = env::var("DATABASE_URL").context("set DATABASE_URL to a PostgreSQL database")?;
    let listener = TcpListener::bind(env::args().nth(1).context("pass an address such as 127.0.0.1:3001")?).await?;
    let mut options = ConnectOptions::new(&url);
    options.test_before_acquire_if_idle_for(Duration::from_secs(1));
    let db = Database::connect(options).await?;
    db.execute_unprepared(SCHEMA).await?;
    outbox_runtime::migrate(&db).await?;
    let service = Service::builder(db.clone());
    let service = service.consumer("kitchen", |consumer| consumer.on(create_ticket)).start().await?;

    let updates = Updates::new();
    let app = Router::new()
        .route("/orders", post(post_order))
        .route("/tickets/{id}", get(get_ticket))
        .route("/updates", get(updates::subscribe))
        .layer(Extension(db))
        .with_state(updates.clone());
    // In production, also stop on SIGTERM.
    let listening = Box::pin(updates.run_until(url, tokio::signal::ctrl_c()));
    service.run_until(axum::serve(listener, app).with_graceful_shutdown(listening)).await??;
    Ok(())
}
