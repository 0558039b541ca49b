//! A payment gateway that speaks HTTP, counts what it charges, and fails as it is told.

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
use futures_util::stream;
use outbox_runtime::CallError;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, watch};
use uuid::Uuid;

/// What the gateway answers to a charge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    pub number: u32,
    pub cents: i64,
}

/// What becomes of the next order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// It is charged, and the connection breaks.
    HangsUp,
    /// It is charged, and the answer comes when [`Gateway::release`] says so.
    Hangs,
    /// It is declined.
    Declines,
}

#[derive(Debug, Default)]
struct Books {
    /// By key, each with its number of charges.
    charges: HashMap<Uuid, (Receipt, u32)>,
    faults: Vec<Fault>,
}

#[derive(Clone, Debug)]
pub struct Gateway {
    books: Arc<Mutex<Books>>,
    orders: watch::Sender<u32>,
    questions: watch::Sender<u32>,
    held: Arc<Semaphore>,
    pub url: String,
}

impl Gateway {
    pub async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let gateway = Self {
            books: Arc::default(),
            orders: watch::Sender::new(0),
            questions: watch::Sender::new(0),
            held: Arc::new(Semaphore::new(0)),
            url: format!("http://{}", listener.local_addr().unwrap()),
        };
        let routes = Router::new()
            .route("/charges", post(charge))
            .route("/charges/{key}", get(find))
            .with_state(gateway.clone());
        tokio::spawn(async move { axum::serve(listener, routes).await });
        gateway
    }

    pub fn client(&self) -> Client {
        Client::new(&self.url)
    }

    pub fn next(&self, fault: Fault) {
        self.books.lock().unwrap().faults.push(fault);
    }

    pub fn release(&self) {
        self.held.add_permits(100);
    }

    /// How often it was charged under this key.
    pub fn charges(&self, key: Uuid) -> u32 {
        self.books.lock().unwrap().charges.get(&key).map_or(0, |(_, times)| *times)
    }

    /// All charges under all keys.
    pub fn total(&self) -> u32 {
        self.books.lock().unwrap().charges.values().map(|(_, times)| times).sum()
    }

    /// Orders and questions that have reached it.
    pub fn heard(&self) -> (u32, u32) {
        (*self.orders.borrow(), *self.questions.borrow())
    }

    pub async fn wait_for_orders(&self, count: u32) {
        self.orders.subscribe().wait_for(|orders| *orders >= count).await.unwrap();
    }
}

/// With the header `honour` it knows a key again; without, it charges each time.
async fn charge(State(gateway): State<Gateway>, headers: HeaderMap, cents: String) -> Response {
    let key = headers["idempotency-key"].to_str().unwrap().parse().unwrap();
    let (receipt, fault) = {
        let mut books = gateway.books.lock().unwrap();
        let fault = books.faults.pop();
        if fault == Some(Fault::Declines) {
            gateway.orders.send_modify(|orders| *orders += 1);
            return StatusCode::PAYMENT_REQUIRED.into_response();
        }
        let number = u32::try_from(books.charges.len()).unwrap() + 1;
        let fresh = (Receipt { number, cents: cents.parse().unwrap() }, 0);
        let (receipt, times) = books.charges.entry(key).or_insert(fresh);
        if *times == 0 || !headers.contains_key("honour") {
            *times += 1;
        }
        (receipt.clone(), fault)
    };
    gateway.orders.send_modify(|orders| *orders += 1);
    match fault {
        Some(Fault::HangsUp) => {
            Body::from_stream(stream::iter([Ok(Bytes::from_static(b"{")), Err(io::Error::other("gone"))]))
                .into_response()
        }
        Some(Fault::Hangs) => {
            gateway.held.acquire().await.unwrap().forget();
            serde_json::to_string(&receipt).unwrap().into_response()
        }
        _ => serde_json::to_string(&receipt).unwrap().into_response(),
    }
}

async fn find(State(gateway): State<Gateway>, Path(key): Path<Uuid>) -> Response {
    gateway.questions.send_modify(|questions| *questions += 1);
    match gateway.books.lock().unwrap().charges.get(&key) {
        Some((receipt, _)) => serde_json::to_string(receipt).unwrap().into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    }
}

/// As a program calls it.
#[derive(Clone, Debug)]
pub struct Client {
    http: reqwest::Client,
    url: String,
}

impl Client {
    pub fn new(url: &str) -> Self {
        Self { http: reqwest::Client::new(), url: format!("{url}/charges") }
    }

    /// Under a key that the gateway knows again.
    pub async fn charge(&self, key: Uuid, cents: i64) -> Result<Receipt, CallError> {
        self.send(self.order(key, cents).header("honour", "yes")).await
    }

    /// Once more each time.
    pub async fn charge_anew(&self, key: Uuid, cents: i64) -> Result<Receipt, CallError> {
        self.send(self.order(key, cents)).await
    }

    pub async fn find(&self, key: Uuid) -> Result<Option<Receipt>, CallError> {
        let response = self.http.get(format!("{}/{key}", self.url)).send().await?;
        if response.status() == reqwest::StatusCode::NOT_FOUND {
            return Ok(None);
        }
        Ok(Some(serde_json::from_str(&response.text().await?)?))
    }

    fn order(&self, key: Uuid, cents: i64) -> reqwest::RequestBuilder {
        self.http.post(&self.url).header("idempotency-key", key.to_string()).body(cents.to_string())
    }

    async fn send(&self, order: reqwest::RequestBuilder) -> Result<Receipt, CallError> {
        let response = order.send().await?;
        if response.status() == reqwest::StatusCode::PAYMENT_REQUIRED {
            return Err(CallError::rejected("declined"));
        }
        Ok(serde_json::from_str(&response.error_for_status()?.text().await?)?)
    }
}
