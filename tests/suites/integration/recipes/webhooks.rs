//! Sending webhooks to the endpoints of customers.

// ANCHOR: imports
use std::time::Duration;

use outbox_runtime::{ServiceBuilder, consumer::effects::CallError, prelude::*};
use reqwest::{Client, redirect::Policy};
use sea_orm::entity::prelude::*;
use standardwebhooks::Webhook;

// ANCHOR_END: imports
use axum::http::{HeaderMap, StatusCode};
use outbox_runtime::testing::{ProblemKind, TestService};
use outbox_test_support::{
    TestDb,
    test_service::{DAY, HOUR},
    wait::within,
};
use sea_orm::IntoActiveModel as _;
use tokio::{net::TcpListener, sync::watch};

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "invoice.paid", version = 1)]
pub struct InvoicePaid {
    pub customer_id: i64,
}

#[aggregate(name = "invoice", key = i64, events(InvoicePaid))]
pub struct Invoice;

mod endpoint {
    use sea_orm::entity::prelude::*;

    // ANCHOR: endpoint
    #[sea_orm::model]
    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "endpoints")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub id: i64,
        pub customer_id: i64,
        pub url: String,
        pub secret: String,
    }
    // ANCHOR_END: endpoint

    impl ActiveModelBehavior for ActiveModel {}
}

// ANCHOR: fan_out
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "webhook.requested", version = 1)]
pub struct WebhookRequested {
    pub body: String,
}

/// The requests to one endpoint. The key is the endpoint's ID.
#[aggregate(name = "webhook", key = i64, events(WebhookRequested))]
pub struct Webhooks;

async fn fan_out(paid: InvoicePaid, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    let data = serde_json::json!({ "invoice_id": delivery.aggregate_id() });
    let body = serde_json::json!({ "type": "invoice.paid", "timestamp": delivery.occurred_at(), "data": data });
    let endpoints = endpoint::Entity::find().filter(endpoint::Column::CustomerId.eq(paid.customer_id));
    // Each append locks a sequence, so a fixed order prevents deadlocks.
    for endpoint in endpoints.order_by_id_asc().all(tx).await? {
        Webhooks::append(tx, endpoint.id, WebhookRequested { body: body.to_string() }).await?;
    }
    Ok(())
}
// ANCHOR_END: fan_out

// ANCHOR: send
/// About ten hours of retries. The consumer would quarantine the event after 27 attempts.
const MAX_ATTEMPTS: u32 = 25;

#[derive(Clone)]
struct Sender {
    db: DatabaseConnection,
    client: Client,
}

impl Sender {
    async fn send(self, request: WebhookRequested, delivery: Delivery, effects: Effects) -> anyhow::Result<()> {
        let id: i64 = delivery.aggregate_key()?;
        let Some(endpoint) = endpoint::Entity::find_by_id(id).one(&self.db).await? else {
            return Ok(()); // The customer has deleted the endpoint.
        };
        let post = async move |key| self.post(endpoint, key, request.body).await;
        match effects.timeout(Duration::from_secs(10)).idempotent("post", post).await {
            Err(error) if delivery.attempt() >= MAX_ATTEMPTS => {
                tracing::warn!(endpoint = id, %error, "giving up on a webhook");
                Ok(())
            }
            result => Ok(result?),
        }
    }

    async fn post(&self, endpoint: endpoint::Model, key: Uuid, body: String) -> Result<(), CallError> {
        let id = key.to_string();
        let timestamp = chrono::Utc::now().timestamp();
        let signature = Webhook::new(&endpoint.secret)?.sign(&id, timestamp, body.as_bytes())?;
        let request = self
            .client
            .post(endpoint.url)
            .header("content-type", "application/json")
            .header("webhook-id", id)
            .header("webhook-timestamp", timestamp)
            .header("webhook-signature", signature)
            .body(body);
        // The URL may contain a token, and errors are logged.
        let status = request.send().await.map_err(reqwest::Error::without_url)?.status();
        if status.is_success() { Ok(()) } else { Err(format!("the endpoint returned {status}").into()) }
    }
}
// ANCHOR_END: send

// ANCHOR: service
fn webhooks(db: DatabaseConnection) -> anyhow::Result<ServiceBuilder> {
    let sender = Sender { db: db.clone(), client: Client::builder().redirect(Policy::none()).build()? };
    let send =
        move |request: WebhookRequested, delivery: Delivery, effects: Effects| sender.send(request, delivery, effects);
    Ok(Service::builder(db)
        .consumer("webhook-fan-out", |consumer| consumer.on(fan_out))
        .consumer("webhook-sender", |consumer| consumer.unordered().effects(send)))
}
// ANCHOR_END: service

const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";

/// A customer's server, which verifies signatures.
struct Receiver {
    /// The response to further requests. `None` never responds.
    status: watch::Sender<Option<StatusCode>>,
    /// The `webhook-id` and the invoice of each request.
    requests: watch::Receiver<Vec<(String, String)>>,
}

impl Receiver {
    async fn start(db: &TestDb, id: i64, customer_id: i64, status: Option<StatusCode>) -> Self {
        let (status, current) = watch::channel(status);
        let (record, requests) = watch::channel(Vec::new());
        let respond = async move |headers: HeaderMap, body: String| {
            Webhook::new(SECRET).unwrap().verify(body.as_bytes(), &headers).unwrap();
            let body: serde_json::Value = serde_json::from_str(&body).unwrap();
            let invoice = body["data"]["invoice_id"].as_str().unwrap().to_owned();
            record.send_modify(|all| all.push((headers["webhook-id"].to_str().unwrap().to_owned(), invoice)));
            let Some(status) = *current.borrow() else { return std::future::pending().await };
            status
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(respond)).into_future());
        let row = endpoint::Model { id, customer_id, url, secret: SECRET.into() };
        row.into_active_model().insert(&db.conn).await.unwrap();
        Self { status, requests }
    }

    fn invoices(&self) -> Vec<String> {
        let mut invoices: Vec<_> = self.requests.borrow().iter().map(|(_, invoice)| invoice.clone()).collect();
        invoices.sort();
        invoices
    }
}

async fn pay(db: &TestDb, invoices: impl IntoIterator<Item = i64>) {
    for id in invoices {
        let pay = async |tx: &Tx| anyhow::Ok(Invoice::append(tx, id, InvoicePaid { customer_id: 7 }).await?);
        Box::pin(transact(&db.conn, pay)).await.unwrap();
    }
}

async fn deploy(db: &TestDb) -> TestService {
    db.create_table(endpoint::Entity).await;
    Box::pin(TestService::new(webhooks(db.conn.clone()).unwrap())).await.unwrap()
}

#[databases(sqlite, postgres, mariadb)]
async fn healthy_endpoints_get_all_events_while_another_hangs(db: TestDb) {
    db.create_table(endpoint::Entity).await;
    let mut dead = Receiver::start(&db, 1, 7, None).await;
    let mut healthy = Vec::new();
    for id in [2, 3] {
        healthy.push(Receiver::start(&db, id, 7, Some(StatusCode::OK)).await);
    }
    let _service = Box::pin(webhooks(db.conn.clone()).unwrap().start()).await.unwrap();
    // More events than the sender has slots.
    pay(&db, 10..30).await;
    within(dead.requests.wait_for(|all| !all.is_empty())).await.unwrap();
    for receiver in &mut healthy {
        within(receiver.requests.wait_for(|all| all.len() >= 20)).await.unwrap();
        assert_eq!(receiver.invoices(), (10..30).map(|id| id.to_string()).collect::<Vec<_>>());
    }
    assert!(dead.invoices().len() < 20);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn failing_endpoint_delays_no_other_and_gets_its_events_once_it_recovers(db: TestDb) {
    let app = deploy(&db).await;
    let dead = Receiver::start(&db, 1, 7, Some(StatusCode::BAD_GATEWAY)).await;
    let first = Receiver::start(&db, 2, 7, Some(StatusCode::OK)).await;
    let second = Receiver::start(&db, 3, 7, Some(StatusCode::NO_CONTENT)).await;
    let other_customer = Receiver::start(&db, 4, 8, Some(StatusCode::OK)).await;
    pay(&db, 1..=3).await;
    app.expect_problem("webhook-sender").settle().await.unwrap();
    assert_eq!([first.invoices(), second.invoices()], [["1", "2", "3"]; 2]);

    let trace = app.expect_problem("webhook-sender").advance(HOUR).await.unwrap();
    assert!(trace.problems().iter().all(|problem| problem.kind == ProblemKind::Failing));
    let failed = dead.invoices().len();
    dead.status.send_replace(Some(StatusCode::OK));
    app.advance(HOUR).await.unwrap();
    assert_eq!(dead.invoices().len(), failed + 3);
    let distinct: std::collections::HashSet<_> = dead.requests.borrow().iter().cloned().collect();
    assert_eq!(distinct.len(), 3, "a retry should have the same ID");
    assert_eq!([first.invoices().len(), second.invoices().len(), other_customer.invoices().len()], [3, 3, 0]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn dead_and_deleted_endpoints_leave_nothing_to_repair(db: TestDb) {
    let app = deploy(&db).await;
    let dead = Receiver::start(&db, 1, 7, Some(StatusCode::MOVED_PERMANENTLY)).await;
    let deleted = Receiver::start(&db, 2, 7, Some(StatusCode::NOT_FOUND)).await;
    pay(&db, [1]).await;
    app.expect_problem("webhook-sender").settle().await.unwrap();
    db.run("DELETE FROM endpoints WHERE id = 2").await;
    app.advance(DAY).await.unwrap();
    assert_eq!([dead.invoices().len(), deleted.invoices().len()], [25, 1]);
}
