//! Large payloads, large saves and large values in errors.

use std::error::Error;

use outbox_runtime::{
    admin::{AdminError, repair::Replacement},
    aggregate::SaveError,
    event::{MAX_PAYLOAD_BYTES, PayloadError},
    prelude::*,
};
use outbox_test_support::{
    TestDb,
    fixtures::{
        self,
        payload::{Empty, Everything, Parcel},
    },
};
use serde::Serializer;
use serde_json::json;

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "size.scanned", version = 1, max_bytes = 5_000_000)]
struct Scanned {
    image: String,
}

/// Its JSON never ends if it has a long line. The schema lock's samples have none.
#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "size.endless", version = 1)]
struct Endless {
    #[serde(serialize_with = "repeat_forever")]
    lines: Vec<String>,
}

fn repeat_forever<S: Serializer>(lines: &[String], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(lines.iter().chain(lines.iter().filter(|line| line.len() >= 1_000).cycle()))
}

/// Returns the limit that a replacement exceeds, if any.
fn exceeded_limit(replacement: Result<Replacement, AdminError>) -> Option<usize> {
    replacement.err().map(|error| match error {
        AdminError::Payload(PayloadError::TooLarge { max_bytes, .. }) => max_bytes,
        other => panic!("{other:?}"),
    })
}

fn text(bytes: usize) -> Everything {
    Everything { text: "x".repeat(bytes), ..Everything::default() }
}

/// MariaDB closes the connection if a statement exceeds 16 MiB.
#[databases(extended(sqlite, postgres, mariadb))]
async fn save_of_twenty_megabytes_keeps_every_event_in_order(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut parcels: Vec<_> = (0..20).map(|id| Parcel::with_id(format!("{id:02}"))).collect();
    let mut emitted = Vec::new();
    for parcel in &mut parcels {
        for sequence in 1..=100_i64 {
            parcel.emit(text(10_000));
            emitted.push((parcel.pending().last().unwrap().event_id().to_string(), sequence));
        }
    }
    save_all(&mut parcels, &db.conn).await.unwrap();
    assert_eq!(db.stored("parcels").await, [20, 2_000, 2_000, 20]);
    let queued = "SELECT CAST(e.event_id AS text) || ' ' || CAST(e.aggregate_sequence AS text)
        FROM outbox_pending p JOIN outbox_events e ON e.event_id = p.event_id ORDER BY e.aggregate_id, p.position";
    let emitted: Vec<_> = emitted.into_iter().map(|(id, sequence)| format!("{id} {sequence}")).collect();
    assert_eq!(db.texts(queued).await, emitted);
}

#[databases(extended(sqlite, mariadb))]
async fn sequence_whose_keys_fill_several_statements_has_no_gap(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut parcels = ["b", "a"].map(|letter| Parcel::with_id(letter.repeat(255)));
    for parcel in &mut parcels {
        for _ in 0..2_500 {
            parcel.emit(Empty {});
        }
    }
    save_all(&mut parcels, &db.conn).await.unwrap();
    assert_eq!(db.count("SELECT count(*) FROM outbox_events WHERE aggregate_sequence BETWEEN 1 AND 2500").await, 5_000);
    assert_eq!(db.count("SELECT count(*) FROM outbox_sequences WHERE last_sequence = 2500").await, 2);
}

#[databases(sqlite)]
async fn event_or_timer_above_the_limit_is_refused(db: TestDb) {
    fixtures::create_tables(&db).await;
    let largest = MAX_PAYLOAD_BYTES - serde_json::to_string(&text(0)).unwrap().len();
    let mut parcels = ["emit", "emit_with", "timer"].map(Parcel::with_id);
    parcels[0].emit(text(largest + 1));
    parcels[1].emit_with(move |_| text(largest + 1));
    parcels[2].schedule_timer("large", outbox_runtime::now(), text(largest + 1));
    for mut parcel in parcels {
        let error = parcel.save(&db.conn).await.unwrap_err();
        let SaveError::Payload { source: PayloadError::TooLarge { max_bytes, .. }, .. } = error else {
            panic!("{error:?}")
        };
        assert_eq!(max_bytes, 4 << 20);
        parcel.discard();
    }
    assert_eq!(db.stored("parcels").await, [0; 4]);
    Parcel::of(text(largest)).save(&db.conn).await.unwrap();
    assert_eq!(db.stored("parcels").await, [1; 4]);
}

/// Quotes are escaped twice in a statement for MariaDB.
#[databases(extended(postgres, mariadb))]
async fn largest_payload_fits_in_a_statement(db: TestDb) {
    fixtures::create_tables(&db).await;
    let quotes = Everything { text: "\"".repeat(MAX_PAYLOAD_BYTES / 2 - 500), ..Everything::default() };
    let mut parcel = Parcel::of(quotes.clone());
    parcel.schedule_timer("large", outbox_runtime::now(), quotes);
    parcel.save(&db.conn).await.unwrap();
    assert_eq!((db.rows("outbox_events").await, db.rows("outbox_timers").await), (1, 1));
}

#[test]
fn serialization_stops_at_the_limit() {
    let endless = Endless { lines: vec!["x".repeat(1_000)] };
    assert_eq!(exceeded_limit(Replacement::from_event(&endless)), Some(MAX_PAYLOAD_BYTES));
}

#[test]
fn event_type_can_raise_its_limit() {
    for (bytes, limit) in [(MAX_PAYLOAD_BYTES, None), (5_000_000, Some(5_000_000))] {
        let event = Scanned { image: "x".repeat(bytes) };
        assert_eq!(exceeded_limit(Replacement::from_event(&event)), limit);
        assert_eq!(exceeded_limit(Replacement::from_json("size.scanned", 1, &json!(event))), limit);
    }
    let payload = json!({ "image": "x".repeat(MAX_PAYLOAD_BYTES) });
    assert_eq!(exceeded_limit(Replacement::unchecked("size.unlinked", 1, &payload)), Some(MAX_PAYLOAD_BYTES));
}

#[databases(sqlite)]
async fn error_quotes_an_excerpt_of_a_huge_value(db: TestDb) {
    fixtures::create_tables(&db).await;
    let huge = format!("start{}end", "x".repeat(1 << 20));
    let mut parcels = ["header", "timer", "key"].map(Parcel::with_id);
    parcels[0].emit(Empty {}).with_header(huge.as_str(), "value");
    parcels[1].schedule_timer(&huge, outbox_runtime::now(), Empty {});
    parcels[2].emit(Everything { json: Some(json!({ huge.as_str(): "\0" })), ..Everything::default() });
    let mut errors: Vec<Box<dyn Error>> = Vec::new();
    for mut parcel in parcels {
        errors.push(Box::new(parcel.save(&db.conn).await.unwrap_err()));
        parcel.discard();
    }
    errors.push(Box::new(Replacement::from_json(&huge, 1, &json!({})).unwrap_err()));
    errors.push(Box::new(Everything::load(&Envelope::new("payload.everything", 1, json!(huge))).unwrap_err()));
    for error in &errors {
        let chain = std::iter::successors(Some(&**error), |&error| error.source());
        let message: String = chain.map(ToString::to_string).collect();
        assert!(message.len() < 500, "{} bytes", message.len());
        assert!(["startxxx", "xxx…xxx", "xxxend"].iter().all(|part| message.contains(part)), "{message}");
    }
}
