//! Tests of the webhook publisher against a real HTTP server.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{
    Router,
    extract::{ConnectInfo, State},
    http::{HeaderMap, StatusCode, header::RETRY_AFTER},
    response::IntoResponse,
};
use outbox_brokers::{BrokerError, HttpPublisher};
use outbox_runtime::{
    Relay, Service,
    transport::{PublishError, Publisher as _},
};
use outbox_test_support::{
    Kind, TestDb,
    consumer::{event, make_ledger},
    database_transport::{new_transport, until_empty, within},
    fixtures,
    projection::{
        join,
        journal::{applied, journal},
    },
    relay::{long_lease_relay, pending, save_orders},
};
use standardwebhooks::Webhook;

#[derive(Clone, Debug)]
pub struct Request {
    pub headers: BTreeMap<String, String>,
    pub body: String,
    pub raw: HeaderMap,
}

type Response = (StatusCode, Option<&'static str>);

/// An HTTP server that records requests. Responds with 204 unless the test has queued a response.
#[derive(Clone, Debug)]
pub struct Receiver {
    pub address: SocketAddr,
    requests: Arc<Mutex<Vec<Request>>>,
    responses: Arc<Mutex<Vec<Response>>>,
}

impl Receiver {
    pub async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let receiver = Self { address, requests: Arc::default(), responses: Arc::default() };
        let app = Router::new().fallback(receive).with_state(receiver.clone());
        tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
        receiver
    }

    pub fn url(&self) -> String {
        format!("http://{}/events?token=secret", self.address)
    }

    /// Removes and returns the most recent request.
    pub fn take(&self) -> Request {
        self.requests.lock().unwrap().pop().unwrap()
    }

    /// Returns the requests in order of arrival.
    pub fn requests(&self) -> Vec<Request> {
        self.requests.lock().unwrap().clone()
    }

    fn respond_with(&self, status: u16, retry_after: Option<&'static str>) {
        self.responses.lock().unwrap().push((StatusCode::from_u16(status).unwrap(), retry_after));
    }
}

async fn receive(State(receiver): State<Receiver>, raw: HeaderMap, body: String) -> impl IntoResponse {
    let headers = raw.iter().map(|(name, value)| (name.to_string(), value.to_str().unwrap().to_owned())).collect();
    receiver.requests.lock().unwrap().push(Request { headers, body, raw });
    let (status, retry_after) = receiver.responses.lock().unwrap().pop().unwrap_or((StatusCode::NO_CONTENT, None));
    let mut headers = HeaderMap::new();
    headers.extend(retry_after.map(|value| (RETRY_AFTER, value.parse().unwrap())));
    (status, headers)
}

#[tokio::test]
async fn request_has_idempotency_key_and_valid_signature() {
    let secret = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
    let receiver = Receiver::start().await;
    let publisher = HttpPublisher::new(receiver.url()).unwrap().signed(secret).unwrap();
    let event = event("1", 1);
    publisher.publish(&event).await.unwrap();
    let request = receiver.take();
    let id = event.context.event_id.to_string();
    assert_eq!((&request.headers["idempotency-key"], &request.headers["webhook-id"]), (&id, &id));
    let webhook = Webhook::new(secret).unwrap();
    webhook.verify(request.body.as_bytes(), &request.raw).unwrap();
    assert!(webhook.verify(b"{}", &request.raw).is_err());
    assert!(matches!(HttpPublisher::new("nowhere"), Err(BrokerError::Client { .. })));
    assert!(matches!(publisher.signed("?"), Err(BrokerError::Client { .. })));
}

#[tokio::test]
async fn request_has_a_signature_for_each_secret_and_a_user_agent() {
    let [old, new] = ["whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw", "whsec_AAKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"];
    let receiver = Receiver::start().await;
    let unsigned = HttpPublisher::new(receiver.url()).unwrap();
    for publisher in
        [unsigned.clone().signed(&format!("{old} {new}")), unsigned.clone().signed(old).unwrap().signed(new)]
    {
        publisher.unwrap().publish(&event("1", 1)).await.unwrap();
        let request = receiver.take();
        assert!(request.headers["user-agent"].starts_with("outbox/"), "{request:?}");
        for secret in [old, new] {
            Webhook::new(secret).unwrap().verify(request.body.as_bytes(), &request.raw).unwrap();
        }
    }
    unsigned.header("User-Agent", "shop").unwrap().publish(&event("1", 1)).await.unwrap();
    assert_eq!(receiver.take().headers["user-agent"], "shop");
}

#[tokio::test]
async fn connection_is_reused_after_a_response_with_a_body() {
    let peers = Arc::new(Mutex::new(BTreeSet::new()));
    let seen = Arc::clone(&peers);
    let respond = async move |ConnectInfo(peer): ConnectInfo<SocketAddr>, _: String| {
        seen.lock().unwrap().insert(peer);
        "x".repeat(60_000)
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let publisher = HttpPublisher::new(format!("http://{}/", listener.local_addr().unwrap())).unwrap();
    let app = Router::new().fallback(respond).into_make_service_with_connect_info::<SocketAddr>();
    tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
    for sequence in 1..=20 {
        publisher.publish(&event("1", sequence)).await.unwrap();
    }
    // The client returns a connection to its pool in the background, so a request can come just before that.
    let count = peers.lock().unwrap().len();
    assert!(count <= 3, "{count} connections");
}

#[tokio::test]
async fn signature_covers_every_attribute_and_requires_a_long_key() {
    let secret = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
    let receiver = Receiver::start().await;
    let event = event("1", 1);
    let unsigned = HttpPublisher::new(receiver.url()).unwrap();
    let signed = unsigned.clone().signed(secret).unwrap();
    for publisher in [signed.clone(), signed.format(outbox_runtime::event::CloudEvents::default())] {
        publisher.publish(&event).await.unwrap();
        let request = receiver.take();
        assert!(!request.raw.keys().any(|name| name.as_str().starts_with("ce-")), "{:?}", request.raw);
        let body: serde_json::Value = serde_json::from_str(&request.body).unwrap();
        assert_eq!(body["id"], event.context.event_id.to_string());
        assert_eq!(body["type"], "ledger.added");
        assert_eq!(body["subject"], "1");
    }
    // The last key has 23 bytes.
    for short in ["", "whsec_", "whsec_YQ==", "MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaQ="] {
        assert!(matches!(unsigned.clone().signed(short), Err(BrokerError::Client { .. })), "{short}");
    }
}

#[tokio::test]
async fn valid_trace_context_is_also_sent_without_a_prefix() {
    let receiver = Receiver::start().await;
    let publisher = HttpPublisher::new(receiver.url()).unwrap();
    let parent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    for (values, expected) in [
        ([parent, "a=1%, b=2"], [Some(parent), Some("a=1%, b=2")]),
        ([parent, "a=\n"], [Some(parent), None]),
        (["", "a=1"], [None, None]),
    ] {
        let names = ["traceparent", "tracestate"];
        let mut event = event("1", 1);
        event.context.headers.extend(names.map(str::to_owned).into_iter().zip(values.map(str::to_owned)));
        publisher.publish(&event).await.unwrap();
        let headers = receiver.take().headers;
        assert_eq!(names.map(|name| headers.get(name).map(String::as_str)), expected);
    }
}

#[tokio::test]
async fn status_codes_map_to_publish_results() {
    let receiver = Receiver::start().await;
    let publisher = HttpPublisher::new(receiver.url()).unwrap();
    let event = event("1", 1);
    for status in [200, 202, 204] {
        receiver.respond_with(status, None);
        publisher.publish(&event).await.unwrap();
    }
    for status in [400, 413, 414, 422, 431] {
        receiver.respond_with(status, None);
        let result = publisher.publish(&event).await;
        assert!(matches!(result, Err(PublishError::Rejected { retryable: false, .. })), "{status}: {result:?}");
    }
    for status in [409, 500] {
        receiver.respond_with(status, None);
        assert!(matches!(publisher.publish(&event).await, Err(PublishError::Rejected { retryable: true, .. })));
    }
    for status in [301, 401, 403, 404, 408, 410, 425, 429, 502, 503, 504] {
        receiver.respond_with(status, None);
        let result = publisher.publish(&event).await;
        assert!(matches!(result, Err(PublishError::Unavailable { retry_after: None, .. })), "{status}: {result:?}");
    }
    receiver.respond_with(500, Some("7"));
    let result = publisher.publish(&event).await;
    assert!(matches!(result, Err(PublishError::Rejected { retry_after: Some(wait), .. }) if wait.as_secs() == 7));
    receiver.respond_with(429, Some("7"));
    let result = publisher.publish(&event).await;
    assert!(matches!(result, Err(PublishError::Unavailable { retry_after: Some(wait), .. }) if wait.as_secs() == 7));
    receiver.respond_with(503, Some("Wed, 21 Oct 2099 07:28:00 GMT"));
    let result = publisher.publish(&event).await;
    assert!(
        matches!(result, Err(PublishError::Unavailable { retry_after: Some(wait), .. }) if wait.as_secs() > 1_000_000)
    );
}

#[tokio::test]
async fn errors_and_debug_output_omit_credentials() {
    let publisher = HttpPublisher::new("http://user:password@127.0.0.1:1/?token=secret").unwrap();
    let Err(PublishError::Unavailable { source, .. }) = publisher.publish(&event("1", 1)).await else { panic!() };
    let text = format!("{publisher:?} {source:?} {source}");
    assert!(!text.contains("secret") && !text.contains("password"), "{text}");
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_after_is_honoured() {
    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    save_orders(&db, 1, 1).await;
    let receiver = Receiver::start().await;
    receiver.respond_with(503, Some("2"));
    let started = std::time::Instant::now();
    let publisher = HttpPublisher::new(receiver.url()).unwrap();
    let relay = Relay::builder(db.conn.clone(), publisher).start().await.unwrap();
    relay.status().wait_for(|status| status.published == 1).await.unwrap();
    assert!(started.elapsed() >= Duration::from_secs(2), "{:?}", started.elapsed());
    relay.stop().await.unwrap();
    assert_eq!(pending(&db).await, 0);
    assert_eq!(receiver.requests.lock().unwrap().len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn feed_and_webhook_both_deliver() {
    let db = TestDb::new(Kind::Sqlite).await;
    make_ledger(&db.conn).await;
    let receiver = Receiver::start().await;
    // The outage lasts until these are cleared.
    *receiver.responses.lock().unwrap() = vec![(StatusCode::SERVICE_UNAVAILABLE, None); 100_000];
    let relay = long_lease_relay(&db.conn, HttpPublisher::new(receiver.url()).unwrap()).beside_feed();
    let service = Service::builder(db.conn.clone())
        .transport(new_transport(&db))
        .add_relay(relay)
        .projection("journal", |_| journal(&db));
    let service = within(service.start()).await.unwrap();
    join(&db, 1..=1).await;
    let mut relay = service.status().relay().unwrap();
    within(relay.wait_for(|status| status.last_error.is_some())).await.map(drop).unwrap();
    join(&db, 1..=1).await;
    db.until("SELECT count(*) FROM ledger", 2).await;
    assert_eq!(pending(&db).await, 2);

    receiver.responses.lock().unwrap().clear();
    until_empty(&db, "outbox_pending").await;
    within(service.stop()).await.unwrap();
    let mut sent: Vec<_> = receiver.requests().iter().map(|sent| sent.headers["idempotency-key"].clone()).collect();
    sent.dedup();
    assert_eq!(sent, db.texts("SELECT event_id FROM outbox_events ORDER BY aggregate_sequence").await);
    assert_eq!(applied(&db).await, "1 1");
}
