//! A fake HTTP payment gateway that counts charges and supports fault injection.

use std::{
    collections::HashMap,
    io,
    sync::{Arc, Mutex},
};

use axum::{
    Router,
    body::{Body, Bytes},
    extract::{Path, State},
    http::{HeaderMap, StatusCode},
    response::{IntoResponse as _, Response},
    routing::{get, post},
};
use futures_util::future::BoxFuture;
use futures_util::stream;
use outbox_runtime::consumer::effects::CallError;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, watch};
use uuid::Uuid;

/// The response to a successful charge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    pub number: u32,
    pub cents: i64,
}

/// A fault that affects one charge request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Applies the charge, then breaks the connection.
    Disconnects,
    /// Applies the charge, then withholds the response until [`Gateway::release`].
    Hangs,
    /// Declines the charge.
    Declines,
}

#[derive(Debug, Default)]
struct Ledger {
    /// The receipt and the number of charges per idempotency key.
    charges: HashMap<Uuid, (Receipt, u32)>,
    faults: Vec<Fault>,
}

#[derive(Clone, Debug)]
pub struct Gateway {
    ledger: Arc<Mutex<Ledger>>,
    requests: watch::Sender<u32>,
    lookups: watch::Sender<u32>,
    response_permits: Arc<Semaphore>,
    pub url: String,
}

impl Gateway {
    pub fn start() -> BoxFuture<'static, Self> {
        Box::pin(async move {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let gateway = Self {
                ledger: Arc::default(),
                requests: watch::Sender::new(0),
                lookups: watch::Sender::new(0),
                response_permits: Arc::new(Semaphore::new(0)),
                url: format!("http://{}", listener.local_addr().unwrap()),
            };
            let routes = Router::new()
                .route("/charges", post(charge))
                .route("/charges/{key}", get(find))
                .with_state(gateway.clone());
            tokio::spawn(async move { axum::serve(listener, routes).await });
            gateway
        })
    }

    pub fn client(&self) -> Client {
        Client::new(&self.url)
    }

    pub fn inject(&self, fault: Fault) {
        self.ledger.lock().unwrap().faults.push(fault);
    }

    pub fn release(&self) {
        self.response_permits.add_permits(100);
    }

    /// Returns the number of charges applied under `key`.
    pub fn charges(&self, key: Uuid) -> u32 {
        self.ledger.lock().unwrap().charges.get(&key).map_or(0, |(_, times)| *times)
    }

    /// Returns the number of charges applied under all keys.
    pub fn total(&self) -> u32 {
        self.ledger.lock().unwrap().charges.values().map(|(_, times)| times).sum()
    }

    /// Returns the numbers of charge requests and lookups received.
    pub fn request_counts(&self) -> (u32, u32) {
        (*self.requests.borrow(), *self.lookups.borrow())
    }

    pub async fn wait_for_requests(&self, count: u32) {
        self.requests.subscribe().wait_for(|requests| *requests >= count).await.unwrap();
    }
}

/// Applies a charge. Repeated keys are only deduplicated if the `deduplicate` header is present.
async fn charge(State(gateway): State<Gateway>, headers: HeaderMap, cents: String) -> Response {
    let key = headers["idempotency-key"].to_str().unwrap().parse().unwrap();
    let (receipt, fault) = {
        let mut ledger = gateway.ledger.lock().unwrap();
        let fault = ledger.faults.pop();
        if fault == Some(Fault::Declines) {
            gateway.requests.send_modify(|requests| *requests += 1);
            return StatusCode::PAYMENT_REQUIRED.into_response();
        }
        let number = u32::try_from(ledger.charges.len()).unwrap() + 1;
        let fresh = (Receipt { number, cents: cents.parse().unwrap() }, 0);
        let (receipt, times) = ledger.charges.entry(key).or_insert(fresh);
        if *times == 0 || !headers.contains_key("deduplicate") {
            *times += 1;
        }
        (receipt.clone(), fault)
    };
    gateway.requests.send_modify(|requests| *requests += 1);
    match fault {
        Some(Fault::Disconnects) => {
            Body::from_stream(stream::iter([Ok(Bytes::from_static(b"{")), Err(io::Error::other("disconnected"))]))
                .into_response()
        }
        Some(Fault::Hangs) => {
            gateway.response_permits.acquire().await.unwrap().forget();
            serde_json::to_string(&receipt).unwrap().into_response()
        }
        _ => serde_json::to_string(&receipt).unwrap().into_response(),
    }
}

async fn find(State(gateway): State<Gateway>, Path(key): Path<Uuid>) -> Response {
    gateway.lookups.send_modify(|lookups| *lookups += 1);
    match gateway.ledger.lock().unwrap().charges.get(&key) {
        Some((receipt, _)) => serde_json::to_string(receipt).unwrap().into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    }
}

/// An HTTP client for the gateway.
#[derive(Clone, Debug)]
pub struct Client {
    http: reqwest::Client,
    url: String,
}

impl Client {
    pub fn new(url: &str) -> Self {
        Self { http: reqwest::Client::new(), url: format!("{url}/charges") }
    }

    /// Charges at most once per key.
    pub async fn charge(&self, key: Uuid, cents: i64) -> Result<Receipt, CallError> {
        self.send(self.request(key, cents).header("deduplicate", "yes")).await
    }

    /// Charges on every call, even if the key was used before.
    pub async fn charge_always(&self, key: Uuid, cents: i64) -> Result<Receipt, CallError> {
        self.send(self.request(key, cents)).await
    }

    pub async fn find(&self, key: Uuid) -> Result<Option<Receipt>, CallError> {
        let response = self.http.get(format!("{}/{key}", self.url)).send().await?;
        if response.status() == reqwest::StatusCode::NOT_FOUND {
            return Ok(None);
        }
        Ok(Some(serde_json::from_str(&response.text().await?)?))
    }

    fn request(&self, key: Uuid, cents: i64) -> reqwest::RequestBuilder {
        self.http.post(&self.url).header("idempotency-key", key.to_string()).body(cents.to_string())
    }

    async fn send(&self, request: reqwest::RequestBuilder) -> Result<Receipt, CallError> {
        let response = request.send().await?;
        if response.status() == reqwest::StatusCode::PAYMENT_REQUIRED {
            return Err(CallError::rejected("declined"));
        }
        Ok(serde_json::from_str(&response.error_for_status()?.text().await?)?)
    }
}
