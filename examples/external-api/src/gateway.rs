//! A fake payment gateway. `POST /charges` charges once per `Idempotency-Key` and returns the same receipt for retries.
//! It never responds to the first request, which simulates a lost response.

use std::{future::pending, io, sync::Arc};

use axum::{
    Router,
    extract::State,
    http::{HeaderMap, HeaderValue},
    routing::post,
};
use tokio::{net::TcpListener, sync::Mutex};

#[derive(Clone, Default)]
pub struct Gateway(Arc<Mutex<Ledger>>);

#[derive(Default)]
struct Ledger {
    calls: usize,
    /// The idempotency key of each charge.
    charges: Vec<Option<HeaderValue>>,
}

impl Gateway {
    /// Starts the server on a free port and returns the URL of the endpoint.
    pub async fn serve(self) -> io::Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}/charges", listener.local_addr()?);
        let app = Router::new().route("/charges", post(charge)).with_state(self);
        tokio::spawn(async move { axum::serve(listener, app).await });
        Ok(url)
    }

    /// Returns the number of requests and the number of charges.
    pub async fn counts(&self) -> (usize, usize) {
        let ledger = self.0.lock().await;
        (ledger.calls, ledger.charges.len())
    }
}

/// Records the charge and responds with its receipt number.
async fn charge(State(gateway): State<Gateway>, headers: HeaderMap) -> String {
    let key = headers.get("idempotency-key").cloned();
    let mut ledger = gateway.0.lock().await;
    ledger.calls += 1;
    let is_first_call = ledger.calls == 1;
    // Requests without a key are never deduplicated.
    let existing = ledger.charges.iter().position(|charged| key.is_some() && *charged == key);
    let index = existing.unwrap_or_else(|| {
        ledger.charges.push(key);
        ledger.charges.len() - 1
    });
    drop(ledger);
    if is_first_call {
        pending::<()>().await;
    }
    (index + 1).to_string()
}
