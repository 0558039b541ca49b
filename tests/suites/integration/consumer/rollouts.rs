//! A new release applies the events that an old one parks meanwhile, without waiting for the retry interval.

use outbox_runtime::{Envelope, prelude::*};
use outbox_test_support::{
    ConsumerBuilderExt as _, TestDb,
    consumer::{Added, Broker, add, effects, event, event_of, make_ledger, until},
    wait::within,
};

use super::mailer::HOUR;

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "ledger.credited", version = 1)]
struct Credited {
    amount: i64,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "ledger.credited", version = 2)]
#[changed(in = 2, renamed(amount => cents))]
struct CreditedCents {
    cents: i64,
}

async fn credit(event: Credited, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    add::<1>(Added { amount: event.amount }, delivery, tx).await
}

async fn credit_cents(event: CreditedCents, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    add::<1>(Added { amount: event.cents }, delivery, tx).await
}

fn billing(db: &TestDb) -> ConsumerBuilder {
    Consumer::builder(db.conn.clone(), "billing").upgrade_retry_interval(HOUR).on(add::<1>)
}

async fn assert_new_release_applies(db: &TestDb, old: ConsumerBuilder, new: ConsumerBuilder, declined: &Envelope) {
    make_ledger(&db.conn).await;
    let (mut old_broker, source) = Broker::new();
    let old = within(old.start(source)).await.unwrap();
    let (mut new_broker, source) = Broker::new();
    let _new = within(new.start(source)).await.unwrap();
    // A start reschedules parked events, so it must be complete before the old release parks one.
    new_broker.settle(&event("b", 1)).await;
    old_broker.settle(declined).await;
    old_broker.settle(&event("a", 2)).await;
    until(&mut old.status(), |status| status.parked_for_upgrade > 0).await;
    db.until("SELECT count(*) FROM outbox_consumer_parked", 0).await;
    assert_eq!(effects(&db.conn, "a").await, [1, 2]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn event_parked_for_an_added_handler_is_due_at_once(db: TestDb) {
    let declined = event_of("ledger.credited", 1, "a", 1);
    assert_new_release_applies(&db, billing(&db), billing(&db).on(credit), &declined).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn event_parked_for_a_new_version_is_due_at_once(db: TestDb) {
    let mut declined = event_of("ledger.credited", 2, "a", 1);
    declined.payload = serde_json::json!({ "cents": 1 });
    assert_new_release_applies(&db, billing(&db).on(credit), billing(&db).on(credit_cents), &declined).await;
}
