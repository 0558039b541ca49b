//! An HTTP service whose clients may ask twice: a request that comes again with its `Idempotency-Key` places no second order.
//!
//! ```text
//! cargo run -p axum-service
//!
//! POST /orders ─► transact_once ── order, order.placed, key and answer: one transaction ─► relay ─► kitchen
//! ```
//!
//! The program sends itself the requests and prints the answers. Where to read: `place` (the route), `Problem` (errors as
//! status codes), `main` (how it is put together). More in `book/src/requests.md`; `examples/orders` is a larger one.
#![allow(missing_docs, reason = "entities and roots are `pub`, as in a library")]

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
    fn place(Wish { dish }: Wish) -> Self {
        let mut order = Self::new(ActiveModel { dish: Set(dish.clone()), ..Default::default() });
        order.emit(OrderPlaced { dish });
        order
    }
}

#[derive(Clone, Debug, Deserialize)]
struct Wish {
    dish: String,
}

/// `POST /orders`. Clients choose their keys, so a service that knows its customers puts the customer into the key too.
async fn place(State(db): State<DatabaseConnection>, headers: HeaderMap, body: Bytes) -> Result<Response, Problem> {
    let key = headers.get("idempotency-key").and_then(|key| key.to_str().ok()).unwrap_or_default();
    let wish: Wish = serde_json::from_slice(&body).map_err(|error| Problem(StatusCode::BAD_REQUEST, error.into()))?;
    let id = transact_once(&db, IdempotencyKey::new(key, &body), TxPolicy::default(), async move |tx| {
        Ok::<_, Problem>(Order::place(wish).save(tx).await?.id)
    })
    .await?;
    Ok((StatusCode::CREATED, Json(serde_json::json!({ "order": id }))).into_response())
}

/// An error in the words of HTTP.
struct Problem(StatusCode, BoxError);

impl From<IdempotencyError> for Problem {
    fn from(error: IdempotencyError) -> Self {
        let status = match error {
            IdempotencyError::Key { .. } => StatusCode::BAD_REQUEST,
            IdempotencyError::Reused { .. } => StatusCode::UNPROCESSABLE_ENTITY,
            // A repeat would fare the same.
            IdempotencyError::TooLarge { .. } | IdempotencyError::Response(_) | IdempotencyError::Changed { .. } => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
            _ => StatusCode::SERVICE_UNAVAILABLE, // to be repeated, with the same key
        };
        Self(status, error.into())
    }
}

impl From<SaveError> for Problem {
    fn from(error: SaveError) -> Self {
        let status = match &error {
            SaveError::Payload { .. } => StatusCode::UNPROCESSABLE_ENTITY,
            _ => StatusCode::SERVICE_UNAVAILABLE, // to be repeated, with the same key
        };
        Self(status, error.into())
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        (self.0, self.1.to_string()).into_response()
    }
}

/// What a client does: status and text of the answer.
async fn send(url: &str, key: &'static str, body: &'static str) -> Result<(u16, String), reqwest::Error> {
    let answer = reqwest::Client::new().post(url).header("Idempotency-Key", key).body(body).send().await?;
    Ok((answer.status().as_u16(), answer.text().await?))
}

struct Tables;

impl MigratorTrait for Tables {
    fn migrations() -> Vec<Box<dyn MigrationTrait>> {
        outbox_runtime::migrations()
    }
}

#[tokio::main]
#[expect(clippy::print_stdout, reason = "this program's output")]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_max_level(LevelFilter::WARN).init();
    let db = Database::connect("sqlite::memory:").await?;
    Tables::up(&db, None).await?;
    db.execute(&Schema::new(db.get_database_backend()).create_table_from_entity(Entity)).await?;

    let bus = LocalBus::new(["kitchen"])?;
    let kitchen = Consumer::builder(db.clone(), "kitchen").on(async |event: OrderEvent, _: Delivery, _: &Tx| {
        let OrderEvent::OrderPlaced(OrderPlaced { dish }) = event;
        println!("the kitchen hears of: {dish}");
        Ok(())
    });
    let mut heard = kitchen.status();
    tokio::spawn(kitchen.run(bus.source("kitchen")?));
    let relay = Relay::builder(db.clone(), bus).start().await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/orders", listener.local_addr()?);
    let app = Router::new().route("/orders", post(place)).with_state(db.clone());
    tokio::spawn(async move { axum::serve(listener, app).await });

    let (soup, cake) = (r#"{"dish":"soup"}"#, r#"{"dish":"cake"}"#);
    // The first client does not wait for its answer before it asks again.
    let (first, again) = tokio::try_join!(send(&url, "8e03978e", soup), send(&url, "8e03978e", soup))?;
    let other = send(&url, "8e03978e", cake).await?;
    let without = send(&url, "", soup).await?;
    for (what, (status, text)) in
        [("soup", &first), ("soup again", &again), ("cake, same key", &other), ("soup, no key", &without)]
    {
        println!("{what}: {status} {text}");
    }
    heard.wait_for(|status| status.applied >= 1).await?;
    relay.stop().await?;

    let orders = Entity::find().all(&db).await?;
    println!("orders placed: {}", orders.len());
    assert_eq!(first, again, "a repeat gets the answer of the first");
    assert_eq!([first.0, other.0, without.0], [201, 422, 400]);
    assert_eq!(orders.len(), 1);
    Ok(())
}
