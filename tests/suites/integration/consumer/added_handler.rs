//! Deployments that add or remove a handler while another instance of the consumer runs.

use std::time::Duration;

use outbox_runtime::{
    __private::test_hooks::advance_clock,
    admin::{
        self, Consumption,
        repair::{Change, EventRepair, Target},
    },
    consumer::{ConsumerError, permanent},
    event::SKIPPED_EVENT,
    prelude::*,
    retention::CleanupConfig,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, TestDb,
    consumer::{AUDIT, Added, Broker, add, effects, event, event_of, make_ledger, parked, until},
    wait::within,
};
use sea_orm::TransactionTrait as _;

/// A release does not retry the events that it has parked until the test advances the clock.
const INTERVAL: Duration = Duration::from_hours(1);

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "ledger.refunded", version = 1, formerly = "ledger.returned")]
struct Refunded {
    amount: i64,
}

#[derive(Debug, EventSet)]
enum Correction {
    Refunded(Refunded),
}

async fn refund(event: Refunded, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    add::<1>(Added { amount: -event.amount }, delivery, tx).await
}

async fn correct(event: Correction, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    let Correction::Refunded(event) = event;
    refund(event, delivery, tx).await
}

fn billing(db: &TestDb) -> ConsumerBuilder {
    Consumer::builder(db.conn.clone(), "billing").upgrade_retry_interval(INTERVAL).on(add::<1>)
}

async fn start(builder: ConsumerBuilder) -> (Consumer, Broker) {
    let (broker, source) = Broker::new();
    (within(builder.start(source)).await.unwrap(), broker)
}

#[databases(sqlite, postgres, mariadb)]
async fn old_instance_parks_events_for_an_added_handler(db: TestDb) {
    make_ledger(&db.conn).await;
    let (old, mut broker) = start(billing(&db)).await;
    broker.settle(&event_of("ledger.refunded", 1, "a", 1)).await;
    let pool = db.connect_with(1).await;
    let (new, _broker) = start(Consumer::builder(pool.clone(), "billing").on(add::<1>).on(correct)).await;
    // Without its only connection, the new instance cannot take the parked events yet.
    let frozen = pool.begin().await.unwrap();
    broker.settle(&event_of("ledger.unknown", 1, "a", 2)).await;
    broker.settle(&event_of("ledger.refunded", 1, "a", 3)).await;
    broker.settle(&event("a", 4)).await;
    broker.settle(&event_of("ledger.returned", 1, "b", 1)).await;
    assert_eq!(parked(&db.conn, "a").await, ["3 newer_version 0", "4 behind_parked 0"]);
    assert_eq!(parked(&db.conn, "b").await, ["1 newer_version 0"]);

    old.stop().await.unwrap();
    frozen.rollback().await.unwrap();
    until(&mut new.status(), |status| status.applied == 3).await;
    assert_eq!(effects(&db.conn, "a").await, [3, 4]);
    assert_eq!(effects(&db.conn, "b").await, [1]);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn stored_type_is_parked_after_a_rollback_until_it_is_dropped(db: TestDb) {
    make_ledger(&db.conn).await;
    for aggregate in ["operator", "release"] {
        let (new, _broker) = start(billing(&db).on(refund)).await;
        new.stop().await.unwrap();
        let (mut old, mut broker) = start(billing(&db)).await;
        broker.settle(&event_of("ledger.refunded", 1, aggregate, 1)).await;
        broker.settle(&event(aggregate, 2)).await;
        assert_eq!(parked(&db.conn, aggregate).await, ["1 newer_version 0", "2 behind_parked 0"]);
        if aggregate == "operator" {
            admin::unstable::drop_event_type(&db.conn, "billing", "ledger.refunded", AUDIT).await.unwrap();
            advance_clock(&db.conn, INTERVAL).await.unwrap();
        } else {
            old.stop().await.unwrap();
            (old, broker) = start(billing(&db).drop_event_type("ledger.refunded")).await;
        }
        broker.settle(&event_of("ledger.refunded", 1, aggregate, 3)).await;
        until(&mut old.status(), |status| (status.unhandled, status.applied) == (2, 1)).await;
        assert_eq!(effects(&db.conn, aggregate).await, [2]);
        old.stop().await.unwrap();
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn batch_parks_unhandled_events_for_an_added_raw_handler(db: TestDb) {
    make_ledger(&db.conn).await;
    let (new, _broker) = start(billing(&db).on(async |_: Envelope, _: Delivery, _: &Tx| Ok(()))).await;
    new.stop().await.unwrap();
    // The events are queued before the consumer starts, so that it reads them as one batch.
    let (broker, source) = Broker::new();
    for (sequence, event_type) in (1..).zip(["ledger.added", "ledger.unknown", "ledger.added"]) {
        broker.deliver(&event_of(event_type, 1, "a", sequence)).await;
    }
    broker.deliver(&event_of(SKIPPED_EVENT, 1, "b", 1)).await;
    let old = within(billing(&db).concurrency(1).batch_size(50).start(source)).await.unwrap();
    db.until("SELECT count(*) FROM outbox_consumer_parked WHERE aggregate_id = 'a'", 2).await;
    until(&mut old.status(), |status| status.unhandled == 1).await;
    assert_eq!(parked(&db.conn, "a").await, ["2 newer_version 0", "3 behind_parked 0"]);
    assert_eq!(effects(&db.conn, "a").await, [1]);
}

#[databases(sqlite)]
async fn second_handler_or_effects_closure_for_a_type_is_refused(db: TestDb) {
    let raw = async |_: Envelope, _: Delivery, _: &Tx| Ok(());
    let call = async |_: Refunded, _: Delivery, _: Effects| Ok(());
    for (builder, expected) in [
        (billing(&db).on(refund).on(correct), "two handlers accept `ledger.refunded`"),
        (billing(&db).on(raw).on(raw), "two handlers accept `*`"),
        (billing(&db).effects(call).effects(call), "two `effects` closures accept `ledger.refunded`"),
    ] {
        let error = within(builder.run(Broker::new().1)).await.unwrap_err();
        assert!(matches!(&error, ConsumerError::InvalidConfig(problem) if problem.contains(expected)), "{error}");
    }
    let (consumer, _broker) = start(billing(&db).on(refund).on(raw).effects(call)).await;
    consumer.stop().await.unwrap();
}

async fn unhandled_types(db: &TestDb) -> Vec<String> {
    db.texts(
        "SELECT unhandled_type FROM outbox_consumer_processed WHERE unhandled_type IS NOT NULL ORDER BY unhandled_type",
    )
    .await
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unhandled_event_is_recorded_and_outlives_retention_once_its_type_has_a_handler(db: TestDb) {
    make_ledger(&db.conn).await;
    for (aggregate, batch_size) in [("single", 1), ("batched", 50)] {
        let types = ["ledger.added", "ledger.returned", "ledger.unknown", SKIPPED_EVENT];
        let events: Vec<_> = (1..).zip(types).map(|(sequence, name)| event_of(name, 1, aggregate, sequence)).collect();
        let (broker, source) = Broker::new();
        for event in &events {
            broker.deliver(event).await;
        }
        let old = within(billing(&db).concurrency(1).batch_size(batch_size).start(source)).await.unwrap();
        let expected = [Consumption::Applied, Consumption::Unhandled, Consumption::Unhandled, Consumption::Skipped];
        for (event, expected) in events.iter().zip(expected) {
            let wait = admin::wait_for_consumer(&db.conn, "billing", event.context.event_id, INTERVAL);
            assert_eq!(within(wait).await.unwrap(), expected);
        }
        old.stop().await.unwrap();
    }
    advance_clock(&db.conn, 2 * INTERVAL).await.unwrap();
    let cleanup = CleanupConfig::default().interval(Duration::from_millis(20));
    let builder = billing(&db).inbox_retention(INTERVAL).cleanup_config(cleanup);
    let (new, _broker) = start(builder.on(refund)).await;
    db.until("SELECT count(*) FROM outbox_consumer_processed", 2).await;
    new.stop().await.unwrap();
    assert_eq!(unhandled_types(&db).await, ["ledger.returned"; 2]);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn skipped_failure_is_unhandled_but_a_skipped_conflict_is_not(db: TestDb) {
    make_ledger(&db.conn).await;
    for (aggregate, builder) in [("ordered", billing(&db)), ("unordered", billing(&db).unordered())] {
        let builder = builder.on(async |_: Refunded, _: Delivery, _: &Tx| Err(permanent("closed")));
        let (consumer, mut broker) = start(builder).await;
        let skip = |id| EventRepair::new(Target::Consumer("billing"), id, Change::Skip).apply(&db.conn, AUDIT);
        let failing = event_of("ledger.refunded", 1, aggregate, 1);
        broker.settle(&failing).await;
        broker.settle(&event(aggregate, 2)).await;
        skip(failing.context.event_id).await.unwrap();
        db.until("SELECT count(*) FROM outbox_consumer_parked", 0).await;
        if aggregate == "ordered" {
            let conflict = event(aggregate, 2);
            broker.settle(&conflict).await;
            skip(conflict.context.event_id).await.unwrap();
        }
        consumer.stop().await.unwrap();
    }
    assert_eq!(unhandled_types(&db).await, ["ledger.refunded"; 2]);
}
