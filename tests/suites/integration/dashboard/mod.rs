//! The dashboard, tested over HTTP. `browser` drives it with Chromium.

mod attempts;
mod audit;
mod browser;
mod consumers;
mod follow;
mod groups;
mod memory;
mod repairs;
mod replaced;
mod search;
mod security;
mod shards;
mod subscriptions;
mod timers;

use axum::{Router, http::request::Parts};
use outbox_dashboard::{Access, Dashboard};
use outbox_runtime::{
    Consumer, Delivery, Envelope, Tx,
    admin::{self, repair},
    consumer::permanent,
    prelude::*,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, TestDb,
    consumer::{Broker, event_of, until},
};
use reqwest::{RequestBuilder, Url, redirect::Policy};
use sea_orm::DatabaseConnection;
use serde_json::json;
use tokio::{net::TcpListener, sync::watch};

const PAGES: [&str; 8] = ["overview", "events", "parked", "timers", "sagas", "subscriptions", "catalogue", "audit"];
const SECRET: &str = "4111-secret";

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "card.charged", version = 1, redact(number))]
pub struct CardCharged {
    pub cents: i64,
    pub number: String,
    pub note: String,
}

#[aggregate(name = "card", key = String, events(CardCharged))]
pub struct Card;

fn charge(card: &str, sequence: i64, cents: i64) -> Envelope {
    let mut event = event_of("card.charged", 1, card, sequence);
    event.payload = json!({ "cents": cents, "number": SECRET, "note": "<script>payload</script>" });
    event
}

/// The consumer `billing`, which quarantines negative amounts.
struct Billing {
    broker: Broker,
    status: watch::Receiver<outbox_runtime::consumer::ConsumerStatus>,
    task: tokio::task::JoinHandle<Result<(), outbox_runtime::consumer::ConsumerError>>,
}

impl Billing {
    fn start(db: &TestDb) -> Self {
        let consumer =
            Consumer::builder(db.conn.clone(), "billing").on(async |event: CardCharged, _: Delivery, _: &Tx| {
                anyhow::ensure!(event.cents >= 0, permanent(format!("<script>error</script> {}", event.number)));
                Ok(())
            });
        let (broker, source) = Broker::new();
        let status = consumer.status();
        Self { broker, status, task: tokio::spawn(consumer.run(source)) }
    }

    /// Quarantines the first event of `card` and returns its ID. A second event waits behind it.
    async fn poison(&mut self, card: &str) -> String {
        let first = charge(card, 1, -1);
        let expected = self.status.borrow().quarantined + 1;
        self.broker.settle(&first).await;
        self.broker.settle(&charge(card, 2, 5)).await;
        until(&mut self.status, |status| status.quarantined == expected).await;
        first.context.event_id.to_string()
    }

    async fn stop(self) {
        drop(self.broker);
        self.task.await.unwrap().unwrap();
    }
}

#[derive(Debug)]
struct Page {
    status: u16,
    headers: reqwest::header::HeaderMap,
    body: String,
}

impl Page {
    async fn fetch(request: RequestBuilder) -> Self {
        let response = request.send().await.unwrap();
        let status = response.status().as_u16();
        let headers = response.headers().clone();
        Self { status, headers, body: response.text().await.unwrap() }
    }

    /// Returns the value of the first input named `name`.
    fn input(&self, name: &str) -> &str {
        let (_, rest) = self.body.split_once(&format!("name=\"{name}\" value=\"")).expect(&self.body);
        rest.split_once('"').unwrap().0
    }

    #[track_caller]
    fn assert(&self, status: u16, text: &str) {
        assert!(self.status == status && self.body.contains(text), "expected {status} with {text:?}: {self:?}");
    }
}

fn client() -> reqwest::Client {
    reqwest::Client::builder().redirect(Policy::none()).no_proxy().build().unwrap()
}

/// A dashboard under a path prefix. The header `x-user` selects the permissions.
struct Site {
    base: String,
    client: reqwest::Client,
}

impl Site {
    async fn start(db: &DatabaseConnection) -> Self {
        let authorize = |request: &Parts| match request.headers.get("x-user").and_then(|user| user.to_str().ok()) {
            Some("reader") => Access::read("reader"),
            Some("operator") => Access::repair("operator"),
            Some("admin") => Access::repair("admin").with_reveal(),
            Some("blank") => Access::repair(" "),
            _ => Access::denied(),
        };
        let app = Router::new().nest("/ops/outbox", Dashboard::new(db.clone(), authorize).router());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let base = format!("http://{}/ops/outbox", listener.local_addr().unwrap());
        tokio::spawn(async { axum::serve(listener, app).await });
        Self { base, client: client() }
    }

    async fn get(&self, user: &str, path: &str) -> Page {
        Page::fetch(self.client.get(format!("{}/{path}", self.base)).header("x-user", user)).await
    }

    fn form(&self, user: &str, path: &str, fields: &[(&str, &str)]) -> RequestBuilder {
        let body = Url::parse_with_params(&self.base, fields).unwrap().query().unwrap_or_default().to_owned();
        let request = self.client.post(format!("{}/{path}", self.base)).header("x-user", user);
        request.header("content-type", "application/x-www-form-urlencoded").body(body)
    }

    /// Opens the page of a parked event, and returns a request that submits one of its forms.
    async fn repair(&self, user: &str, consumer: &str, id: &str, fields: &[(&str, &str)]) -> RequestBuilder {
        let page = self.get("admin", &format!("parked-event?consumer={consumer}&id={id}")).await;
        let hidden = [("consumer", consumer), ("id", id), ("revision", page.input("revision"))];
        self.form(user, "repair", &[&hidden, fields].concat())
    }
}

const SKIP: [(&str, &str); 3] = [("action", "skip"), ("reason", "ticket 7"), ("confirm", "true")];

/// Returns the audit log as `actor kind reason`, oldest first.
async fn audit_log(db: &TestDb) -> Vec<String> {
    let entries = admin::unstable::audit_log(&db.conn, None, 100).await.unwrap();
    entries.iter().rev().map(|entry| format!("{} {} {}", entry.actor, entry.kind, entry.reason)).collect()
}

async fn parked_events(db: &TestDb) -> Vec<repair::ParkedEvent> {
    repair::list(&db.conn, repair::Target::Consumer("billing"), None, 100).await.unwrap()
}
