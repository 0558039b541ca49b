use axum::http::StatusCode;
use loco_rs::{controller::ErrorDetail, prelude::*};
use outbox_runtime::{
    Tx,
    aggregate::{SaveError, TxPolicy, find_cause},
    transact,
};
use serde::Deserialize;

use crate::models::{orders::Order, tickets};

#[derive(Deserialize)]
struct PlaceParams {
    dish: String,
}

#[derive(Clone, Deserialize)]
struct ChangeParams {
    dish: String,
    /// The revision that the client last read.
    revision: i32,
}

async fn place(State(ctx): State<AppContext>, Json(params): Json<PlaceParams>) -> Result<Response> {
    let saved = Order::place(params.dish).save(&ctx.db).await.map_err(DbErr::from)?;
    format::json(&*saved)
}

// ANCHOR: transact
async fn change(
    State(ctx): State<AppContext>,
    Path(id): Path<i64>,
    Json(params): Json<ChangeParams>,
) -> Result<Response> {
    let saved = transact(&ctx.db, TxPolicy::default(), async move |tx: &Tx| -> Result<_> {
        let mut order = Order::find(tx, id).await.map_err(DbErr::from)?.ok_or(Error::NotFound)?;
        order.revision = Set(params.revision);
        order.change(params.dish);
        Ok(order.save(tx).await.map_err(DbErr::from)?)
    })
    .await
    .map_err(map_conflict)?;
    format::json(&*saved)
}

fn map_conflict(error: Error) -> Error {
    if matches!(find_cause::<SaveError>(&error), Some(SaveError::Conflict { .. })) {
        return Error::CustomError(StatusCode::CONFLICT, ErrorDetail::new("conflict", "The order has changed"));
    }
    error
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
