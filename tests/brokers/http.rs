//! Webhooks, against a real HTTP server.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{
    Router,
    extract::State,
    http::{HeaderMap, StatusCode, header::RETRY_AFTER},
    response::IntoResponse,
};
use outbox_runtime::{BrokerError, HttpPublisher, PublishError, Publisher as _, Relay};
use standardwebhooks::Webhook;

use crate::{
    consumer::fixture::event,
    fixtures,
    relay::{orders, pending},
    support::{Kind, TestDb},
};

#[derive(Clone, Debug)]
pub struct Request {
    pub headers: BTreeMap<String, String>,
    pub body: String,
    pub raw: HeaderMap,
}

type Answer = (StatusCode, Option<&'static str>);

/// Answers what it is told to, and 204 otherwise.
#[derive(Clone, Debug)]
pub struct Receiver {
    address: SocketAddr,
    requests: Arc<Mutex<Vec<Request>>>,
    answers: Arc<Mutex<Vec<Answer>>>,
}

impl Receiver {
    pub async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let receiver = Self { address, requests: Arc::default(), answers: Arc::default() };
        let app = Router::new().fallback(receive).with_state(receiver.clone());
        tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
        receiver
    }

    pub fn url(&self) -> String {
        format!("http://{}/events?token=secret", self.address)
    }

    /// The last request.
    pub fn take(&self) -> Request {
        self.requests.lock().unwrap().pop().unwrap()
    }

    fn answers(&self, status: u16, retry_after: Option<&'static str>) {
        self.answers.lock().unwrap().push((StatusCode::from_u16(status).unwrap(), retry_after));
    }
}

async fn receive(State(receiver): State<Receiver>, raw: HeaderMap, body: String) -> impl IntoResponse {
    let headers = raw.iter().map(|(name, value)| (name.to_string(), value.to_str().unwrap().to_owned())).collect();
    receiver.requests.lock().unwrap().push(Request { headers, body, raw });
    let (status, retry_after) = receiver.answers.lock().unwrap().pop().unwrap_or((StatusCode::NO_CONTENT, None));
    let mut headers = HeaderMap::new();
    headers.extend(retry_after.map(|value| (RETRY_AFTER, value.parse().unwrap())));
    (status, headers)
}

#[tokio::test]
async fn a_request_bears_its_idempotency_key_and_a_signature_that_receivers_can_check() {
    let secret = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
    let receiver = Receiver::start().await;
    let publisher = HttpPublisher::new(receiver.url()).unwrap().signed(secret).unwrap();
    let event = event("1", 1);
    publisher.publish(&event).await.unwrap();
    let request = receiver.take();
    let id = event.context.event_id.to_string();
    assert_eq!((&request.headers["idempotency-key"], &request.headers["webhook-id"]), (&id, &id));
    assert_eq!(request.headers["ce-type"], "ledger.added");
    let webhook = Webhook::new(secret).unwrap();
    webhook.verify(request.body.as_bytes(), &request.raw).unwrap();
    assert!(webhook.verify(b"{}", &request.raw).is_err());
    assert!(matches!(HttpPublisher::new("nowhere"), Err(BrokerError::Client { .. })));
    assert!(matches!(publisher.signed("?"), Err(BrokerError::Client { .. })));
}

#[tokio::test]
async fn each_answer_has_its_meaning() {
    let receiver = Receiver::start().await;
    let publisher = HttpPublisher::new(receiver.url()).unwrap();
    let event = event("1", 1);
    for status in [200, 202, 204] {
        receiver.answers(status, None);
        publisher.publish(&event).await.unwrap();
    }
    for status in [400, 413, 414, 422, 431] {
        receiver.answers(status, None);
        let answer = publisher.publish(&event).await;
        assert!(matches!(answer, Err(PublishError::Rejected { retryable: false, .. })), "{status}: {answer:?}");
    }
    for status in [409, 500] {
        receiver.answers(status, None);
        assert!(matches!(publisher.publish(&event).await, Err(PublishError::Rejected { retryable: true, .. })));
    }
    for status in [301, 401, 403, 404, 408, 410, 425, 429, 502, 503, 504] {
        receiver.answers(status, None);
        let answer = publisher.publish(&event).await;
        assert!(matches!(answer, Err(PublishError::Unavailable { retry_after: None, .. })), "{status}: {answer:?}");
    }
    receiver.answers(429, Some("7"));
    let answer = publisher.publish(&event).await;
    assert!(matches!(answer, Err(PublishError::Unavailable { retry_after: Some(wait), .. }) if wait.as_secs() == 7));
    receiver.answers(503, Some("Wed, 21 Oct 2099 07:28:00 GMT"));
    let answer = publisher.publish(&event).await;
    assert!(
        matches!(answer, Err(PublishError::Unavailable { retry_after: Some(wait), .. }) if wait.as_secs() > 1_000_000)
    );
}

#[tokio::test]
async fn what_goes_wrong_tells_no_secret() {
    let publisher = HttpPublisher::new("http://user:password@127.0.0.1:1/?token=secret").unwrap();
    let Err(PublishError::Unavailable { source, .. }) = publisher.publish(&event("1", 1)).await else { panic!() };
    let text = format!("{publisher:?} {source:?} {source}");
    assert!(!text.contains("secret") && !text.contains("password"), "{text}");
}

/// The relay waits as long as the receiver asks it to.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_after_is_honoured() {
    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    orders(&db, 1, 1).await;
    let receiver = Receiver::start().await;
    receiver.answers(503, Some("2"));
    let began = std::time::Instant::now();
    let publisher = HttpPublisher::new(receiver.url()).unwrap();
    let relay = Relay::builder(db.conn.clone(), publisher).start().await.unwrap();
    relay.status().wait_for(|status| status.published == 1).await.unwrap();
    assert!(began.elapsed() >= Duration::from_secs(2), "{:?}", began.elapsed());
    relay.stop().await.unwrap();
    assert_eq!(pending(&db).await, 0);
    assert_eq!(receiver.requests.lock().unwrap().len(), 2);
}
