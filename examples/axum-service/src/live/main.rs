//! Live updates on every replica. Start two replicas in separate terminals, and open `http://127.0.0.1:3001`:
//!
//! ```text
//! cargo run -p axum-service --bin live -- 127.0.0.1:3001
//! cargo run -p axum-service --bin live -- 127.0.0.1:3002
//!
//! curl -d soup 127.0.0.1:3002/orders
//! curl 127.0.0.1:3001/orders/1
//! ```
//!
//! They share the file `live.db`. For PostgreSQL, set `DATABASE_URL` and add `--features postgres`.

mod cache;
mod updates;

use std::{
    env,
    time::{Duration, SystemTime},
};

use anyhow::Context as _;
use axum::{
    Json, Router,
    extract::{Path, State},
    http::StatusCode,
    response::{Html, Response},
    routing::{get, post},
};
use entity::{orders, tickets};
use outbox_runtime::prelude::*;
use sea_orm::{
    ActiveModelTrait as _, ConnectOptions, ConnectionTrait as _, Database, DatabaseConnection, DbErr, EntityTrait as _,
    QueryOrder as _, Schema, Set, sqlx::sqlite::SqliteJournalMode,
};
use tokio::net::TcpListener;
use tracing_subscriber::filter::LevelFilter;

use crate::{
    cache::Cache,
    updates::{after_projection, server_sent_events},
};

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.placed", version = 1)]
pub(crate) struct OrderPlaced {
    dish: String,
}

#[aggregate(name = "orders", events(OrderPlaced))]
pub(crate) struct Order {
    row: orders::Model,
}

#[derive(Clone)]
struct App {
    db: DatabaseConnection,
    live: Live,
    /// The dish of each order.
    dishes: Cache<Option<String>>,
}

/// Runs on only one of the replicas.
async fn create_ticket(event: OrderPlaced, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    tickets::ActiveModel { id: Set(delivery.aggregate_key()?), dish: Set(event.dish) }.insert(tx).await?;
    Ok(())
}

async fn post_order(State(app): State<App>, dish: String) -> Result<Json<i64>, StatusCode> {
    let order = orders::ActiveModel {
        dish: Set(dish),
        cutlery: Set(true),
        shipping: Set("free".to_owned()),
        confirmed: Set(false),
        created_at: Set(SystemTime::now().into()),
        ..Default::default()
    };
    let placed = transact(&app.db, async move |tx| {
        let order = order.insert(tx).await?;
        Order::append(tx, order.id, OrderPlaced { dish: order.dish }).await?;
        anyhow::Ok(order.id)
    });
    let id = placed.await.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?;
    // The stream evicts the entry a moment later, which could be after this client's next request.
    app.dishes.evict(&id.to_string()).await;
    Ok(Json(id))
}

async fn get_order(State(app): State<App>, Path(id): Path<i64>) -> Result<String, StatusCode> {
    let load = async { Ok(orders::Entity::find_by_id(id).one(&app.db).await?.map(|order| order.dish)) };
    let dish = app.dishes.get(id.to_string(), load).await.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?;
    dish.ok_or(StatusCode::NOT_FOUND)
}

async fn get_tickets(State(app): State<App>) -> Result<Json<Vec<String>>, StatusCode> {
    let found = tickets::Entity::find().order_by_asc(tickets::Column::Id).all(&app.db).await;
    let tickets = found.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?;
    Ok(Json(tickets.into_iter().map(|ticket| ticket.dish).collect()))
}

/// Every client receives every ID. A real service must authenticate the client, and watch only what it may see.
async fn get_updates(State(app): State<App>) -> Response {
    let changes = app.live.watch::<OrderEvent>();
    server_sent_events(after_projection(changes, app.db, "kitchen", Duration::from_secs(10)))
}

async fn connect() -> Result<DatabaseConnection, DbErr> {
    let mut options = ConnectOptions::new(env::var("DATABASE_URL").unwrap_or("sqlite://live.db?mode=rwc".into()));
    options.max_connections(10).test_before_acquire_if_idle_for(Duration::from_secs(1));
    options.map_sqlx_sqlite_opts(|sqlite| sqlite.journal_mode(SqliteJournalMode::Wal));
    let db = Database::connect(options).await?;
    let schema = Schema::new(db.get_database_backend());
    db.execute(schema.create_table_from_entity(orders::Entity).if_not_exists()).await?;
    db.execute(schema.create_table_from_entity(tickets::Entity).if_not_exists()).await?;
    Ok(db)
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_max_level(LevelFilter::WARN).init();
    let listener = TcpListener::bind(env::args().nth(1).context("pass an address such as 127.0.0.1:3001")?).await?;
    let db = connect().await?;
    outbox_runtime::migrate(&db).await?;

    let live = Live::new();
    let service = Service::builder(db.clone())
        .projection("kitchen", |projection| projection.entity(tickets::Entity).on(create_ticket))
        .live(&live)
        .start()
        .await?;
    let dishes = Cache::default();
    tokio::spawn(dishes.clone().follow(live.watch::<OrderEvent>()));

    let router = Router::new()
        .route("/", get(Html(include_str!("page.html"))))
        .route("/orders", post(post_order))
        .route("/orders/{id}", get(get_order))
        .route("/tickets", get(get_tickets))
        .route("/updates", get(get_updates))
        .with_state(App { db, live: live.clone(), dishes });
    let shutdown = async move {
        // In production, also stop on SIGTERM.
        let _ = tokio::signal::ctrl_c().await;
        live.close();
    };
    service.run_until(axum::serve(listener, router).with_graceful_shutdown(shutdown)).await??;
    Ok(())
}
