use axum::http::StatusCode;
use loco_rs::{controller::ErrorDetail, prelude::*};
use outbox_runtime::aggregate::{LoadError, ModifyError, SaveError};
use serde::Deserialize;

use crate::models::{orders::Order, tickets};

#[derive(Deserialize)]
struct PlaceParams {
    dish: String,
}

#[derive(Deserialize)]
struct ChangeParams {
    dish: String,
    /// The revision that the client last read.
    revision: i32,
}

async fn place(State(ctx): State<AppContext>, Json(params): Json<PlaceParams>) -> Result<Response> {
    let mut order = Order::place(params.dish);
    order.save(&ctx.db).await.map_err(DbErr::from)?;
    format::json(order)
}

// ANCHOR: transact
async fn change(
    State(ctx): State<AppContext>,
    Path(id): Path<i64>,
    Json(ChangeParams { dish, revision }): Json<ChangeParams>,
) -> Result<Response> {
    match Order::modify(&ctx.db, id, move |order| order.expect_version(revision).change(dish)).await {
        Ok(saved) => format::json(&*saved),
        Err(ModifyError::Load(LoadError::NotFound { .. })) => Err(Error::NotFound),
        Err(ModifyError::Save(SaveError::Conflict { .. })) => {
            Err(Error::CustomError(StatusCode::CONFLICT, ErrorDetail::new("conflict", "The order has changed")))
        }
        Err(error) => Err(DbErr::from(error).into()),
    }
}
// ANCHOR_END: transact

async fn list_tickets(State(ctx): State<AppContext>) -> Result<Response> {
    format::json(tickets::Entity::find().order_by_asc(tickets::Column::Id).all(&ctx.db).await?)
}

pub fn routes() -> Routes {
    Routes::new()
        .prefix("api")
        .add("/orders", post(place))
        .add("/orders/{id}", put(change))
        .add("/tickets", get(list_tickets))
}
