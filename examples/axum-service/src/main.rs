//! An idempotent HTTP service: retrying a request with the same `Idempotency-Key` does not place a second order.
//!
//! ```text
//! cargo run -p axum-service
//!
//! POST /orders ─► transact_once ── order, order.placed, key and response: one transaction ─► relay ─► kitchen
//! ```
//!
//! The example sends requests to itself and prints the responses. `place` handles the route, and `ApiError` maps errors
//! to status codes. See `book/src/idempotent-requests.md` for details and `examples/orders` for a larger application.
#![allow(missing_docs, reason = "SeaORM entities and aggregate roots are public")]

use axum::{
    Json, Router,
    body::Bytes,
    extract::State,
    http::{HeaderMap, StatusCode},
    response::{IntoResponse, Response},
    routing::post,
};
use outbox_runtime::{IdempotencyError, IdempotencyKey, SaveError, prelude::*, transact_once};
use sea_orm::{Database, Schema, Set, entity::prelude::*};
use sea_orm_migration::{MigrationTrait, MigratorTrait};
use tokio::net::TcpListener;
use tracing_subscriber::filter::LevelFilter;

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.placed", version = 1)]
pub struct OrderPlaced {
    pub dish: String,
}

#[aggregate(root = Order, name = "order", events(OrderPlaced))]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "orders")]
pub struct Model {
    #[sea_orm(primary_key)]
    pub id: i64,
    pub dish: String,
}

impl ActiveModelBehavior for ActiveModel {}

impl Order {
    fn place(OrderRequest { dish }: OrderRequest) -> Self {
        let mut order = Self::new(ActiveModel { dish: Set(dish.clone()), ..Default::default() });
        order.emit(OrderPlaced { dish });
        order
    }
}

#[derive(Clone, Debug, Deserialize)]
struct OrderRequest {
    dish: String,
}

/// Handles `POST /orders`.
///
/// Clients choose their keys, so a real service should include the authenticated customer in the key.
async fn place(State(db): State<DatabaseConnection>, headers: HeaderMap, body: Bytes) -> Result<Response, ApiError> {
    let key = headers.get("idempotency-key").and_then(|key| key.to_str().ok()).unwrap_or_default();
    let request: OrderRequest =
        serde_json::from_slice(&body).map_err(|error| ApiError(StatusCode::BAD_REQUEST, error.into()))?;
    let id = transact_once(&db, IdempotencyKey::new(key, &body), TxPolicy::default(), async move |tx| {
        Ok::<_, ApiError>(Order::place(request).save(tx).await?.id)
    })
    .await?;
    Ok((StatusCode::CREATED, Json(serde_json::json!({ "order": id }))).into_response())
}

/// An error with the HTTP status code to respond with.
struct ApiError(StatusCode, BoxError);

impl From<IdempotencyError> for ApiError {
    fn from(error: IdempotencyError) -> Self {
        let status = match error {
            IdempotencyError::Key { .. } => StatusCode::BAD_REQUEST,
            IdempotencyError::Reused { .. } => StatusCode::UNPROCESSABLE_ENTITY,
            // A retry would fail in the same way.
            IdempotencyError::TooLarge { .. } | IdempotencyError::Response(_) | IdempotencyError::Changed { .. } => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
            _ => StatusCode::SERVICE_UNAVAILABLE, // the client should retry with the same key
        };
        Self(status, error.into())
    }
}

impl From<SaveError> for ApiError {
    fn from(error: SaveError) -> Self {
        let status = match &error {
            SaveError::Payload { .. } => StatusCode::UNPROCESSABLE_ENTITY,
            _ => StatusCode::SERVICE_UNAVAILABLE, // the client should retry with the same key
        };
        Self(status, error.into())
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.0, self.1.to_string()).into_response()
    }
}

/// Posts an order and returns the response's status code and body.
async fn send(url: &str, key: &'static str, body: &'static str) -> Result<(u16, String), reqwest::Error> {
    let response = reqwest::Client::new().post(url).header("Idempotency-Key", key).body(body).send().await?;
    Ok((response.status().as_u16(), response.text().await?))
}

struct Migrator;

impl MigratorTrait for Migrator {
    fn migrations() -> Vec<Box<dyn MigrationTrait>> {
        outbox_runtime::migrations()
    }
}

#[tokio::main]
#[expect(clippy::print_stdout, reason = "the example prints its results")]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_max_level(LevelFilter::WARN).init();
    let db = Database::connect("sqlite::memory:").await?;
    Migrator::up(&db, None).await?;
    db.execute(&Schema::new(db.get_database_backend()).create_table_from_entity(Entity)).await?;

    let bus = LocalBus::new(["kitchen"])?;
    let kitchen = Consumer::builder(db.clone(), "kitchen").on(async |event: OrderEvent, _: Delivery, _: &Tx| {
        let OrderEvent::OrderPlaced(OrderPlaced { dish }) = event;
        println!("kitchen received order: {dish}");
        Ok(())
    });
    let mut kitchen_status = kitchen.status();
    tokio::spawn(kitchen.run(bus.source("kitchen")?));
    let relay = Relay::builder(db.clone(), bus).start().await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/orders", listener.local_addr()?);
    let app = Router::new().route("/orders", post(place)).with_state(db.clone());
    tokio::spawn(async move { axum::serve(listener, app).await });

    let (soup, cake) = (r#"{"dish":"soup"}"#, r#"{"dish":"cake"}"#);
    // Send a retry while the original request is still in flight.
    let (first, retry) = tokio::try_join!(send(&url, "8e03978e", soup), send(&url, "8e03978e", soup))?;
    let reused_key = send(&url, "8e03978e", cake).await?;
    let missing_key = send(&url, "", soup).await?;
    for (label, (status, text)) in
        [("soup", &first), ("soup again", &retry), ("cake, same key", &reused_key), ("soup, no key", &missing_key)]
    {
        println!("{label}: {status} {text}");
    }
    kitchen_status.wait_for(|status| status.applied >= 1).await?;
    relay.stop().await?;

    let orders = Entity::find().all(&db).await?;
    println!("orders placed: {}", orders.len());
    assert_eq!(first, retry, "a retry should return the original response");
    assert_eq!([first.0, reused_key.0, missing_key.0], [201, 422, 400]);
    assert_eq!(orders.len(), 1);
    Ok(())
}
