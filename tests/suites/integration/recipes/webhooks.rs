//! Sending webhooks to the endpoints of customers.

// ANCHOR: imports
use std::{collections::HashMap, net::IpAddr, sync::Arc, time::Duration};

use outbox_runtime::{
    RetryPolicy, ServiceBuilder,
    consumer::{
        effects::{CallError, EffectError},
        unavailable_for,
    },
    now,
    prelude::*,
};
use reqwest::{
    Client, ClientBuilder, Response, Url,
    dns::{Addrs, Name, Resolve, Resolving},
    redirect::Policy,
};
use sea_orm::entity::prelude::*;
use standardwebhooks::Webhook;
use tokio::sync::Mutex;

// ANCHOR_END: imports
use std::net::SocketAddr;

use axum::{
    extract::ConnectInfo,
    http::{HeaderMap, StatusCode},
};
use outbox_runtime::testing::{ProblemKind, TestService};
use outbox_test_support::{
    TestDb,
    retention::age,
    test_service::{DAY, HOUR, assert_problem},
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
        /// While the customer rotates it, the old and the new secret, separated by a space.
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
const TIMEOUT: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_mins(1);
const MAX_PAUSE: Duration = Duration::from_hours(1);
const MAX_AGE: Duration = Duration::from_hours(24);

#[derive(Clone)]
struct Sender {
    db: DatabaseConnection,
    client: Client,
    /// The end of the pause of each endpoint that has timed out or sent `Retry-After`.
    paused_until: Arc<Mutex<HashMap<i64, DateTimeUtc>>>,
}

impl Sender {
    async fn send(self, request: WebhookRequested, delivery: Delivery, effects: Effects) -> anyhow::Result<()> {
        let id: i64 = delivery.aggregate_key()?;
        // Otherwise, each waiting request would time out in turn, and delay those of other endpoints.
        if self.paused_until.lock().await.get(&id).is_some_and(|until| now() < *until) {
            return Err(unavailable_for(PAUSE, "the endpoint is paused"));
        }
        let Some(endpoint) = endpoint::Entity::find_by_id(id).one(&self.db).await? else {
            return Ok(()); // The customer has deleted the endpoint.
        };
        let post = async move |key| self.post(endpoint, key, request.body).await;
        match effects.idempotent("post", post).await {
            // Give up only if this request's own call has failed, so that a backlog is never dropped without a call.
            Err(EffectError::Unknown { source, .. } | EffectError::Rejected { source, .. })
                if now() >= delivery.occurred_at() + MAX_AGE =>
            {
                tracing::warn!(endpoint = id, error = source, "giving up on a webhook");
                Ok(())
            }
            result => Ok(result?),
        }
    }

    async fn post(&self, endpoint: endpoint::Model, key: Uuid, body: String) -> Result<(), CallError> {
        let url = Url::parse(&endpoint.url)?;
        // An IP address would bypass `PublicResolver`.
        if url.domain().is_none() {
            return Err(CallError::rejected("the endpoint's URL has no host name"));
        }
        let id = key.to_string();
        let timestamp = chrono::Utc::now().timestamp();
        let mut signatures = Vec::new();
        for secret in endpoint.secret.split_whitespace() {
            signatures.push(Webhook::new(secret)?.sign(&id, timestamp, body.as_bytes())?);
        }
        let request = self
            .client
            .post(url)
            .header("user-agent", "shop-webhooks/1.0") // Common firewalls require one.
            .header("content-type", "application/json")
            .header("webhook-id", id)
            .header("webhook-timestamp", timestamp)
            .header("webhook-signature", signatures.join(" "))
            .timeout(TIMEOUT)
            .body(body);
        let response = request.send().await;
        if response.as_ref().is_err_and(reqwest::Error::is_timeout) {
            self.paused_until.lock().await.insert(endpoint.id, now() + PAUSE);
        }
        // The URL may contain a token, and errors are logged.
        let response = response.map_err(reqwest::Error::without_url)?;
        let status = response.status();
        if let Some(until) = retry_time(&response).filter(|_| !status.is_success()) {
            self.paused_until.lock().await.insert(endpoint.id, until.min(now() + MAX_PAUSE));
        }
        let _ = tokio::time::timeout(Duration::from_millis(500), discard_body(response)).await;
        if status.is_success() { Ok(()) } else { Err(format!("the endpoint returned {status}").into()) }
    }
}

/// Parses `Retry-After`, which contains either seconds or a date.
fn retry_time(response: &Response) -> Option<DateTimeUtc> {
    let value = response.headers().get("retry-after")?.to_str().ok()?;
    match value.parse::<u32>() {
        Ok(seconds) => Some(now() + Duration::from_secs(seconds.into())),
        Err(_) => Some(chrono::DateTime::parse_from_rfc2822(value).ok()?.to_utc()),
    }
}

/// Reads a body of up to 64 KiB, so that the connection can be reused.
async fn discard_body(mut response: Response) {
    let mut bytes = 0;
    while bytes <= 65_536
        && let Ok(Some(chunk)) = response.chunk().await
    {
        bytes += chunk.len();
    }
}
// ANCHOR_END: send

// ANCHOR: resolver
struct PublicResolver;

impl Resolve for PublicResolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let mut addresses: Vec<_> = tokio::net::lookup_host((name.as_str(), 0)).await?.collect();
            addresses.retain(|address| is_public(address.ip()));
            if addresses.is_empty() {
                return Err("the endpoint has no public address".into());
            }
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}

fn is_public(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => !matches!(
            ip.octets(),
            [0 | 10 | 127 | 224..=255, ..]
                | [100, 64..=127, ..]
                | [168, 63, 129, 16] // Azure's host agent.
                | [169, 254, ..]
                | [172, 16..=31, ..]
                | [192, 0, 0 | 2, _]
                | [192, 168, ..]
                | [198, 18 | 19, ..]
                | [198, 51, 100, _]
                | [203, 0, 113, _]
        ),
        // Allows global unicast, except for reserved ranges and those that embed an IPv4 address.
        IpAddr::V6(ip) => match ip.segments() {
            [0x2001, 0..=0x1ff | 0xdb8, ..] | [0x2002, ..] => false,
            [first, ..] => (0x2000..0x3fff).contains(&first),
        },
    }
}
// ANCHOR_END: resolver

// ANCHOR: service
fn webhooks(db: DatabaseConnection, client: ClientBuilder) -> anyhow::Result<ServiceBuilder> {
    // A proxy or a redirect could reach an address that the resolver has not checked.
    let client = client.dns_resolver(PublicResolver).no_proxy().redirect(Policy::none()).build()?;
    let sender = Sender { db: db.clone(), client, paused_until: Arc::default() };
    let send =
        move |request: WebhookRequested, delivery: Delivery, effects: Effects| sender.send(request, delivery, effects);
    // `MAX_AGE` ends the retries.
    let retries = RetryPolicy::default().max_attempts(u32::MAX);
    Ok(Service::builder(db)
        .consumer("webhook-fan-out", |consumer| consumer.on(fan_out))
        .consumer("webhook-sender", |consumer| {
            consumer.unordered().retries(retries).inbox_retention(Duration::from_hours(30 * 24)).effects(send)
        }))
}
// ANCHOR_END: service

const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";

/// Returns the service with one name that bypasses its resolver, so that it can reach a [`Receiver`].
fn service(db: &TestDb, client: ClientBuilder) -> ServiceBuilder {
    webhooks(db.conn.clone(), client.resolve("customer.example", ([127, 0, 0, 1], 0).into())).unwrap()
}

async fn add_endpoint(db: &TestDb, id: i64, customer_id: i64, url: String) {
    let row = endpoint::Model { id, customer_id, url, secret: SECRET.into() };
    row.into_active_model().insert(&db.conn).await.unwrap();
}

/// A customer's server, which verifies signatures.
struct Receiver {
    port: u16,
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
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(respond)).into_future());
        add_endpoint(db, id, customer_id, format!("http://customer.example:{port}/")).await;
        Self { port, status, requests }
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
        transact(&db.conn, pay).await.unwrap();
    }
}

async fn deploy(db: &TestDb) -> TestService {
    db.create_table(endpoint::Entity).await;
    TestService::new(service(db, Client::builder())).await.unwrap()
}

#[databases(sqlite, postgres, mariadb)]
async fn healthy_endpoints_get_all_events_while_another_hangs(db: TestDb) {
    db.create_table(endpoint::Entity).await;
    let mut dead = Receiver::start(&db, 1, 7, None).await;
    let mut healthy = Vec::new();
    for id in [2, 3] {
        healthy.push(Receiver::start(&db, id, 7, Some(StatusCode::OK)).await);
    }
    let _service = service(&db, Client::builder()).start().await.unwrap();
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

    let transcript = app.expect_problem("webhook-sender").advance(HOUR).await.unwrap();
    assert!(transcript.problems().iter().all(|problem| problem.kind == ProblemKind::Failing));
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
    let transcript = app.expect_problem("webhook-sender").advance(23 * HOUR).await.unwrap();
    assert_eq!(transcript.problems().iter().map(|problem| problem.kind).collect::<Vec<_>>(), [ProblemKind::Failing]);
    app.advance(2 * HOUR).await.unwrap();
    let calls = dead.invoices().len();
    app.advance(DAY).await.unwrap();
    assert_eq!([dead.invoices().len(), deleted.invoices().len()], [calls, 1]);
    assert_eq!(db.rows("outbox_consumer_parked").await, 0);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn backlogs_of_six_hanging_endpoints_delay_a_healthy_one_by_one_timeout(db: TestDb) {
    db.create_table(endpoint::Entity).await;
    let mut dead = Vec::new();
    for id in 1..=6 {
        dead.push(Receiver::start(&db, id, 8, None).await);
    }
    let mut healthy = Receiver::start(&db, 7, 7, Some(StatusCode::OK)).await;
    let _service = service(&db, Client::builder()).start().await.unwrap();
    let append = async |tx: &Tx| {
        for id in (0..80).flat_map(|_| 1..=6).chain([7]) {
            Webhooks::append(tx, id, WebhookRequested { body: r#"{"data":{"invoice_id":"1"}}"#.into() }).await?;
        }
        anyhow::Ok(())
    };
    transact(&db.conn, append).await.unwrap();
    within(healthy.requests.wait_for(|all| !all.is_empty())).await.unwrap();
    db.until("SELECT count(*) FROM outbox_consumer_parked WHERE reason IN ('failing', 'unavailable')", 480).await;
    assert_eq!(dead.iter().map(|receiver| receiver.invoices().len()).collect::<Vec<_>>(), [1; 6]);
}

#[databases(extended(sqlite))]
async fn old_request_is_not_given_up_during_a_pause(db: TestDb) {
    let app = deploy(&db).await;
    let receiver = Receiver::start(&db, 1, 7, None).await;
    let append = async |tx: &Tx| {
        for invoice in ["1", "2", "3"] {
            let body = serde_json::json!({ "data": { "invoice_id": invoice } }).to_string();
            Webhooks::append(tx, 1, WebhookRequested { body }).await?;
        }
        anyhow::Ok(())
    };
    transact(&db.conn, append).await.unwrap();
    drop(app);

    let builder = TestService::builder().service(service(&db, Client::builder())).start_at(now() + 2 * DAY);
    let app = builder.start().await.unwrap();
    app.expect_problem("webhook-sender").settle().await.unwrap();
    assert_eq!((receiver.invoices().len(), db.rows("outbox_consumer_parked").await), (1, 2));
    receiver.status.send_replace(Some(StatusCode::OK));
    app.advance(2 * PAUSE).await.unwrap();
    assert_eq!(receiver.invoices(), ["1", "2", "3"]);
}

#[databases(sqlite)]
async fn private_addresses_get_no_request(db: TestDb) {
    let app = deploy(&db).await;
    let internal = Receiver::start(&db, 0, 8, Some(StatusCode::OK)).await;
    let hosts = [
        "localhost",
        "127.0.0.1",
        "127.0.0.1.",
        "127.1",
        "2130706433",
        "0x7f.0.0.1",
        "%31%32%37.0.0.1",
        "0.0.0.0",
        "[::1]",
        "[::ffff:127.0.0.1]",
        "customer.example@127.0.0.1",
    ];
    for (id, host) in (1..).zip(hosts) {
        add_endpoint(&db, id, 7, format!("http://{host}:{}/", internal.port)).await;
    }
    pay(&db, [1]).await;
    app.expect_problem("webhook-sender").settle().await.unwrap();
    assert_eq!(internal.invoices(), [""; 0]);
    let errors = db.texts("SELECT last_error FROM outbox_consumer_parked").await;
    let count = |part: &str| errors.iter().filter(|error| error.contains(part)).count();
    assert_eq!([count("no public address"), count("no host name")], [1, hosts.len() - 1], "{errors:?}");
}

#[databases(sqlite)]
async fn redirects_and_proxies_are_not_used(db: TestDb) {
    db.create_table(endpoint::Entity).await;
    let internal = Receiver::start(&db, 1, 8, Some(StatusCode::OK)).await;
    let target = format!("http://127.0.0.1:{}/", internal.port);
    let client = Client::builder().proxy(reqwest::Proxy::all(&target).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    add_endpoint(&db, 2, 7, format!("http://customer.example:{}/", listener.local_addr().unwrap().port())).await;
    let redirect = async move |_: String| axum::response::Redirect::temporary(&target);
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(redirect)).into_future());
    let app = TestService::new(service(&db, client)).await.unwrap();
    pay(&db, [1]).await;
    assert_problem(app.settle().await, "webhook-sender", ProblemKind::Failing, "returned 307");
    assert_eq!(internal.invoices(), [""; 0]);
}

#[databases(sqlite)]
async fn requests_have_every_signature_reuse_connections_and_honour_retry_after(db: TestDb) {
    const NEW_SECRET: &str = "whsec_AAKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
    let app = deploy(&db).await;
    let (record, peers) = watch::channel(Vec::new());
    let respond = async move |ConnectInfo(peer): ConnectInfo<SocketAddr>, headers: HeaderMap, body: String| {
        assert!(headers.contains_key("user-agent"));
        for secret in [SECRET, NEW_SECRET] {
            Webhook::new(secret).unwrap().verify(body.as_bytes(), &headers).unwrap();
        }
        record.send_modify(|all| all.push(peer));
        let status = if record.borrow().len() == 11 { StatusCode::INTERNAL_SERVER_ERROR } else { StatusCode::OK };
        (status, [("retry-after", "1800")], "x".repeat(60_000))
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    add_endpoint(&db, 1, 7, format!("http://customer.example:{}/", listener.local_addr().unwrap().port())).await;
    db.run(&format!("UPDATE endpoints SET secret = '{SECRET} {NEW_SECRET}'")).await;
    let server = axum::Router::new().fallback(respond).into_make_service_with_connect_info::<SocketAddr>();
    tokio::spawn(axum::serve(listener, server).into_future());
    pay(&db, 1..=10).await;
    app.settle().await.unwrap();
    let distinct: std::collections::HashSet<_> = peers.borrow().iter().copied().collect();
    assert!(distinct.len() <= 3, "{distinct:?}");

    pay(&db, [11]).await;
    app.expect_problem("webhook-sender").settle().await.unwrap();
    app.expect_problem("webhook-sender").advance(29 * PAUSE).await.unwrap();
    assert_eq!(peers.borrow().len(), 11);
    app.advance(HOUR).await.unwrap();
    assert_eq!(peers.borrow().len(), 12);
}

#[test]
fn only_public_addresses_are_allowed() {
    let private = "0.0.0.0 10.0.0.1 100.64.0.1 100.100.100.200 127.0.0.2 168.63.129.16 169.254.169.254 172.16.0.1 \
        172.31.255.255 192.0.0.192 192.168.0.1 198.19.0.1 224.0.0.1 255.255.255.255 :: ::1 ::10.0.0.1 ::ffff:10.0.0.1 \
        64:ff9b::10.0.0.1 2001::1 2002:a00:1:: fd00:ec2::254 fe80::1 fec0::1 ff02::1";
    let public = "1.1.1.1 100.128.0.1 172.15.0.1 172.32.0.1 192.0.78.9 223.5.5.5 2001:4860:4860::8888 2606:4700::1111";
    for (addresses, expected) in [(private, false), (public, true)] {
        for address in addresses.split(' ') {
            assert_eq!(is_public(address.parse().unwrap()), expected, "{address}");
        }
    }
}

#[databases(sqlite)]
async fn inbox_rows_of_the_sender_expire(db: TestDb) {
    let app = deploy(&db).await;
    let _receiver = Receiver::start(&db, 1, 7, Some(StatusCode::OK)).await;
    pay(&db, [1]).await;
    app.settle().await.unwrap();
    drop(app);
    assert_eq!(db.rows("outbox_consumer_effects").await, 1);
    age(&db, "outbox_consumer_processed", "processed_at", 31 * 24, "1 = 1").await;
    let _service = service(&db, Client::builder()).start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_consumer_processed WHERE consumer_name = 'webhook-sender'", 0).await;
    db.until("SELECT count(*) FROM outbox_consumer_effects", 0).await;
}
