//! The service as plain CRUD, for comparison with `after.rs`.

use axum::{Json, Router, extract::State, http::StatusCode, routing};
use sea_orm::{ActiveModelTrait, DatabaseConnection, DbErr, Set};
use tokio::net::TcpListener;

#[derive(Clone)]
struct Shop {
    db: DatabaseConnection,
}

impl Shop {
    async fn place_order(&self, dish: &str) -> Result<i64, DbErr> {
        let row = entity::orders::ActiveModel { dish: Set(dish.to_owned()), ..Default::default() };
        Ok(row.insert(&self.db).await?.id)
    }
}

async fn post_order(State(shop): State<Shop>, dish: String) -> Result<Json<i64>, StatusCode> {
    shop.place_order(&dish).await.map(Json).map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
}

pub(crate) async fn serve(
    db: DatabaseConnection,
    listener: TcpListener,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> anyhow::Result<()> {
    let app = Router::new().route("/orders", routing::post(post_order));
    let server = axum::serve(listener, app.with_state(Shop { db })).with_graceful_shutdown(shutdown);
    server.await?;
    Ok(())
}
