//! Takes orders over HTTP, and hears what became of them.

use std::env;

use axum::{
    Json, Router,
    body::Bytes,
    extract::{Path, State},
    http::{HeaderMap, StatusCode},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use outbox_runtime::{
    IdempotencyError, IdempotencyKey, NatsPublisher, NatsSource, SaveError, prelude::*, transact_once,
};
use sea_orm::{Set, entity::prelude::*};

use crate::{
    events::{BillWritten, ITEMS, OrderPlaced, StockReserved},
    service,
};

#[aggregate(root = Order, name = "order", events(OrderPlaced))]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, DeriveEntityModel)]
#[sea_orm(table_name = "orders")]
pub struct Model {
    #[sea_orm(primary_key, auto_increment = false)]
    pub id: Uuid,
    pub item: String,
    pub pieces: i32,
    pub cents: i64,
    pub reserved: bool,
    pub bill: Option<i64>,
}

impl ActiveModelBehavior for ActiveModel {}

impl Order {
    fn place(Wish { item, pieces }: Wish, price: i64) -> Self {
        let (id, cents) = (Uuid::now_v7(), price * i64::from(pieces));
        let mut order = Self::new(ActiveModel {
            id: Set(id),
            item: Set(item.clone()),
            pieces: Set(pieces),
            cents: Set(cents),
            reserved: Set(false),
            bill: Set(None),
        });
        order.emit(OrderPlaced { order: id, item, pieces, cents });
        order
    }
}

#[derive(Clone, Debug, Deserialize)]
struct Wish {
    item: String,
    pieces: i32,
}

/// `POST /orders`: sent twice with the same `Idempotency-Key` it is one order, and both get its id. A service with customers
/// puts the customer into the key too.
async fn place(State(db): State<DatabaseConnection>, headers: HeaderMap, body: Bytes) -> Result<Response, Problem> {
    let key = headers.get("idempotency-key").and_then(|key| key.to_str().ok());
    let key = key.ok_or_else(|| Problem::new(StatusCode::BAD_REQUEST, "give the request an `Idempotency-Key`"))?;
    let wish: Wish =
        serde_json::from_slice(&body).map_err(|error| Problem::new(StatusCode::UNPROCESSABLE_ENTITY, error))?;
    let price = ITEMS.iter().find(|(item, _)| *item == wish.item).map(|(_, price)| *price);
    let Some(price) = price.filter(|_| (1..=100).contains(&wish.pieces)) else {
        return Err(Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "1 to 100 pieces of coffee, sugar or tea"));
    };
    let id = transact_once(&db, IdempotencyKey::new(key, &body), TxPolicy::default(), async move |tx| {
        Ok::<_, Problem>(Order::place(wish, price).save(tx).await?.id)
    })
    .await?;
    Ok((StatusCode::CREATED, Json(serde_json::json!({ "id": id }))).into_response())
}

/// `GET /orders/{id}`
async fn show(State(db): State<DatabaseConnection>, Path(id): Path<Uuid>) -> Result<Json<Model>, Problem> {
    let order = Entity::find_by_id(id).one(&db).await;
    let order = order.map_err(|error| Problem::new(StatusCode::SERVICE_UNAVAILABLE, error))?;
    order.map(Json).ok_or_else(|| Problem::new(StatusCode::NOT_FOUND, "there is no such order"))
}

/// An error in the words of HTTP.
struct Problem(StatusCode, BoxError);

impl Problem {
    fn new(status: StatusCode, error: impl Into<BoxError>) -> Self {
        Self(status, error.into())
    }
}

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
        Self::new(status, error)
    }
}

impl From<SaveError> for Problem {
    fn from(error: SaveError) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, error)
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        (self.0, format!("{}\n", self.1)).into_response()
    }
}

#[derive(Debug, EventSet)]
enum Heard {
    Reserved(StockReserved),
    Billed(BillWritten),
}

async fn mark(event: Heard, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let (Heard::Reserved(StockReserved { order }) | Heard::Billed(BillWritten { order, .. })) = &event;
    let mut order = Order::load(tx, *order).await?;
    match event {
        Heard::Reserved(_) => order.reserved = Set(true),
        Heard::Billed(BillWritten { bill, .. }) => order.bill = Set(Some(bill)),
    }
    order.save(tx).await?;
    Ok(())
}

pub async fn run() -> Result<(), BoxError> {
    let (db, nats) = (service::database("ordering", Entity).await?, service::nats().await?);
    let relay = Relay::builder(db.clone(), NatsPublisher::new(nats.clone())).start().await?;
    let marking = Consumer::builder(db.clone(), "ordering").on(mark);
    let app = Router::new().route("/orders", post(place)).route("/orders/{id}", get(show)).with_state(db);
    let address = env::var("ORDERS_ADDRESS").unwrap_or_else(|_| "127.0.0.1:3000".into());
    let listener = tokio::net::TcpListener::bind(address).await?;
    tokio::select! {
        ended = marking.run_until(NatsSource::new(nats, "ordering"), service::end()) => ended?,
        ended = async { axum::serve(listener, app).await } => ended?,
    }
    Ok(relay.stop().await?)
}
