//! Adds events to an HTTP service without changing its generated entities.
//!
//! ```text
//! cargo run -p axum-service
//!
//! POST /orders ─► order and order.placed, in one transaction ─► feed ─► kitchen ─► ticket
//! ```
//!
//! `before.rs` is plain CRUD, `after.rs` adds an event to its write, `roots.rs` writes through a root, and
//! `idempotent.rs` makes retries safe. `audited.rs` instead records who changed what, without declaring an event. This
//! file serves them in turn and sends requests to them. See `book/src/adding-to-an-existing-service.md`.
#![expect(clippy::print_stdout, reason = "the example prints its results")]

mod after;
mod audited;
mod before;
mod idempotent;
mod roots;

use std::time::{Duration, SystemTime};

use axum::{Router, routing::post};
use entity::{orders, tickets};
use sea_orm::{
    ColumnTrait, ConnectionTrait, Database, DatabaseConnection, EntityTrait, PaginatorTrait, QueryFilter, QueryOrder,
};
use tokio::{net::TcpListener, sync::oneshot};
use tracing_subscriber::filter::LevelFilter;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns a listener on a free port, and its URL.
async fn listen() -> std::io::Result<(TcpListener, String)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    Ok((listener, url))
}

async fn wait_until_ready(url: &str) -> Result<(), reqwest::Error> {
    while !reqwest::get(format!("{url}/ready")).await?.status().is_success() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Posts an order and returns the response's status code and body.
async fn send(url: &str, key: &'static str, dish: &'static str) -> Result<(u16, String), reqwest::Error> {
    let request = reqwest::Client::new().post(format!("{url}/orders")).header("Idempotency-Key", key);
    let response = request.body(dish).send().await?;
    let status = response.status().as_u16();
    let text = response.text().await?;
    println!("{dish} with key {key:?}: {status} {text}");
    Ok((status, text))
}

/// Sends four requests to the idempotent route, which place one order.
async fn send_retries(db: &DatabaseConnection) -> anyhow::Result<()> {
    let (listener, url) = listen().await?;
    let app = Router::new().route("/orders", post(idempotent::post_order)).with_state(db.clone());
    tokio::spawn(async move { axum::serve(listener, app).await });

    // Send a retry while the original request is still in flight.
    let (first, retry) = tokio::try_join!(send(&url, "8e03978e", "soup"), send(&url, "8e03978e", "soup"))?;
    let reused_key = send(&url, "8e03978e", "cake").await?;
    let missing_key = send(&url, "", "soup").await?;
    assert_eq!(first, retry, "a retry should return the original response");
    assert_eq!([first.0, reused_key.0, missing_key.0], [201, 422, 400]);
    assert!(reused_key.1.starts_with("idempotency key") && missing_key.1.starts_with("invalid idempotency key"));
    Ok(())
}

/// Places, changes and cancels an order on a new database, and prints its audit trail.
async fn show_audit_trail() -> anyhow::Result<()> {
    use audited::trail::entry;

    let db = Database::connect("sqlite::memory:").await?;
    db.execute_unprepared(include_str!("../schema.sql")).await?;
    let (listener, url) = listen().await?;
    let (stop, stopped) = oneshot::channel::<()>();
    let server = Box::pin(audited::serve(db.clone(), listener, async { stopped.await.unwrap_or_default() }));
    let client = async {
        assert_eq!(send(&url, "", "stew").await?.0, 200);
        let (client, order) = (reqwest::Client::new(), format!("{url}/orders/1"));
        client.put(format!("{order}/shipping")).body("express").send().await?.error_for_status()?;
        client.delete(&order).send().await?.error_for_status()?;
        assert_eq!(client.delete(&order).send().await?.status(), 404);
        while entry::Entity::find().count(&db).await? < 3 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        drop(stop);
        anyhow::Ok(())
    };
    tokio::try_join!(server, client)?;

    let entries = entry::Entity::find().filter(entry::Column::Actor.eq("ada")).order_by_asc(entry::Column::Id);
    let entries = entries.all(&db).await?;
    for entry in &entries {
        println!("ada: {} {} {}", entry.action, entry.subject, entry.details);
    }
    let actions: Vec<_> = entries.iter().map(|entry| entry.action.as_str()).collect();
    assert_eq!(actions, ["orders.created", "orders.updated", "orders.deleted"]);
    let shipping = serde_json::json!({ "shipping": { "old": "free", "new": "express" } });
    assert!(entries.iter().any(|entry| entry.details == shipping), "the old value should be the column's default");
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_max_level(LevelFilter::WARN).init();
    let started = SystemTime::now() - Duration::from_secs(1); // SQLite stores whole seconds.
    let db = Database::connect("sqlite::memory:").await?;
    db.execute_unprepared(include_str!("../schema.sql")).await?;

    let (listener, url) = listen().await?;
    tokio::spawn(before::serve(db.clone(), listener, std::future::pending()));
    assert_eq!(send(&url, "", "bread").await?.0, 200);

    let (listener, url) = listen().await?;
    let (stop, stopped) = oneshot::channel::<()>();
    let server = Box::pin(after::serve(db.clone(), listener, async { stopped.await.unwrap_or_default() }));
    let client = async {
        wait_until_ready(&url).await?;
        assert_eq!(send(&url, "", "salad").await?.0, 200);
        send_retries(&db).await?;
        while tickets::Entity::find().count(&db).await? < 2 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        drop(stop);
        anyhow::Ok(())
    };
    tokio::try_join!(server, client)?;

    let (listener, url) = listen().await?;
    let (stop, stopped) = oneshot::channel::<()>();
    let server = Box::pin(roots::serve(db.clone(), listener, async { stopped.await.unwrap_or_default() }));
    let client = async {
        wait_until_ready(&url).await?;
        assert_eq!(send(&url, "", "pie").await?.0, 200);
        let confirmed = orders::Entity::find().filter(orders::Column::Confirmed.eq(true));
        while tickets::Entity::find().count(&db).await? < 3 || confirmed.clone().count(&db).await? < 3 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        drop(stop);
        anyhow::Ok(())
    };
    tokio::try_join!(server, client)?;

    let orders = orders::Entity::find().all(&db).await?;
    let tickets = tickets::Entity::find().count(&db).await?;
    println!("orders placed: {}, kitchen tickets: {tickets}", orders.len());
    assert_eq!((orders.len(), tickets), (4, 3), "only the order from before the outbox should have no ticket");
    for order in orders {
        let is_recent = (started..=SystemTime::now()).contains(&SystemTime::from(order.created_at));
        assert!(order.cutlery && order.shipping == "free" && is_recent, "{order:?} should have the column defaults");
        assert_eq!(order.confirmed, order.dish != "bread", "only orders with an event should be confirmed");
    }
    Box::pin(show_audit_trail()).await
}
