//! Deployments that add or remove a handler while another instance of the consumer runs.

use std::time::Duration;

use outbox_runtime::{admin, event::SKIPPED_EVENT, prelude::*, testing::advance_clock};

use super::{fixture::*, heartbeat::AUDIT};
use crate::support::TestDb;

/// No parked event is retried until the test advances the clock.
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
    let (new, _broker) = start(billing(&db).on(correct)).await;
    broker.settle(&event_of("ledger.unknown", 1, "a", 2)).await;
    broker.settle(&event_of("ledger.refunded", 1, "a", 3)).await;
    broker.settle(&event("a", 4)).await;
    broker.settle(&event_of("ledger.returned", 1, "b", 1)).await;
    assert_eq!(parked(&db.conn, "a").await, ["3 newer_version 0", "4 behind_parked 0"]);
    assert_eq!(parked(&db.conn, "b").await, ["1 newer_version 0"]);

    old.stop().await.unwrap();
    advance_clock(&db.conn, INTERVAL).await.unwrap();
    until(&mut new.status(), |status| status.applied == 3).await;
    assert_eq!(effects(&db.conn, "a").await, [3, 4]);
    assert_eq!(effects(&db.conn, "b").await, [1]);
}

#[databases(sqlite, postgres, mariadb)]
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
            admin::drop_event_type(&db.conn, "billing", "ledger.refunded", AUDIT).await.unwrap();
            advance_clock(&db.conn, INTERVAL).await.unwrap();
        } else {
            old.stop().await.unwrap();
            (old, broker) = start(billing(&db).drop_event_type("ledger.refunded")).await;
        }
        broker.settle(&event_of("ledger.refunded", 1, aggregate, 3)).await;
        until(&mut old.status(), |status| (status.ignored, status.applied) == (2, 1)).await;
        assert_eq!(effects(&db.conn, aggregate).await, [2]);
        old.stop().await.unwrap();
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn batch_parks_unhandled_events_for_an_added_raw_handler(db: TestDb) {
    make_ledger(&db.conn).await;
    let (_new, _broker) = start(billing(&db).on(async |_: Envelope, _: Delivery, _: &Tx| Ok(()))).await;
    // The events are queued before the consumer starts, so that it reads them as one batch.
    let (broker, source) = Broker::new();
    for (sequence, event_type) in (1..).zip(["ledger.added", "ledger.unknown", "ledger.added"]) {
        broker.deliver(&event_of(event_type, 1, "a", sequence)).await;
    }
    broker.deliver(&event_of(SKIPPED_EVENT, 1, "b", 1)).await;
    let old = within(billing(&db).concurrency(1).batch_size(50).start(source)).await.unwrap();
    db.until("SELECT count(*) FROM consumer_parked WHERE aggregate_id = 'a'", 2).await;
    until(&mut old.status(), |status| status.ignored == 1).await;
    assert_eq!(parked(&db.conn, "a").await, ["2 newer_version 0", "3 behind_parked 0"]);
    assert_eq!(effects(&db.conn, "a").await, [1]);
}
