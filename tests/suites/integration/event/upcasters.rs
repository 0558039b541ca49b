//! Upcasters that are registered with `#[upcaster]`.
#![allow(clippy::unnecessary_wraps, reason = "upcasters have a fixed signature")]

use meter_events::MeterRead;
use meter_upcasters as _;
use outbox_runtime::{
    Envelope,
    admin::{AdminError, repair::Replacement},
    consumer::ConsumerError,
    event::{EventDescriptor, UpcasterError},
    prelude::*,
};
use outbox_test_support::{
    Kind, TestDb,
    consumer::{Added, Broker, add, event_of, last_errors, make_ledger, parked, shop::shop},
    fixtures::road::{Fare, Toll},
    wait::within,
};
use serde_json::{Value, json};

use crate::schema::{LockDir, single_problem};

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "gong.struck", version = 2, retired)]
#[changed(in = 2, external)]
struct OldGong {}

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "gong.struck", version = 3)]
#[changed(in = 3, from = OldGong, external)]
struct Gong {}

#[upcaster(event = OldGong, from = 1)]
fn first_gong(old: Value, _: &EventContext) -> Result<Value, BoxError> {
    Ok(old)
}

#[upcaster(event = OldGong, from = 1)]
fn second_gong(old: Value, _: &EventContext) -> Result<Value, BoxError> {
    Ok(old)
}

#[derive(Debug, EventSet)]
enum RoadEvent {
    Toll(Box<Toll>),
}

async fn add_toll(RoadEvent::Toll(toll): RoadEvent, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    add::<1>(Added { amount: toll.total }, delivery, tx).await
}

async fn add_reading(read: MeterRead, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    add::<1>(Added { amount: read.watt_hours }, delivery, tx).await
}

fn reading(sequence: i64, value: i64) -> Envelope {
    let mut event = event_of("meter.read", 1, "a", sequence);
    event.payload = json!({ "value": value });
    event
}

async fn rewrite_log(db: &TestDb, event_type: &str, payload: Value) {
    db.run(&format!("UPDATE outbox_events SET event_type = '{event_type}', schema_version = 1, payload = '{payload}'"))
        .await;
}

async fn startup_error(consumer: ConsumerBuilder) -> UpcasterError {
    let (_, source) = Broker::new();
    match within(consumer.run(source)).await {
        Err(ConsumerError::Upcaster(error)) => error,
        other => panic!("{other:?}"),
    }
}

#[test]
fn json_and_typed_upcasters_form_one_chain() {
    let payloads = [json!(["7"]), json!("7"), json!({ "amount": "7" }), json!({ "amount": 7 })];
    for (version, payload) in (1..).zip(payloads) {
        assert_eq!(Fare::load(&Envelope::new("fare.fixed", version, payload)).unwrap().amount, 7);
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn consumer_uses_upcaster_of_another_crate(db: TestDb) {
    make_ledger(&db.conn).await;
    let (mut broker, source) = Broker::new();
    tokio::spawn(Consumer::builder(db.conn.clone(), "billing").on(add_reading).run(source));
    broker.settle(&reading(1, 7)).await;
    broker.settle(&reading(2, i64::MAX)).await;
    assert_eq!(db.count("SELECT amount FROM ledger").await, 7_000);
    assert_eq!(parked(&db.conn, "a").await, ["2 quarantined 1"]);
    assert!(last_errors(&db.conn, "a").await[0].contains("reading is too large"));
}

#[tokio::test]
async fn missing_or_duplicate_step_fails_at_startup() {
    let db = TestDb::new(Kind::Sqlite).await;
    let consumer = || Consumer::builder(db.conn.clone(), "billing");
    let error = startup_error(consumer().on(add_toll).on(add_reading)).await;
    assert!(matches!(error, UpcasterError::Missing { event_type: "toll.charged", from: 1, .. }), "{error:?}");

    let effects = consumer().effects(async |_: Toll, _: Delivery, _: Effects| Ok(()));
    let error = startup_error(effects).await;
    assert!(matches!(error, UpcasterError::Missing { event_type: "toll.charged", from: 1, .. }), "{error:?}");

    let text = startup_error(consumer().on(async |_: Gong, _: Delivery, _: &Tx| Ok(()))).await.to_string();
    for part in ["first_gong", "second_gong", "`gong.struck` from version 1 to version 2"] {
        assert!(text.contains(part), "{text}");
    }
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn higher_version_without_an_upcaster_fails_before_the_reset(db: TestDb) {
    shop(&db, 1, 1).await;
    rewrite_log(&db, "meter.read", json!({ "value": 7 })).await;
    let projection = || {
        Projection::builder(db.conn.clone(), "billing")
            .table("ledger")
            .order_by_aggregate()
            .outbox(db.conn.clone())
            .on(add_reading)
    };
    let (_, closed) = Broker::new();
    within(projection().run(closed)).await.unwrap();
    let error = within(projection().version(2).on(add_toll).run(Broker::new().1)).await.unwrap_err();
    assert!(matches!(error, ConsumerError::Upcaster(_)), "{error}");
    assert!(error.to_string().contains("toll.charged"), "{error}");
    assert_eq!(db.count("SELECT amount FROM ledger").await, 7_000);
}

#[test]
fn repair_validates_old_version_with_upcaster() {
    Replacement::from_json("meter.read", 1, &json!({ "value": 7 })).unwrap();
    let result = Replacement::from_json("meter.read", 1, &json!({ "value": i64::MAX }));
    assert!(matches!(result, Err(AdminError::Undecodable(_))), "{result:?}");
    Replacement::from_json("toll.charged", 5, &json!({ "total": 1 })).unwrap();
}

#[test]
fn schema_lock_runs_examples_through_upcaster() {
    let directory = LockDir::new();
    let event = EventDescriptor::find("meter.read");
    directory.lock().add_missing(true).check_events(event).unwrap();
    let mut file: Value = serde_json::from_str(&directory.read("meter.read.json")).unwrap();
    file["1"]["examples"] = json!([{ "value": i64::MAX }]);
    std::fs::write(directory.path().join("meter.read.json"), file.to_string()).unwrap();
    let text = single_problem(directory.lock().allow_missing_upcasters(true).check_events(event));
    assert!(text.starts_with("failed to decode a test payload of `meter.read` version 1:"), "{text}");
    assert!(text.contains("reading is too large"), "{text}");
}

#[test]
fn schema_lock_reports_missing_upcaster_unless_allowed() {
    let directory = LockDir::new();
    let event = EventDescriptor::find("toll.charged");
    directory.lock().add_missing(true).allow_missing_upcasters(true).check_events(event).unwrap();
    let text = single_problem(directory.lock().check_events(event));
    assert!(text.starts_with("no upcaster converts `toll.charged` from version 3 "), "{text}");
    assert!(text.contains("allow_missing_upcasters"), "{text}");
}
