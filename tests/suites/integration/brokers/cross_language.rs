//! A pipeline without application code in Rust: `psql` produces, `outbox relay` publishes, and Python validates the
//! events against the output of `outbox schema asyncapi`.

use std::{collections::BTreeMap, env, fs};

use outbox_test_support::{Kind, TestDb};
use serde_json::{Value, json};
use tokio::process::Command;

use super::{
    http::Receiver,
    standalone::{RelayProcess, outbox_command, relay_command},
};

const SCHEMAS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/versioning/schemas");
const VALIDATOR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/integration/brokers/validate_events.py");

/// Versions and payloads of `order.placed`, with the expected violations. The database does not know the schemas, so
/// the invalid events are published too.
const EVENTS: &[(u16, &str, &[&str])] = &[
    (1, r#"{"order_id": 7, "amount": 100}"#, &[]),
    (2, r#"{"order_id": 7, "amount": 100, "currency": "Eur"}"#, &[]),
    (2, r#"{"order_id": 7, "amount": 100}"#, &["$: required"]),
    (2, r#"{"order_id": 7, "amount": 100, "currency": "Gold"}"#, &["$.currency: enum"]),
    (1, r#"{"order_id": 7, "amount": "100"}"#, &["$.amount: type"]),
    (9, r#"{"order_id": 7, "amount": 100}"#, &["0 matching messages"]),
];

/// Runs a command that must succeed, and returns its output.
async fn run(command: &mut Command) -> String {
    let output = command.output().await.unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

async fn psql(db: &TestDb, sql: &str) -> String {
    run(Command::new("psql").args(["-qAtX", "-d", &db.url, "-c", sql])).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and Python"]
async fn python_validates_events_from_psql_against_exported_schemas() {
    let db = TestDb::empty(Kind::Postgres).await;
    let receiver = Receiver::start().await;
    run(outbox_command().args(["migrate", "--part", "outbox", "--database-url", &db.url])).await;
    let relay = RelayProcess::start(&mut relay_command(&db, &receiver.url())).await;

    psql(&db, "SELECT outbox_declare_aggregate('order')").await;
    let mut ids = Vec::new();
    let mut expected = BTreeMap::new();
    for (version, payload, violations) in EVENTS {
        let sql = format!("SELECT outbox_append('order', '7', 'order.placed', {version}, '{payload}')");
        let id = psql(&db, &sql).await;
        expected.insert(id.clone(), violations);
        ids.push(id);
    }
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    relay.stop().await;

    let mut requests = receiver.requests();
    requests.dedup_by_key(|request| request.headers["ce-id"].clone());
    assert_eq!(requests.iter().map(|request| request.headers["ce-id"].clone()).collect::<Vec<_>>(), ids);

    let dir = tempfile::tempdir().unwrap();
    let files = ["asyncapi.json", "requests.json"].map(|name| dir.path().join(name));
    let document = run(outbox_command().args(["schema", "asyncapi", "--schemas", SCHEMAS])).await;
    fs::write(&files[0], document).unwrap();
    let requests = requests.iter().map(|request| json!({ "headers": request.headers, "body": request.body }));
    fs::write(&files[1], requests.collect::<Value>().to_string()).unwrap();
    let packages = env::var("OUTBOX_TEST_PYTHON").expect("`tests/run` installs the Python packages");
    let report = run(Command::new("python3").arg(VALIDATOR).args(files).env("PYTHONPATH", packages)).await;
    assert_eq!(serde_json::from_str::<Value>(&report).unwrap(), json!(expected));
}
