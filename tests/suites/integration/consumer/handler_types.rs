//! The event and error types that handlers can use.

use std::sync::{Arc, Mutex};

use anyhow::Context as _;
use outbox_runtime::{
    Envelope,
    admin::repair,
    consumer::{ConsumerError, Handled, Handler, Next, effects::CallError, permanent},
    event::SKIPPED_EVENT,
    prelude::*,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{Added, Broker, add, effects, event, event_of, fast_retries, last_errors, make_ledger, parked, until},
};
use sea_orm::TransactionTrait as _;
use serde_json::json;

/// Belongs to no aggregate and no enum.
#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "ledger.tipped", version = 1)]
struct Tipped {
    amount: i64,
}

async fn add_tip(tipped: Tipped, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    add::<1>(Added { amount: tipped.amount }, delivery, tx).await.context("failed to add tip")
}

#[databases(sqlite, postgres, mariadb)]
async fn handler_takes_single_event_and_returns_anyhow_result(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "tips").on(add_tip);
    let (mut broker, source) = Broker::new();
    tokio::spawn(async move { consumer.run(source).await });
    broker.settle(&event("a", 1)).await;
    broker.settle(&event_of("ledger.tipped", 1, "a", 2)).await;
    broker.settle(&event_of("ledger.tipped", 2, "a", 3)).await;
    assert_eq!(effects(&db.conn, "a").await, [2]);
    assert_eq!(parked(&db.conn, "a").await, ["3 newer_version 0"]);
}

#[test]
fn repair_validates_event_that_is_in_no_enum() {
    repair::Replacement::from_json("ledger.tipped", 1, &json!({ "amount": 1 })).unwrap();
    let result = repair::Replacement::from_json("ledger.tipped", 1, &json!({}));
    assert!(matches!(result, Err(outbox_runtime::admin::AdminError::Undecodable(_))), "{result:?}");
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn raw_handler_receives_everything_except_skip_markers(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer =
        Consumer::builder(db.conn.clone(), "audit").on(async |raw: Envelope, delivery: Delivery, tx: &Tx| {
            let amount = raw.payload["amount"].as_i64().context("no amount")?;
            add::<1>(Added { amount }, delivery, tx).await?;
            Ok(())
        });
    let (mut broker, source) = Broker::new();
    tokio::spawn(async move { consumer.run(source).await });
    broker.settle(&event("a", 1)).await;
    broker.settle(&event_of(SKIPPED_EVENT, 1, "a", 2)).await;
    broker.settle(&event_of("ledger.unknown", 9, "a", 3)).await;
    assert_eq!(effects(&db.conn, "a").await, [1, 3]);
}

async fn reject(event: Added, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    add(event, delivery.clone(), tx).await?;
    anyhow::ensure!(delivery.aggregate_id() != "retried" || delivery.attempt() > 1, "temporary");
    Err(permanent("invalid amount").context("billing failed"))
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn permanent_error_quarantines_without_further_attempts(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").retries(fast_retries()).on(reject);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    broker.settle(&event("retried", 1)).await;
    until(&mut status, |status| status.quarantined == 2).await;
    assert_eq!(parked(&db.conn, "a").await, ["1 quarantined 1"]);
    assert_eq!(parked(&db.conn, "retried").await, ["1 quarantined 2"]);
    assert_eq!(last_errors(&db.conn, "a").await, ["billing failed: permanent error: invalid amount"]);
    assert_eq!(db.count("SELECT count(*) FROM ledger").await, 0);
}

async fn charge(_: Added, delivery: Delivery, effects: Effects) -> anyhow::Result<()> {
    let error = match delivery.aggregate_id() {
        "rejected" => CallError::rejected(permanent("no such account")),
        "unknown" => CallError::from(permanent("malformed response")),
        _ => return Err(permanent("invalid amount")),
    };
    effects.idempotent("charge", async move |_| Err::<(), _>(error)).await.context("charge failed")
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn permanent_error_in_effects_quarantines_immediately(db: TestDb) {
    let consumer = Consumer::builder(db.conn.clone(), "billing").effects(charge);
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    for aggregate in ["closure", "rejected", "unknown"] {
        broker.settle(&event(aggregate, 1)).await;
        assert_eq!(parked(&db.conn, aggregate).await, ["1 quarantined 1"], "{aggregate}");
    }
}

type Transcript = Arc<Mutex<Vec<String>>>;

fn traced(name: &'static str, transcript: Transcript) -> impl Handler<Next, Handled> {
    async move |next: Next, delivery: Delivery, tx: &Tx| {
        transcript.lock().unwrap().push(format!("{name} {}", delivery.aggregate_id()));
        let result = next.run(tx).await;
        transcript.lock().unwrap().push(format!("{name} {}", result.is_ok()));
        result.context(name)
    }
}

fn only_for<E: Send + 'static>(aggregate: &'static str, handler: impl Handler<E>) -> impl Handler<E> {
    async move |event: E, delivery: Delivery, tx: &Tx| {
        if delivery.aggregate_id() == aggregate { handler.handle(event, delivery, tx).await } else { Ok(()) }
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn middleware_wraps_all_handlers_of_accepted_events(db: TestDb) {
    make_ledger(&db.conn).await;
    let transcript = Transcript::default();
    let consumer = Consumer::builder(db.conn.clone(), "billing")
        .on(add::<1>)
        .middleware(traced("outer", Arc::clone(&transcript)))
        .middleware(traced("inner", Arc::clone(&transcript)))
        .on(only_for("b", reject));
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    let first = event("a", 1);
    for event in [first.clone(), first, event_of("ledger.unknown", 1, "a", 2), event("b", 1)] {
        broker.settle(&event).await;
    }
    let expected = "outer a, inner a, inner true, outer true, outer b, inner b, inner false, outer false";
    assert_eq!(transcript.lock().unwrap().join(", "), expected);
    assert_eq!(db.count("SELECT count(*) FROM ledger").await, 1);
    assert_eq!(parked(&db.conn, "b").await, ["1 quarantined 1"]);
    assert_eq!(last_errors(&db.conn, "b").await, ["outer: inner: billing failed: permanent error: invalid amount"]);
}

#[tokio::test]
async fn consumer_without_handlers_does_not_start() {
    let db = TestDb::new(Kind::Sqlite).await;
    let result = Consumer::builder(db.conn.clone(), "billing").run(Broker::new().1).await;
    assert!(matches!(result, Err(ConsumerError::InvalidConfig(_))), "{result:?}");
}

#[tokio::test]
async fn middleware_cannot_run_handlers_in_a_savepoint_that_it_drops() {
    let db = TestDb::new(Kind::Sqlite).await;
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing")
        .on(add::<1>)
        .middleware(async |next: Next, _: Delivery, tx: &Tx| next.run(&tx.begin().await?).await);
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    assert_eq!(parked(&db.conn, "a").await, ["1 quarantined 1"]);
}
