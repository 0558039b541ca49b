//! Redacted fields are stored and passed to handlers, but never appear in `Debug` output, errors or logs.

use std::{collections::BTreeMap, error::Error, fs, sync::Arc};

use outbox_runtime::{
    Envelope, TxError,
    admin::{
        AdminError,
        repair::{self, Audit, EventRepair, Target},
    },
    aggregate::{IdempotencyError, IdempotencyKey, SaveError, find_cause},
    event::{DecodeError, EventDescriptor, redacted},
    prelude::*,
    transact_once,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb, assert_error,
    cli::outbox_ok,
    consumer::{Broker, event_of, fast_retries, last_errors, until},
    log::Logged,
    replace_json,
    wait::within,
};
use proptest::prelude::*;
use sea_orm::entity::prelude::*;
use serde_json::{Map, Value, json};
use tokio::sync::mpsc;

use self::shapes::PassportShown;

#[path = "../../ui/pass/redact.rs"]
#[allow(clippy::unnecessary_wraps, reason = "upcast functions return `Result`")]
mod shapes;

/// Every secret string, key and number contains one of these markers.
const SECRETS: [&str; 2] = ["s3cr3t", "987654"];

/// Event type, version, redacted JSON fields and visible JSON fields.
const CASES: [(&str, u16, &[&str], &[&str]); 10] = [
    ("passport.shown", 1, &["number", "kind", "stamp"], &["country"]),
    ("passport.shown", 2, &["number", "sort"], &["country"]),
    ("passport.shown", 3, &["documentNumber", "kind"], &["country"]),
    ("passport.shown", 4, &["document-number", "kind"], &["country"]),
    ("passport.shown", 5, &["documentNumber", "kind", "country"], &[]),
    ("passport.shown", 0, &["country"], &[]),
    ("passport.lost", 2, &["name", "born", "s3cr3t"], &["lostIn"]),
    // Only the latest version marks this field as redacted.
    ("passport.lost", 1, &["name"], &[]),
    ("passport.found", 1, &["name", "born", "s3cr3t"], &[]),
    ("passport.unregistered", 1, &["name"], &[]),
];

fn secret() -> impl Strategy<Value = Value> {
    let text = "\\PC{0,4}".prop_map(|text| format!("{text}s3cr3t{text}"));
    let leaf = prop_oneof![
        text.clone().prop_map(Value::from),
        (98_765_400..98_765_499_u64).prop_map(Value::from),
        (-98_765_499..-98_765_400_i64).prop_map(Value::from),
        (987_654.0..987_654.9_f64).prop_map(Value::from),
    ];
    leaf.prop_recursive(3, 8, 3, move |inner| {
        prop_oneof![
            proptest::collection::vec(inner.clone(), 1..3).prop_map(Value::from),
            proptest::collection::btree_map(text.clone(), inner, 1..3)
                .prop_map(|fields| fields.into_iter().collect::<Map<_, _>>().into()),
        ]
    })
}

fn error_chain(error: &dyn Error) -> String {
    let cause = error.source().map(error_chain).unwrap_or_default();
    format!("{error:?} {error}: {cause}")
}

fn assert_no_secrets(texts: &[String]) {
    for text in texts {
        assert!(!SECRETS.iter().any(|secret| text.contains(secret)), "{text}");
    }
}

proptest! {
    #[test]
    fn redacted_values_never_appear_in_output(
        (ty, version, secret_names, visible_names) in proptest::sample::select(&CASES),
        secrets in proptest::collection::vec(secret(), 3),
        is_array in proptest::bool::weighted(0.2),
    ) {
        let visible = visible_names.iter().map(|name| (*name, json!("not secret")));
        let fields = secret_names.iter().copied().zip(secrets.iter().cloned()).chain(visible);
        // Serde can also deserialize a struct from an array.
        let payload = if is_array { secrets.clone().into() } else { fields.collect() };
        let raw = Envelope::new(ty, version, payload);
        let shown = redacted(ty, version, &raw.payload);
        let read = EventDescriptor::find(ty).map_or(Ok(()), |known| (known.check)(&raw));
        if !is_array {
            let expected = if read.is_ok() { "not secret" } else { "[redacted]" };
            assert!(visible_names.iter().all(|name| shown[name] == expected), "{shown}");
        }
        let message = read.err().map_or_else(String::new, |error| error_chain(&error));
        assert_no_secrets(&[shown.to_string(), format!("{raw:?}"), message, format!("{raw:#?}")]);
    }
}

#[test]
fn decode_errors_keep_non_secret_details() {
    let load = |payload| PassportShown::load(&Envelope::new("passport.shown", 4, payload)).unwrap_err();
    let error = load(json!({ "documentNumber": "s3cr3t", "sort": "P", "country": 5 }));
    assert!(error_chain(&error).contains("at `country`"), "{error:?}");
    assert!(error_chain(&error).ends_with("invalid type: integer, expected a string: "), "{error:?}");
    let error = load(json!({ "documentNumber": 987_654, "sort": "P", "country": "IN" }));
    assert!(matches!(&error, DecodeError::Payload { path, .. } if path == "documentNumber"), "{error:?}");
    let error = load(json!({ "documentNumber": "s3cr3t", "country": "IN" }));
    assert!(error_chain(&error).contains("missing field `sort`"), "{error:?}");
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Desk {
    pub city: String,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "visa.paid", version = 1, redact(card))]
pub struct VisaPaid {
    pub card: String,
    pub cents: i64,
    pub desks: Vec<Option<Desk>>,
    pub tags: BTreeMap<String, Value>,
}

#[test]
fn values_of_undeclared_keys_are_redacted() {
    let payload = |secret: &str| {
        json!({
            "card": secret, "crad": secret, "cents": 5,
            "desks": [{ "city": "Pune", "card": secret }, null], "tags": { "a": { "b": [1] } },
        })
    };
    assert_eq!(redacted("visa.paid", 1, &payload("s3cr3t")), payload("[redacted]"));
    let old = json!({ "number": "s3cr3t", "sort": 1, "country": "IN", "documentnumber": "s3cr3t" });
    let shown = redacted("passport.shown", 2, &old);
    assert_eq!(shown["country"], "IN");
    assert_no_secrets(&[shown.to_string()]);
}

#[test]
fn secret_in_a_field_of_another_type_is_not_quoted() {
    let payload = json!({ "card": "x", "cents": "s3cr3t, expected s3cr3t", "desks": [], "tags": {} });
    let raw = Envelope::new("visa.paid", 1, payload);
    let message = error_chain(&VisaPaid::load(&raw).unwrap_err());
    assert!(message.contains("at `cents`") && message.contains("invalid type: string, expected i64"), "{message}");
    assert_no_secrets(&[message, format!("{raw:?}")]);

    // Correcting only some fields of the redacted output must not store the placeholder in the others.
    let mut copied = redacted("passport.shown", 4, &json!({ "country": "IN" }));
    copied["documentNumber"] = "P1".into();
    let result = repair::Replacement::unchecked("passport.shown", 4, &copied);
    assert_error!(result, Err(AdminError::Invalid), "field `country` contains");
}

/// Uses a current-thread runtime because the subscriber is thread-local.
#[tokio::test]
#[ignore = "installs a tracing subscriber; requires nextest"]
async fn handler_error_that_quotes_a_secret_is_not_logged() {
    use outbox_runtime::consumer::safe;

    let log_file = tempfile::NamedTempFile::new().unwrap();
    let subscriber =
        tracing_subscriber::fmt().with_ansi(false).with_writer(Arc::new(log_file.reopen().unwrap())).finish();
    let _guard = tracing_subscriber::util::SubscriberInitExt::set_default(subscriber);
    let db = TestDb::new(Kind::Sqlite).await;
    let consumer = Consumer::builder(db.conn.clone(), "visas").retries(fast_retries().max_attempts(2)).on(
        async |event: VisaPaid, _: Delivery, _: &Tx| {
            anyhow::ensure!(event.cents > 0, anyhow::anyhow!("declined {}", event.card).context(safe("HTTP 503")));
            Ok(())
        },
    );
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    let mut event = event_of("visa.paid", 1, "a", 1);
    event.payload = json!({ "card": "s3cr3t", "cents": 0, "desks": [], "tags": {} });
    broker.settle(&event).await;
    until(&mut status, |status| status.quarantined == 1).await;

    let id = event.context.event_id.to_string();
    let shown = outbox_ok(&db, &["parked", "show", &id, "--consumer", "visas", "--reveal"]).await;
    assert!(shown.stdout.contains("declined s3cr3t"), "{shown:?}");
    let logs = fs::read_to_string(log_file.path()).unwrap();
    assert_eq!(logs.matches("[redacted: error group ").count(), 2, "{logs}");
    assert_eq!(logs.matches("kind: other] HTTP 503").count(), 2, "{logs}");
    assert!(logs.contains("payload revealed"), "{logs}");
    assert_no_secrets(&[logs]);
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "traveller.asked", version = 1, redact(answers))]
pub struct TravellerAsked {
    pub answers: BTreeMap<String, String>,
    pub minutes: f64,
}

#[aggregate(root = Traveller, name = "traveller", events(TravellerAsked))]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "travellers")]
pub struct Model {
    #[sea_orm(primary_key, auto_increment = false)]
    pub id: i64,
}
impl ActiveModelBehavior for ActiveModel {}

fn traveller_with_answer(answer: &str, minutes: f64) -> Traveller {
    let mut traveller = Traveller::new(Model { id: 1 });
    traveller.emit(TravellerAsked { answers: [("s3cr3t".to_owned(), answer.to_owned())].into(), minutes });
    traveller
}

#[tokio::test]
async fn payload_errors_are_redacted_but_stored_payload_is_not() {
    for (answer, minutes, path) in [("\0", 1.0, "`answers`"), ("s3cr3t", f64::NAN, "`minutes`")] {
        let traveller = traveller_with_answer(answer, minutes);
        let message = error_chain(traveller.pending()[0].payload_error().unwrap());
        assert!(message.contains(path), "{message}");
        assert_no_secrets(&[message]);
        traveller.discard();
    }
    let db = TestDb::new(Kind::Sqlite).await;
    db.create_table(Entity).await;
    traveller_with_answer("s3cr3t", 1.0).save(&db.conn).await.unwrap();
    let log: Vec<Logged> = db.log().await;
    assert_eq!(log[0].payload, json!({ "answers": { "s3cr3t": "s3cr3t" }, "minutes": 1.0 }));
}

#[tokio::test]
async fn conversion_into_db_err_shows_the_reason_without_secrets() {
    let db = TestDb::new(Kind::Sqlite).await;
    db.create_table(Entity).await;
    let mut signed = Traveller::new(Model { id: 1 });
    let event = TravellerAsked { answers: BTreeMap::new(), minutes: 1.0 };
    signed.emit(event).with_header("token", "s3cr3t\0");
    for (mut traveller, reason) in [
        (traveller_with_answer("s3cr3t\0", 1.0), "`answers` contains the character U+0000"),
        (traveller_with_answer("s3cr3t", f64::NAN), "`minutes` is NaN or infinite"),
        (signed, "value of header `token` contains U+0000"),
    ] {
        let error = DbErr::from(traveller.save(&db.conn).await.unwrap_err());
        let message = error.to_string();
        assert!(message.contains("`traveller.asked`") && message.contains(reason), "{message}");
        assert!(find_cause::<SaveError>(&error).is_some(), "{error:?}");
        assert_no_secrets(&[error_chain(&error)]);
        traveller.discard();
    }

    let key = || IdempotencyKey::new("request", "");
    transact_once(&db.conn, key(), async |_| Ok::<_, DbErr>("s3cr3t".to_owned())).await.unwrap();
    let error = transact_once(&db.conn, key(), async |_| Ok::<_, DbErr>(7_u8)).await.unwrap_err();
    assert!(error.to_string().contains("invalid type: string, expected u8"), "{error}");
    assert!(matches!(find_cause::<IdempotencyError>(&error), Some(IdempotencyError::Changed { .. })), "{error:?}");
    assert_no_secrets(&[error.to_string()]);

    let error = DbErr::from(TxError::Commit(DbErr::Custom("connection lost".into())));
    assert!(error.to_string().ends_with("is unknown: Custom Error: connection lost"), "{error}");
}

#[derive(Debug, EventSet)]
enum Border {
    Shown(PassportShown),
}

/// Uses a current-thread runtime because the subscriber is thread-local.
#[tokio::test]
#[ignore = "installs a tracing subscriber; requires nextest"]
async fn consumer_redacts_logs_and_errors_but_not_handler_input() {
    let log_file = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt()
        .with_ansi(false)
        .with_max_level(tracing_subscriber::filter::LevelFilter::TRACE)
        .with_writer(Arc::new(log_file.reopen().unwrap()))
        .finish();
    let _guard = tracing_subscriber::util::SubscriberInitExt::set_default(subscriber);

    let db = TestDb::new(Kind::Sqlite).await;
    let (sender, mut received) = mpsc::unbounded_channel();
    let consumer = Consumer::builder(db.conn.clone(), "border").on(async move |event: Border, _: Delivery, _: &Tx| {
        let Border::Shown(passport) = event;
        Ok(sender.send(passport.document_number)?)
    });
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));

    let mut event = event_of("passport.shown", 3, "a", 1);
    event.payload = json!({ "documentNumber": "s3cr3t", "sort": 1, "country": "IN" });
    broker.settle(&event).await;
    assert_eq!(within(received.recv()).await.unwrap(), "s3cr3t");

    let mut event = event_of("passport.shown", 3, "a", 2);
    event.payload = json!({ "documentNumber": 987_654, "sort": 1, "country": "IN" });
    broker.settle(&event).await;
    until(&mut status, |status| status.quarantined == 1).await;
    let found = repair::list(&db.conn, Target::Consumer("border"), None, 9).await.unwrap();
    let stored = repair::envelope(&db.conn, Target::Consumer("border"), found[0].event_id).await.unwrap().unwrap();
    let logs = fs::read_to_string(log_file.path()).unwrap();
    assert!(logs.contains("ERROR") && logs.contains("documentNumber"), "{logs}");
    assert_no_secrets(&[last_errors(&db.conn, "a").await.concat(), format!("{found:?} {stored:?}"), logs]);

    // A payload copied from redacted output must not overwrite the real values.
    let audit = Audit::new("ada", "wrong field type");
    let id = event.context.event_id;
    let version = EventDescriptor::find("passport.shown").unwrap().latest_version;
    let result =
        repair::Replacement::from_json("passport.shown", version, &redacted("passport.shown", 3, &event.payload));
    assert_error!(result, Err(AdminError::Invalid), "field `documentNumber` contains");
    let payload = json!({ "documentNumber": "s3cr3t too", "sort": "1", "country": "IN" });
    let change = replace_json("passport.shown", version, &payload);
    EventRepair::new(Target::Consumer("border"), id, change).apply(&db.conn, audit).await.unwrap();
    assert_eq!(within(received.recv()).await.unwrap(), "s3cr3t too");
}
