//! Retries that overlap with other instances and with repairs.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};

use outbox_runtime::{
    Consumer, Delivery, Tx,
    consumer::{
        ConsumerError,
        effects::{EffectOutcome, Effects},
    },
    transport::Incoming,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{Added, Broker, add, event, fast_retries, make_ledger, parked, shop::Gate, until},
};
use sea_orm::DatabaseConnection;
use tokio::{sync::mpsc, task::JoinHandle};

/// Spawns a consumer whose handler passes `gate` and then fails for every event of aggregate `a`.
fn spawn_failing_consumer(
    db: DatabaseConnection,
    (gate, attempts): (Gate, Arc<AtomicU32>),
    source: mpsc::Receiver<Incoming>,
) -> JoinHandle<Result<(), ConsumerError>> {
    let consumer = Consumer::builder(db, "billing").retries(fast_retries().max_attempts(2)).concurrency(1).on(
        async move |event: Added, delivery: Delivery, tx: &Tx| {
            if delivery.aggregate_id() == "a" {
                attempts.fetch_add(1, Ordering::SeqCst);
                gate.pass(&delivery).await;
                anyhow::bail!("injected failure");
            }
            add(event, delivery, tx).await
        },
    );
    tokio::spawn(consumer.run(source))
}

/// A parked event becomes due for all instances at the same time.
#[databases(sqlite, postgres, mariadb)]
async fn max_attempts_is_shared_between_instances(db: TestDb) {
    make_ledger(&db.conn).await;
    let gate = Gate::new(|delivery| delivery.attempt() > 1);
    let attempts = Arc::new(AtomicU32::new(0));
    let mut brokers = Vec::new();
    for nth in 0..3 {
        let (mut broker, source) = Broker::new();
        spawn_failing_consumer(db.connect().await, (gate.clone(), Arc::clone(&attempts)), source);
        // An instance that started after the first failure could make an extra attempt, which does not count.
        broker.settle(&event(&format!("started{nth}"), 1)).await;
        brokers.push(broker);
    }
    brokers[0].settle(&event("a", 1)).await;
    gate.wait_for_arrivals(1).await;
    if db.kind != Kind::Sqlite {
        // The other two instances must not use their only permit to wait for the locked event.
        for (nth, broker) in brokers.iter().enumerate() {
            broker.deliver(&event(&format!("b{nth}"), 1)).await;
        }
        db.until("SELECT count(*) FROM ledger", 3 + 2).await;
    }
    gate.open();
    db.until("SELECT count(*) FROM outbox_consumer_parked WHERE reason = 'quarantined'", 1).await;
    assert_eq!(parked(&db.conn, "a").await, ["1 quarantined 2"]);
    assert_eq!(attempts.load(Ordering::SeqCst), 2);
}

/// SQLite allows only one writer at a time.
#[databases(postgres, extended(mariadb))]
async fn retry_on_other_instance_does_not_block_batch(db: TestDb) {
    make_ledger(&db.conn).await;
    let gate = Gate::new(|delivery| delivery.attempt() > 1);
    let attempts = Arc::new(AtomicU32::new(0));
    let (mut broker, source) = Broker::new();
    spawn_failing_consumer(db.connect().await, (gate.clone(), attempts), source);
    broker.settle(&event("a", 1)).await;
    gate.wait_for_arrivals(1).await;

    // Queue all events before the consumer starts, so that it reads them as one batch.
    let (mut broker, source) = Broker::new();
    let others: Vec<_> = ["a", "b", "c", "d"].iter().map(|id| event(id, if *id == "a" { 2 } else { 1 })).collect();
    for event in &others {
        broker.deliver(event).await;
    }
    tokio::spawn(Consumer::builder(db.conn.clone(), "billing").batch_size(50).on(add::<1>).run(source));
    for _ in 0..3 {
        assert_ne!(broker.acknowledged().await, others[0].context.event_id);
    }
    gate.open();
    assert_eq!(broker.acknowledged().await, others[0].context.event_id);
}

/// The completed effects belong to the old payload.
#[databases(sqlite, postgres, extended(mariadb))]
async fn payload_replaced_during_effects_reruns_them(db: TestDb) {
    make_ledger(&db.conn).await;
    let gate = Gate::new(|delivery| delivery.attempt() > 1);
    let effect_gate = gate.clone();
    let consumer = Consumer::builder(db.conn.clone(), "billing").retries(fast_retries()).on_with_effects(
        async move |event: Added, delivery: Delivery, effects: Effects| {
            let amount = event.amount;
            let charged = effects.idempotent(&format!("charge-{amount}"), async |_| Ok(amount)).await?;
            effect_gate.pass(&delivery).await;
            if delivery.attempt() == 1 { Err(anyhow::anyhow!("first attempt failed")) } else { Ok(charged) }
        },
        async |event: Added, delivery: Delivery, charged: EffectOutcome<i64>, tx: &Tx| {
            assert_eq!(charged, EffectOutcome::Completed(event.amount));
            add(event, delivery, tx).await
        },
    );
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    gate.wait_for_arrivals(1).await;
    // Replace the payload as a repair would.
    db.run(db.by_kind(
        "UPDATE outbox_consumer_parked SET envelope = json_set(envelope, '$.payload.amount', 7)",
        "UPDATE outbox_consumer_parked SET envelope = jsonb_set(envelope, '{payload,amount}', '7')",
        "UPDATE outbox_consumer_parked SET envelope = JSON_SET(envelope, '$.payload.amount', 7)",
    ))
    .await;
    gate.open();
    let status = until(&mut status, |status| status.applied == 1).await;
    assert_eq!(status.failures, 1, "only the first attempt should fail");
    assert_eq!(db.count("SELECT CAST(max(amount) AS bigint) FROM ledger").await, 7);
}
