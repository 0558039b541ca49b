//! The service as plain CRUD, for comparison with `after.rs`.

use axum::{Json, Router, extract::State, http::StatusCode, routing};
use sea_orm::{ActiveModelTrait, DatabaseConnection, DbErr, Set};
use tokio::net::TcpListener;

use crate::entity;

async fn place_order(db: &DatabaseConnection, dish: String) -> Result<i64, DbErr> {
    let row = entity::orders::ActiveModel { dish: Set(dish), ..Default::default() };
    Ok(row.insert(db).await?.id)
}

async fn post_order(State(db): State<DatabaseConnection>, dish: String) -> Result<Json<i64>, StatusCode> {
    place_order(&db, dish).await.map(Json).map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
}

pub(crate) async fn serve(
    db: DatabaseConnection,
    listener: TcpListener,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> anyhow::Result<()> {
    let app = Router::new().route("/orders", routing::post(post_order));
    let server = axum::serve(listener, app.with_state(db)).with_graceful_shutdown(shutdown);
    server.await?;
    Ok(())
}
