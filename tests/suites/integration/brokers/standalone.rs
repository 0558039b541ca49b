//! Runs `outbox relay` as a process.

use std::{collections::BTreeMap, process::Stdio, time::Duration};

use outbox_brokers::async_nats::jetstream;
use outbox_runtime::{admin, testing::conformance::Broker, transport::Source};
use outbox_test_support::{
    Kind, TestDb, fixtures,
    relay::{pending, save_orders},
    signal::{self, Signal},
};
use serde_json::Value;
use standardwebhooks::Webhook;
use tempfile::NamedTempFile;
use tokio::{
    net::TcpListener,
    process::{Child, Command},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    adapters::{Kafka, Nats, Rabbit, Redis},
    http::Receiver,
};

const DEADLINE: Duration = Duration::from_mins(1);
const PAUSE: Duration = Duration::from_millis(20);
const PENDING: &str = "SELECT count(*) FROM outbox_pending";
const CLAIMED_LANES: &str = "SELECT count(*) FROM outbox_lanes WHERE claimed_by IS NOT NULL";

/// Returns a command for the standalone binary, which contains no event types.
pub fn outbox_command() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_outbox-cli"));
    command.stdin(Stdio::null()).kill_on_drop(true);
    command
}

pub fn relay_command(db: &TestDb, broker_url: &str) -> Command {
    let mut command = outbox_command();
    command.arg("relay").env("DATABASE_URL", &db.url).env("OUTBOX_BROKER_URL", broker_url);
    command.env("OUTBOX_HTTP_ADDRESS", "127.0.0.1:0").env("OUTBOX_POLL_INTERVAL", "100ms");
    command
}

/// A running `outbox relay`, which is killed on drop.
pub struct RelayProcess {
    child: Child,
    stderr: NamedTempFile,
    address: String,
    client: reqwest::Client,
}

impl RelayProcess {
    /// Starts the process and waits until it serves HTTP.
    pub async fn start(command: &mut Command) -> Self {
        let stderr = NamedTempFile::new().unwrap();
        let client = reqwest::Client::builder().no_proxy().build().unwrap();
        let mut child = command.stdout(Stdio::piped()).stderr(stderr.reopen().unwrap()).spawn().unwrap();
        let serving = async {
            loop {
                let exit = child.try_wait().unwrap();
                let log = read(&stderr);
                assert_eq!(exit, None, "{log}");
                let rest = log.split_once("serving HTTP endpoints address=").map_or("", |(_, rest)| rest);
                if let Some((address, _)) = rest.split_once('\n') {
                    return address.to_owned();
                }
                sleep(PAUSE).await;
            }
        };
        let address = timeout(DEADLINE, serving).await.unwrap_or_else(|_| panic!("{}", read(&stderr)));
        Self { child, stderr, address, client }
    }

    /// Waits until `path` responds with `status` and a body that contains `text`, and returns the body.
    async fn wait_for(&self, path: &str, status: u16, text: &str) -> String {
        let polling = async {
            loop {
                let response = self.client.get(format!("http://{}{path}", self.address)).send().await.unwrap();
                let actual = response.status();
                let body = response.text().await.unwrap();
                if actual == status && body.contains(text) {
                    return body;
                }
                sleep(PAUSE).await;
            }
        };
        let result = timeout(DEADLINE, polling).await;
        result.unwrap_or_else(|_| panic!("{path} never returned {status} with `{text}`:\n{}", read(&self.stderr)))
    }

    fn signal(&self, signal: Signal) {
        signal::send(self.child.id().unwrap(), signal);
    }

    /// Waits for a successful exit with nothing on stdout, and returns the log.
    async fn wait(self) -> String {
        let output = timeout(DEADLINE, self.child.wait_with_output()).await.unwrap().unwrap();
        let log = read(&self.stderr);
        assert!(output.status.success() && output.stdout.is_empty(), "{output:?}\n{log}");
        log
    }

    pub async fn stop(self) -> String {
        self.signal(Signal::TERM);
        self.wait().await
    }
}

fn read(file: &NamedTempFile) -> String {
    String::from_utf8_lossy(&std::fs::read(file.path()).unwrap()).into_owned()
}

/// Returns a line of `/metrics`.
fn sample(metric: &str, db: &TestDb, value: u32) -> String {
    format!("\n{metric}{{database=\"{}\"}} {value}\n", admin::unstable::database_name(&db.conn))
}

async fn outbox_with(kind: Kind, orders: usize, events: i64) -> TestDb {
    let db = TestDb::new(kind).await;
    fixtures::create_tables(&db).await;
    save_orders(&db, orders, events).await;
    db
}

/// Starts a webhook that cancels `arrived` on the first request, and responds once `respond` is cancelled.
async fn slow_webhook(arrived: CancellationToken, respond: CancellationToken) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let app = axum::Router::new().fallback(move || {
        arrived.cancel();
        respond.clone().cancelled_owned()
    });
    tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
    url
}

#[databases(sqlite, postgres, mariadb)]
async fn sigterm_finishes_publishes_and_releases_lanes(kind: Kind) {
    let db = outbox_with(kind, 1, 1).await;
    let arrived = CancellationToken::new();
    let respond = CancellationToken::new();
    let url = slow_webhook(arrived.clone(), respond.clone()).await;
    let relay = RelayProcess::start(relay_command(&db, &url).args(["--relay-id", "sidecar"])).await;
    timeout(DEADLINE, arrived.cancelled()).await.unwrap();
    relay.wait_for("/ready", 200, "").await;
    relay.wait_for("/metrics", 200, &sample("outbox_pending_events", &db, 1)).await;

    relay.signal(Signal::TERM);
    relay.wait_for("/ready", 503, "shutting down").await;
    relay.wait_for("/live", 200, "").await;
    respond.cancel();
    let log = relay.wait().await;
    assert!(log.contains("relay stopped relay=sidecar"), "{log}");
    assert_eq!((pending(&db).await, db.count(CLAIMED_LANES).await, db.rows("outbox_events").await), (0, 0, 1));
}

#[tokio::test]
async fn shutdown_timeout_leaves_unacknowledged_event_pending() {
    let db = outbox_with(Kind::Sqlite, 1, 1).await;
    let arrived = CancellationToken::new();
    let url = slow_webhook(arrived.clone(), CancellationToken::new()).await;
    let relay = RelayProcess::start(relay_command(&db, &url).args(["--shutdown-timeout", "500ms"])).await;
    timeout(DEADLINE, arrived.cancelled()).await.unwrap();
    relay.signal(Signal::INT);
    relay.wait().await;
    assert_eq!(pending(&db).await, 1);
}

#[tokio::test]
async fn webhook_format_and_retention_options_apply() {
    let secret = "MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
    let db = outbox_with(Kind::Sqlite, 1, 1).await;
    let receiver = Receiver::start().await;
    let mut command = relay_command(&db, &receiver.url());
    command.env("OUTBOX_WEBHOOK_SECRET", secret).env("OUTBOX_STRUCTURED", "true").env("OUTBOX_SOURCE", "urn:ignored");
    command.args(["--source", "urn:shop", "--retention", "1h", "--log-level", "trace"]);
    let relay = RelayProcess::start(&mut command).await;
    relay.wait_for("/metrics", 200, &sample("outbox_published_events_total", &db, 1)).await;
    db.until("SELECT count(*) FROM outbox_relays WHERE retention_ms = 3600000", 1).await;
    let log = relay.stop().await;
    assert!(!log.contains(secret) && !log.contains("token=secret"), "{log}");

    let request = receiver.take();
    Webhook::new(secret).unwrap().verify(request.body.as_bytes(), &request.raw).unwrap();
    assert_eq!(serde_json::from_str::<Value>(&request.body).unwrap()["source"], "urn:shop");
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unavailable_databases_do_not_stop_the_others() {
    let first = outbox_with(Kind::Sqlite, 1, 1).await;
    let second = outbox_with(Kind::Sqlite, 2, 1).await;
    let late = TestDb::empty(Kind::Sqlite).await;
    let receiver = Receiver::start().await;
    let urls = format!("postgres://ada:hunter2@127.0.0.1:1/shop {} {} {}", late.url, first.url, second.url);
    let relay = RelayProcess::start(relay_command(&first, &receiver.url()).env("DATABASE_URL", urls)).await;
    first.until(PENDING, 0).await;
    second.until(PENDING, 0).await;
    let ready = relay.wait_for("/ready", 503, "outbox migrate").await;
    assert!(ready.contains("127.0.0.1:1/shop: "), "{ready}");
    relay.wait_for("/live", 200, "").await;

    late.migrate().await;
    fixtures::create_tables(&late).await;
    save_orders(&late, 1, 1).await;
    let metrics = relay.wait_for("/metrics", 200, &sample("outbox_published_events_total", &second, 2)).await;
    assert!(metrics.contains("outbox_sample_failed{database=\"127.0.0.1:1/shop\"} 1\n"), "{metrics}");
    assert!(metrics.contains(&sample("outbox_sample_failed", &first, 0)), "{metrics}");
    late.until(PENDING, 0).await;
    let log = relay.stop().await;
    assert!(![log, ready, metrics].concat().contains("hunter2"));
    assert_eq!(first.count(CLAIMED_LANES).await + late.count(CLAIMED_LANES).await, 0);
}

/// Starts the relay while `broker` is down, and asserts that `source` later receives the events in order.
async fn assert_waits_for_broker(broker: &impl Broker, url: &str, destination: &str, mut source: impl Source) {
    let db = outbox_with(Kind::Sqlite, 2, 3).await;
    assert!(broker.interrupt().await.unwrap());
    let relay = RelayProcess::start(relay_command(&db, url).args(["--destination", destination])).await;
    relay.wait_for("/live", 200, "").await;
    assert_eq!(pending(&db).await, 6);

    broker.restore().await.unwrap();
    let receiving = async {
        let mut positions = BTreeMap::<String, i64>::new();
        while positions.values().sum::<i64>() < 6 {
            // The source has to reconnect too.
            let Ok(Some(incoming)) = source.next().await else {
                sleep(PAUSE).await;
                continue;
            };
            let context = &incoming.envelope().context;
            let position = positions.entry(context.aggregate_id.clone()).or_default();
            assert!(context.aggregate_sequence <= *position + 1, "{context:?} follows {position}");
            *position = context.aggregate_sequence.max(*position);
            incoming.acknowledge().await.unwrap();
        }
    };
    timeout(DEADLINE, Box::pin(receiving)).await.unwrap_or_else(|_| panic!("{}", read(&relay.stderr)));
    db.until(PENDING, 0).await;
    relay.wait_for("/ready", 200, "").await;
    relay.stop().await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires Kafka"]
async fn waits_for_kafka() {
    let kafka = Kafka::private_with_topic("shop").await;
    let url = format!("kafka://{}", kafka.config().get("bootstrap.servers").unwrap());
    assert_waits_for_broker(&kafka, &url, "shop", kafka.source("billing").await.unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires NATS"]
async fn waits_for_nats() {
    let nats = Nats::start().await;
    let stream =
        jetstream::stream::Config { name: "shop".into(), subjects: vec!["shop.*".into()], ..Default::default() };
    jetstream::new(nats.client().await).create_stream(stream).await.unwrap();
    let source = nats.source("billing").await.unwrap().stream("shop", "shop");
    assert_waits_for_broker(&nats, &format!("nats://127.0.0.1:{}", nats.port()), "shop", source).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires RabbitMQ"]
async fn waits_for_rabbitmq() {
    let rabbit = Rabbit::start().await;
    let source = rabbit.source("billing").await.unwrap();
    assert_waits_for_broker(&rabbit, &rabbit.address(), rabbit.exchange(), source).await;
    rabbit.clean().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires Redis"]
async fn waits_for_redis() {
    let redis = Redis::start().await;
    let source = redis.source("billing").await.unwrap().stream("shop");
    assert_waits_for_broker(&redis, &format!("redis://127.0.0.1:{}", redis.port()), "shop", source).await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outage_fails_readiness_without_revealing_credentials() {
    let check = async |scheme: &str, path: &str| {
        let db = outbox_with(Kind::Sqlite, 20, 1).await;
        let mut command = relay_command(&db, &format!("{scheme}://ada:hunter2@127.0.0.1:1{path}"));
        let relay = RelayProcess::start(command.args(["--log-level", "trace", "--shutdown-timeout", "1s"])).await;
        let reason = relay.wait_for("/ready", 503, "the broker is unavailable").await;
        relay.wait_for("/live", 200, "").await;
        let log = relay.stop().await;
        assert!(log.contains("publishing paused"), "{log}");
        assert!(!log.contains("hunter2") && !reason.contains("hunter2"), "{reason}\n{log}");
        assert_eq!(pending(&db).await, 20);
    };
    let urls = [("kafka", ""), ("nats", ""), ("amqp", ""), ("redis", ""), ("http", "/hunter2?token=hunter2")];
    futures_util::future::join_all(urls.into_iter().map(|(scheme, path)| check(scheme, path))).await;
}

#[tokio::test]
async fn relay_with_another_destination_is_refused() {
    let db = TestDb::new(Kind::Sqlite).await;
    let relay = |destination: &str| {
        let mut command = relay_command(&db, "redis://127.0.0.1:1");
        command.args(["--destination", destination]);
        command
    };
    let shop = RelayProcess::start(&mut relay("shop")).await;
    db.until(CLAIMED_LANES, 64).await;
    shop.stop().await;
    let output = timeout(DEADLINE, relay("billing").output()).await.unwrap().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains("`shop` on Redis"), "{stderr}");
}

#[tokio::test]
async fn startup_errors_set_exit_code_and_omit_secrets() {
    let db = TestDb::new(Kind::Sqlite).await;
    let empty = TestDb::empty(Kind::Sqlite).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let occupied = listener.local_addr().unwrap().to_string();
    let cases: &[(&[&str], i32, &str)] = &[
        (&["--database-url", &empty.url], 1, "outbox migrate"),
        (&["--database-url", "postgres://ada:hunter2@db:99999/shop"], 1, "failed to connect"),
        (&["--http-address", &occupied], 1, "--http-address"),
        (&["--lease", "5s"], 2, "four fifths of the lease"),
        (&["--listen"], 2, "PostgreSQL"),
        (&["--retention", "0s"], 2, "positive duration"),
        (&["--destination", "shop"], 2, "does not apply to a webhook"),
        (&["--webhook-secret", "hunter2!"], 2, "base64"),
        (&["--webhook-secret", "whsec_"], 2, "at least 24 bytes"),
        (&["--webhook-secret", ""], 2, "--webhook-secret"),
        (&["--webhook-secret", "hunter2", "--to", "redis://host"], 2, "requires an http"),
        (&["--to", "htps://ada:hunter2@host/hunter2"], 2, "unknown broker `htps`"),
        (&["--to", "amqp://ada:hunter2@host:port"], 2, "invalid RabbitMQ URL"),
        (&["--to", "kafka://ada:hunter2@host/topic"], 2, "invalid Kafka URL"),
        (&["--to", "nats://ada:hunter2@host:port"], 2, "failed to parse"),
    ];
    for &(args, code, message) in cases {
        let mut command = relay_command(&db, "http://ada:hunter2@127.0.0.1:1");
        let output = timeout(DEADLINE, command.args(args).output()).await.unwrap().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{args:?}: {stderr}");
        assert!(stderr.contains(message) && !stderr.contains("hunter2"), "{args:?}: {stderr}");
    }
    assert_eq!(db.count(CLAIMED_LANES).await, 0);
}

#[tokio::test]
async fn help_omits_secrets_from_the_environment() {
    let names = ["DATABASE_URL", "OUTBOX_BROKER_URL", "OUTBOX_WEBHOOK_SECRET"];
    let mut command = outbox_command();
    let output = command.args(["relay", "--help"]).envs(names.map(|name| (name, "hunter2"))).output().await.unwrap();
    let help = String::from_utf8(output.stdout).unwrap();
    assert!(names.iter().all(|name| help.contains(name)) && !help.contains("hunter2"), "{help}");
}
