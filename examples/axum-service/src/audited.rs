//! The plain CRUD of `before.rs` with an audit trail, for which it declares no event. See `book/src/audit-trail.md`.

pub(crate) mod trail;

use axum::{
    Extension, Json, Router,
    extract::{Path, State},
    http::StatusCode,
    middleware, routing,
};
use entity::orders;
use outbox_runtime::{aggregate::SaveError, prelude::*};
use sea_orm::{ConnectionTrait, DatabaseConnection, Schema, Set};
use tokio::net::TcpListener;

#[aggregate(name = "orders", changes(dish, shipping, confirmed))]
struct Order {
    row: orders::Model,
}

async fn post_order(State(db): State<DatabaseConnection>, dish: String) -> Result<Json<i64>, StatusCode> {
    let row = orders::ActiveModel { dish: Set(dish), ..Default::default() };
    let order = Order::insert(&db, row).await.map_err(|error| status(&error))?; // Replaces `row.insert(&db)`.
    Ok(Json(order.id))
}

async fn put_shipping(State(db): State<DatabaseConnection>, Path(id): Path<i64>, shipping: String) -> StatusCode {
    let row = orders::ActiveModel { id: Set(id), shipping: Set(shipping), ..Default::default() };
    Order::update(&db, row).await.map_or_else(|error| status(&error), |_| StatusCode::NO_CONTENT)
}

async fn delete_order(State(db): State<DatabaseConnection>, Path(id): Path<i64>) -> StatusCode {
    match Order::delete_by_id(&db, id).await {
        Ok(true) => StatusCode::NO_CONTENT,
        Ok(false) => StatusCode::NOT_FOUND,
        Err(error) => status(&error),
    }
}

fn status(error: &SaveError) -> StatusCode {
    if matches!(error, SaveError::NotFound { .. }) { StatusCode::NOT_FOUND } else { StatusCode::INTERNAL_SERVER_ERROR }
}

pub(crate) async fn serve(
    db: DatabaseConnection,
    listener: TcpListener,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> anyhow::Result<()> {
    // A real service creates this table in a migration.
    let schema = Schema::new(db.get_database_backend());
    db.execute(&schema.create_table_from_entity(trail::entry::Entity)).await?;
    for index in schema.create_index_from_entity(trail::entry::Entity) {
        db.execute(&index).await?;
    }
    let app = Router::new()
        .route("/orders", routing::post(post_order))
        .route("/orders/{id}", routing::delete(delete_order))
        .route("/orders/{id}/shipping", routing::put(put_shipping))
        .layer(middleware::from_fn(trail::identify))
        // Stands for the service's authentication.
        .layer(Extension(trail::User { id: "ada".to_owned() }));
    outbox_runtime::migrate(&db).await?;
    let service = Service::builder(db.clone());
    let service = service.consumer("audit", |consumer| consumer.on(trail::record).on(trail::forget)).start().await?;
    let server = axum::serve(listener, app.with_state(db)).with_graceful_shutdown(shutdown);
    service.run_until(server).await??;
    Ok(())
}
