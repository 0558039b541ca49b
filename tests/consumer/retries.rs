//! One attempt is one attempt: whoever works beside it, and whatever is repaired meanwhile.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};

use outbox_runtime::{ConsumeError, Consumer, Delivery, Effects, Incoming, Tx};
use sea_orm::DatabaseConnection;
use tokio::{sync::mpsc, task::JoinHandle};

use super::{fixture::*, shop::Gate};
use crate::support::{Kind, TestDb, each_database};

/// A run that never gets aggregate `a` done. The gate is behind its first attempt.
fn unlucky(
    db: DatabaseConnection,
    (gate, tries): (Gate, Arc<AtomicU32>),
    source: mpsc::Receiver<Incoming>,
) -> JoinHandle<Result<(), ConsumeError>> {
    let consumer = Consumer::builder(db, "billing").retries(soon().max_attempts(2)).concurrency(1).on(
        async move |event: Added, delivery: Delivery, tx: &Tx| {
            if delivery.aggregate_id() == "a" {
                tries.fetch_add(1, Ordering::SeqCst);
                gate.pass(&delivery).await;
                Err("unlucky")?;
            }
            add(event, delivery, tx).await
        },
    );
    tokio::spawn(consumer.run(source))
}

each_database! {
    /// All runs hear of a parked event at the same time.
    async fn a_failing_event_is_tried_as_often_as_it_says_however_many_runs_there_are(db: TestDb) {
        make_ledger(&db.conn).await;
        let (gate, tries) = (Gate::new(|delivery| delivery.attempt() > 1), Arc::new(AtomicU32::new(0)));
        let mut brokers = Vec::new();
        for _ in 0..3 {
            let (broker, source) = Broker::new();
            unlucky(db.connect().await, (gate.clone(), Arc::clone(&tries)), source);
            brokers.push(broker);
        }
        brokers[0].settle(&event("a", 1)).await;
        gate.wait_for_arrivals(1).await;
        if db.kind != Kind::Sqlite {
            // The other two have one place each, and do not wait with it.
            for (nth, broker) in brokers.iter().enumerate() {
                broker.deliver(&event(&format!("b{nth}"), 1)).await;
            }
            db.until("SELECT count(*) FROM ledger", 2).await;
        }
        gate.open();
        db.until("SELECT count(*) FROM consumer_parked WHERE reason = 'quarantined'", 1).await;
        assert_eq!(parked(&db.conn, "a").await, ["1 quarantined 2"]);
        assert_eq!(tries.load(Ordering::SeqCst), 2);
    }
}

each_database! {
    async fn a_retry_elsewhere_holds_up_no_batch(db: TestDb) {
        if db.kind == Kind::Sqlite {
            // One transaction writes at a time.
            return;
        }
        make_ledger(&db.conn).await;
        let (gate, tries) = (Gate::new(|delivery| delivery.attempt() > 1), Arc::new(AtomicU32::new(0)));
        let (mut broker, source) = Broker::new();
        unlucky(db.connect().await, (gate.clone(), tries), source);
        broker.settle(&event("a", 1)).await;
        gate.wait_for_arrivals(1).await;

        // All there before the run begins, so that they are taken together.
        let (mut broker, source) = Broker::new();
        let others: Vec<_> = ["a", "b", "c", "d"].iter().map(|of| event(of, if *of == "a" { 2 } else { 1 })).collect();
        for event in &others {
            broker.deliver(event).await;
        }
        tokio::spawn(Consumer::builder(db.conn.clone(), "billing").batch(50).on(add::<1>).run(source));
        for _ in 0..3 {
            assert_ne!(broker.acknowledged().await, others[0].context.event_id);
        }
        gate.open();
        assert_eq!(broker.acknowledged().await, others[0].context.event_id);
    }
}

each_database! {
    /// What was called for was another payload.
    async fn a_payload_that_is_replaced_during_its_calls_has_calls_of_its_own(db: TestDb) {
        make_ledger(&db.conn).await;
        let gate = Gate::new(|delivery| delivery.attempt() > 1);
        let at_call = gate.clone();
        let consumer = Consumer::builder(db.conn.clone(), "billing")
            .retries(soon())
            .effects(async move |event: Added, delivery: Delivery, effects: Effects| {
                let amount = event.amount;
                effects.idempotent(&format!("charge-{amount}"), async |_| Ok(amount)).await?;
                at_call.pass(&delivery).await;
                if delivery.attempt() == 1 { Err("not at once".into()) } else { Ok(()) }
            })
            .on(async |event: Added, delivery: Delivery, tx: &Tx| {
                let charged: Option<i64> = delivery.response(&format!("charge-{}", event.amount))?;
                assert_eq!(charged, Some(event.amount));
                add(event, delivery, tx).await
            });
        let mut status = consumer.status();
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        broker.settle(&event("a", 1)).await;
        gate.wait_for_arrivals(1).await;
        // As a repair does.
        db.run(db.either(
            "UPDATE consumer_parked SET envelope = json_set(envelope, '$.payload.amount', 7)",
            "UPDATE consumer_parked SET envelope = jsonb_set(envelope, '{payload,amount}', '7')",
            "UPDATE consumer_parked SET envelope = JSON_SET(envelope, '$.payload.amount', 7)",
        ))
        .await;
        gate.open();
        let status = until(&mut status, |status| status.applied == 1).await;
        assert_eq!(status.failures, 1, "only the first attempt has failed");
        assert_eq!(db.count("SELECT CAST(max(amount) AS bigint) FROM ledger").await, 7);
    }
}
