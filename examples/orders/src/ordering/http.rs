//! The HTTP API. A client can safely retry every request.

use anyhow::anyhow;
use axum::{
    Json, Router,
    body::Bytes,
    extract::{Path, State},
    http::{HeaderMap, StatusCode},
    response::{IntoResponse, Response},
    routing::{get, post, put},
};
use chrono::TimeDelta;
use outbox_runtime::{
    aggregate::{IdempotencyError, IdempotencyKey, LoadError, SaveError},
    prelude::*,
    transact_once,
};
use sea_orm::{DatabaseConnection, DbErr, EntityTrait as _, QueryOrder as _};
use serde_json::{Value, json};
use uuid::Uuid;

use super::{
    buyer::Buyer,
    order::{Order, OrderError, Shipping},
    sales,
};

const MAX_PAYMENT_SECONDS: u32 = 15 * 60;

pub fn routes(db: DatabaseConnection) -> Router {
    Router::new()
        .route("/orders", post(place))
        .route("/orders/{id}", get(show))
        .route("/orders/{id}/payment", put(pay))
        .route("/sales", get(list_sales))
        .with_state(db)
}

#[derive(Clone, Debug, Deserialize)]
struct OrderRequest {
    /// The buyer's user name. A real service would authenticate it.
    buyer: String,
    /// Each item with its quantity, such as `[["tea", 2], ["sugar", 1]]`.
    items: Vec<(String, i32)>,
    #[serde(flatten)]
    shipping: Shipping,
    /// Shortens the payment period, to demonstrate a cancellation.
    payment_seconds: Option<u32>,
}

/// Handles `POST /orders`. Requests with the same `Idempotency-Key` create one order and return the same ID.
///
/// Clients choose their keys, so a real service should include the authenticated buyer in the key.
async fn place(State(db): State<DatabaseConnection>, headers: HeaderMap, body: Bytes) -> Result<Response, ApiError> {
    let key = headers.get("idempotency-key").and_then(|key| key.to_str().ok());
    let key = key.ok_or_else(|| ApiError::new(StatusCode::BAD_REQUEST, anyhow!("missing `Idempotency-Key` header")))?;
    let request: OrderRequest =
        serde_json::from_slice(&body).map_err(|error| ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, error))?;
    let seconds = request.payment_seconds.unwrap_or(MAX_PAYMENT_SECONDS).min(MAX_PAYMENT_SECONDS);
    let pay_by = outbox_runtime::now() + TimeDelta::seconds(seconds.into());
    let placing = transact_once(&db, IdempotencyKey::new(key, &body), async move |tx| {
        let buyer = Buyer::find_or_register(tx, request.buyer).await?;
        let mut order = Order::place(buyer.id, request.items, request.shipping, pay_by)?;
        Ok::<_, ApiError>(order.save(tx).await?.id)
    });
    let id = placing.await?;
    Ok((StatusCode::CREATED, Json(json!({ "id": id }))).into_response())
}

/// Handles `PUT /orders/{id}/payment`, which a payment provider would call.
async fn pay(State(db): State<DatabaseConnection>, Path(id): Path<Uuid>) -> Result<StatusCode, ApiError> {
    match Order::modify(&db, id, Order::pay).await {
        Ok(_) => Ok(StatusCode::NO_CONTENT),
        Err(ModifyError::Rejected(error)) => Err(error.into()),
        Err(ModifyError::Load(error)) => Err(error.into()),
        Err(ModifyError::Save(error)) => Err(error.into()),
    }
}

/// Handles `GET /orders/{id}`.
async fn show(State(db): State<DatabaseConnection>, Path(id): Path<Uuid>) -> Result<Json<Value>, ApiError> {
    let order = Order::read(&db, id).await?;
    let items: Vec<_> = order.lines().iter().map(|line| (&line.item, line.pieces)).collect();
    Ok(Json(json!({
        "id": id,
        "buyer": order.buyer_id,
        "items": items,
        "cents": order.total_cents(),
        "status": order.status,
        "bill": order.bill,
        "settled": order.is_settled(),
    })))
}

/// Handles `GET /sales`.
async fn list_sales(State(db): State<DatabaseConnection>) -> Result<Json<Vec<sales::Model>>, ApiError> {
    Ok(Json(sales::Entity::find().order_by_asc(sales::Column::Item).all(&db).await?))
}

/// An error with the HTTP status code to respond with.
struct ApiError(StatusCode, anyhow::Error);

impl ApiError {
    fn new(status: StatusCode, error: impl Into<anyhow::Error>) -> Self {
        Self(status, error.into())
    }
}

impl From<DbErr> for ApiError {
    fn from(error: DbErr) -> Self {
        // The client should retry with the same key.
        Self::new(StatusCode::SERVICE_UNAVAILABLE, error)
    }
}

impl From<IdempotencyError> for ApiError {
    fn from(error: IdempotencyError) -> Self {
        let status = match error {
            IdempotencyError::Key { .. } => StatusCode::BAD_REQUEST,
            IdempotencyError::Erased { .. } => StatusCode::GONE,
            IdempotencyError::Reused { .. } => StatusCode::UNPROCESSABLE_ENTITY,
            IdempotencyError::Store(_) => StatusCode::SERVICE_UNAVAILABLE,
            // A retry would fail in the same way.
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, error)
    }
}

impl From<OrderError> for ApiError {
    fn from(error: OrderError) -> Self {
        let status = match error {
            OrderError::Cancelled => StatusCode::CONFLICT,
            _ => StatusCode::UNPROCESSABLE_ENTITY,
        };
        Self::new(status, error)
    }
}

impl From<LoadError> for ApiError {
    fn from(error: LoadError) -> Self {
        let status = match error {
            LoadError::NotFound { .. } => StatusCode::NOT_FOUND,
            _ => StatusCode::SERVICE_UNAVAILABLE,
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
