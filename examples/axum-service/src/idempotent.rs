//! A route on which a retry with the same `Idempotency-Key` does not place a second order.
//!
//! The order, its event, the key and the response are stored in one transaction.

use axum::{
    Json,
    extract::State,
    http::{HeaderMap, StatusCode},
    response::{IntoResponse, Response},
};
use outbox_runtime::{
    aggregate::{IdempotencyError, IdempotencyKey, SaveError},
    prelude::*,
    transact_once,
};
use sea_orm::{ActiveModelTrait, DatabaseConnection, DbErr, Set};

use crate::after::{Order, OrderPlaced};

/// Handles `POST /orders`.
///
/// Clients choose their keys, so a real service should include the authenticated customer in the key.
pub(crate) async fn post_order(
    State(db): State<DatabaseConnection>,
    headers: HeaderMap,
    dish: String,
) -> Result<Response, ApiError> {
    let key = headers.get("idempotency-key").and_then(|key| key.to_str().ok()).unwrap_or_default();
    let key = IdempotencyKey::new(key, &dish);
    let id = transact_once(&db, key, async move |tx| {
        let order = entity::orders::ActiveModel { dish: Set(dish), ..Default::default() }.insert(tx).await?;
        Order::append(tx, order.id, OrderPlaced { dish: order.dish }).await?;
        Ok::<_, ApiError>(order.id)
    })
    .await?;
    Ok((StatusCode::CREATED, Json(serde_json::json!({ "order": id }))).into_response())
}

/// An error with the HTTP status code to respond with.
pub(crate) struct ApiError(StatusCode, anyhow::Error);

impl From<DbErr> for ApiError {
    fn from(error: DbErr) -> Self {
        // The client should retry with the same key.
        Self(StatusCode::SERVICE_UNAVAILABLE, error.into())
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
