//! The ordering service: accepts orders over HTTP and tracks their reservation and billing status.

use std::env;

use axum::{
    Json, Router,
    body::Bytes,
    extract::{Path, State},
    http::{HeaderMap, StatusCode},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use orders_contracts::{BillWritten, ITEMS, OrderPlaced, StockReserved};
use outbox_runtime::{
    aggregate::{IdempotencyError, IdempotencyKey, SaveError, find_cause},
    prelude::*,
    transact_once,
    transport::StartFrom,
};
use sea_orm::{Set, entity::prelude::*};

use crate::service;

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
    fn place(OrderRequest { item, pieces, note, express }: OrderRequest, price: i64) -> Self {
        let (id, cents) = (Uuid::now_v7(), price * i64::from(pieces));
        let mut order = Self::new(ActiveModel {
            id: Set(id),
            item: Set(item.clone()),
            pieces: Set(pieces),
            cents: Set(cents),
            reserved: Set(false),
            bill: Set(None),
        });
        order.emit(OrderPlaced { order: id, item, pieces, cents, note, express });
        order
    }
}

#[derive(Clone, Debug, Deserialize)]
struct OrderRequest {
    item: String,
    pieces: i32,
    note: Option<String>,
    #[serde(default)]
    express: bool,
}

/// Handles `POST /orders`. Requests with the same `Idempotency-Key` create one order and return the same ID.
///
/// Clients choose their keys, so a real service should include the authenticated customer in the key.
async fn place(State(db): State<DatabaseConnection>, headers: HeaderMap, body: Bytes) -> Result<Response, ApiError> {
    let key = headers.get("idempotency-key").and_then(|key| key.to_str().ok());
    let key = key.ok_or_else(|| ApiError::new(StatusCode::BAD_REQUEST, "missing `Idempotency-Key` header"))?;
    let request: OrderRequest =
        serde_json::from_slice(&body).map_err(|error| ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, error))?;
    let price = ITEMS.iter().find(|(item, _)| *item == request.item).map(|(_, price)| *price);
    let Some(price) = price.filter(|_| (1..=100).contains(&request.pieces)) else {
        return Err(ApiError::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            "expected 1 to 100 pieces of coffee, sugar or tea",
        ));
    };
    let id = transact_once(&db, IdempotencyKey::new(key, &body), TxPolicy::default(), async move |tx| {
        Ok::<_, ApiError>(Order::place(request, price).save(tx).await?.id)
    })
    .await?;
    Ok((StatusCode::CREATED, Json(serde_json::json!({ "id": id }))).into_response())
}

/// Handles `GET /orders/{id}`.
async fn show(State(db): State<DatabaseConnection>, Path(id): Path<Uuid>) -> Result<Json<Model>, ApiError> {
    let order = Entity::find_by_id(id).one(&db).await;
    let order = order.map_err(|error| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, error))?;
    order.map(Json).ok_or_else(|| ApiError::new(StatusCode::NOT_FOUND, "order not found"))
}

/// An error with the HTTP status code to respond with.
struct ApiError(StatusCode, BoxError);

impl ApiError {
    fn new(status: StatusCode, error: impl Into<BoxError>) -> Self {
        Self(status, error.into())
    }
}

impl From<DbErr> for ApiError {
    fn from(error: DbErr) -> Self {
        let status = match find_cause::<IdempotencyError>(&error) {
            Some(IdempotencyError::Key { .. }) => StatusCode::BAD_REQUEST,
            Some(IdempotencyError::Reused { .. }) => StatusCode::UNPROCESSABLE_ENTITY,
            // The client should retry with the same key.
            Some(IdempotencyError::Store(_)) | None => StatusCode::SERVICE_UNAVAILABLE,
            // A retry would fail in the same way.
            Some(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, error)
    }
}

impl From<SaveError> for ApiError {
    fn from(error: SaveError) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, error)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.0, format!("{}\n", self.1)).into_response()
    }
}

#[derive(Debug, EventSet)]
enum ConsumedEvent {
    Reserved(StockReserved),
    Billed(BillWritten),
}

async fn update_status(event: ConsumedEvent, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let (ConsumedEvent::Reserved(StockReserved { order }) | ConsumedEvent::Billed(BillWritten { order, .. })) = &event;
    let mut order = Order::load(tx, *order).await?;
    match event {
        ConsumedEvent::Reserved(_) => order.reserved = Set(true),
        ConsumedEvent::Billed(BillWritten { bill, .. }) => order.bill = Set(Some(bill)),
    }
    order.save(tx).await?;
    Ok(())
}

pub async fn run() -> Result<(), BoxError> {
    let (db, nats) = (service::database("ordering", Entity).await?, service::nats().await?);
    let service = Service::builder(db.clone(), nats)
        .consumer("ordering", |consumer| consumer.start_from(StartFrom::Beginning).on(update_status));
    let app = Router::new().route("/orders", post(place)).route("/orders/{id}", get(show)).with_state(db);
    let address = env::var("ORDERS_ADDRESS").unwrap_or_else(|_| "127.0.0.1:3000".into());
    let listener = tokio::net::TcpListener::bind(address).await?;
    let service = service.start().await?;
    let server = axum::serve(listener, app).with_graceful_shutdown(async { drop(service::shutdown_signal().await) });
    Ok(service.run_until(server).await??)
}
