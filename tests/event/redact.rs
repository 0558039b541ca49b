//! A redacted field is for handlers and tables: no `Debug`, error or log line shows it.

use std::{collections::BTreeMap, error::Error, fs, sync::Arc};

use outbox_runtime::{
    DecodeError, Envelope, EventDescriptor, RawEvent,
    admin::repair::{self, Audit, RepairError, Target},
    prelude::*,
    redacted,
};
use proptest::prelude::*;
use sea_orm::{Set, entity::prelude::*};
use serde_json::{Map, Value, json};
use tokio::sync::mpsc;

use self::shapes::PassportShown;
use crate::{
    consumer::fixture::{Broker, event_of, last_errors, until, within},
    support::{Kind, TestDb, log::Logged},
};

#[path = "../ui/pass/redact.rs"]
#[allow(clippy::unnecessary_wraps, reason = "a conversion may fail")]
mod shapes;

/// Parts of every secret text, key and number.
const SECRETS: [&str; 2] = ["s3cr3t", "987654"];

/// A type and version, the names in its JSON that are secret, and those that are not.
const KNOWN: [(&str, u16, &[&str], &[&str]); 10] = [
    ("passport.shown", 1, &["number", "kind", "stamp"], &["country"]),
    ("passport.shown", 2, &["number", "sort"], &["country"]),
    ("passport.shown", 3, &["documentNumber", "kind"], &["country"]),
    ("passport.shown", 4, &["document-number", "kind"], &["country"]),
    ("passport.shown", 5, &["documentNumber", "kind", "country"], &[]),
    ("passport.shown", 0, &["country"], &[]),
    ("passport.lost", 2, &["name", "born", "s3cr3t"], &["lostIn"]),
    // The struct of this version does not name it, but the newest does.
    ("passport.lost", 1, &["name"], &[]),
    ("passport.found", 1, &["name", "born", "s3cr3t"], &[]),
    ("passport.of_somebody_else", 1, &["name"], &[]),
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

fn with_causes(error: &dyn Error) -> String {
    let cause = error.source().map(with_causes).unwrap_or_default();
    format!("{error:?} {error}: {cause}")
}

fn assert_discreet(texts: &[String]) {
    for text in texts {
        assert!(!SECRETS.iter().any(|secret| text.contains(secret)), "{text}");
    }
}

proptest! {
    #[test]
    fn no_value_of_a_redacted_field_is_shown(
        (ty, version, secret_names, open_names) in proptest::sample::select(&KNOWN),
        secrets in proptest::collection::vec(secret(), 3),
        is_a_list in proptest::bool::weighted(0.2),
    ) {
        let open = open_names.iter().map(|name| (*name, json!("open to all")));
        let fields = secret_names.iter().copied().zip(secrets.iter().cloned()).chain(open);
        // Serde reads a struct from a list too.
        let payload = if is_a_list { secrets.clone().into() } else { fields.collect() };
        let raw = RawEvent::new(ty, version, payload);
        let shown = redacted(ty, version, &raw.payload);
        if !is_a_list {
            assert!(open_names.iter().all(|name| shown[name] == "open to all"), "{shown}");
        }
        let read = EventDescriptor::find(ty).map_or(Ok(()), |known| (known.check)(&raw));
        let told = read.err().map_or_else(String::new, |error| with_causes(&error));
        assert_discreet(&[shown.to_string(), format!("{raw:?}"), told, format!("{:#?}", Envelope::from(raw))]);
    }
}

#[test]
fn what_is_wrong_elsewhere_is_told_as_ever() {
    let load = |payload| PassportShown::load(&RawEvent::new("passport.shown", 4, payload)).unwrap_err();
    let error = load(json!({ "documentNumber": "s3cr3t", "sort": "P", "country": 5 }));
    assert!(with_causes(&error).contains("invalid type: integer `5`"), "{error:?}");
    let error = load(json!({ "documentNumber": 987_654, "sort": "P", "country": "IN" }));
    assert!(matches!(&error, DecodeError::Payload { path, .. } if path == "documentNumber"), "{error:?}");
    let error = load(json!({ "documentNumber": "s3cr3t", "country": "IN" }));
    assert!(with_causes(&error).contains("missing field `sort`"), "{error:?}");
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

fn asked(answer: &str, minutes: f64) -> Traveller {
    let mut traveller = Traveller::new(ActiveModel { id: Set(1) });
    traveller.emit(TravellerAsked { answers: [("s3cr3t".to_owned(), answer.to_owned())].into(), minutes });
    traveller
}

#[tokio::test]
async fn what_cannot_be_emitted_is_told_without_it_and_the_table_has_all() {
    for (answer, minutes, place) in [("\0", 1.0, "`answers`"), ("s3cr3t", f64::NAN, "`minutes`")] {
        let traveller = asked(answer, minutes);
        let told = with_causes(traveller.pending()[0].payload_error().unwrap());
        assert!(told.contains(place), "{told}");
        assert_discreet(&[told]);
        traveller.discard();
    }
    let db = TestDb::new(Kind::Sqlite).await;
    db.create_table(Entity).await;
    asked("s3cr3t", 1.0).save(&db.conn).await.unwrap();
    let log: Vec<Logged> = db.log().await;
    assert_eq!(log[0].payload, json!({ "answers": { "s3cr3t": "s3cr3t" }, "minutes": 1.0 }));
}

#[derive(Debug, EventSet)]
enum Border {
    Shown(PassportShown),
}

/// One thread: the subscriber is this thread's.
#[tokio::test]
#[ignore = "installs a tracing subscriber; requires nextest"]
async fn a_handler_sees_it_and_no_log_line_and_no_error_in_a_table_does() {
    let lines = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing_subscriber::filter::LevelFilter::TRACE)
        .with_writer(Arc::new(lines.reopen().unwrap()))
        .finish();
    let _guard = tracing_subscriber::util::SubscriberInitExt::set_default(subscriber);

    let db = TestDb::new(Kind::Sqlite).await;
    let (seen, mut heard) = mpsc::unbounded_channel();
    let consumer = Consumer::builder(db.conn.clone(), "border").on(async move |event: Border, _: Delivery, _: &Tx| {
        let Border::Shown(passport) = event;
        Ok(seen.send(passport.document_number)?)
    });
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));

    let mut event = event_of("passport.shown", 3, "a", 1);
    event.payload = json!({ "documentNumber": "s3cr3t", "sort": 1, "country": "IN" });
    broker.settle(&event).await;
    assert_eq!(within(heard.recv()).await.unwrap(), "s3cr3t");

    let mut event = event_of("passport.shown", 3, "a", 2);
    event.payload = json!({ "documentNumber": 987_654, "sort": 1, "country": "IN" });
    broker.settle(&event).await;
    until(&mut status, |status| status.quarantined == 1).await;
    let found = repair::list(&db.conn, Target::Consumer("border"), None, 9).await.unwrap();
    let written = fs::read_to_string(lines.path()).unwrap();
    assert!(written.contains("ERROR") && written.contains("documentNumber"), "{written}");
    assert_discreet(&[last_errors(&db.conn, "a").await.concat(), format!("{found:?}"), written]);

    // What was copied from a screen is not written back.
    let audit = Audit { actor: "ada", reason: "it was no text" };
    let id = event.context.event_id;
    let mut mended = redacted("passport.shown", 3, &event.payload);
    let refused = repair::replace_json(&db.conn, Target::Consumer("border"), id, mended.clone(), audit).await;
    assert!(matches!(&refused, Err(RepairError::Redacted(name)) if name == "documentNumber"), "{refused:?}");
    mended = json!({ "documentNumber": "s3cr3t too", "sort": "1", "country": "IN" });
    repair::replace_json(&db.conn, Target::Consumer("border"), id, mended, audit).await.unwrap();
    assert_eq!(within(heard.recv()).await.unwrap(), "s3cr3t too");
}
