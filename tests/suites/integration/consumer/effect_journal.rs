//! The effect journal: stored responses, step names and retention.

use std::sync::{Arc, Mutex};

use outbox_runtime::{
    Consumer, Delivery, Tx,
    consumer::{
        ConsumerError,
        effects::{EffectError, EffectOutcome, Effects, MAX_EFFECT_RESPONSE},
    },
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{Added, Broker, add, event, fast_retries, last_errors, make_ledger, until},
    gateway::{Gateway, Receipt},
    retention::age,
    wait::within,
};
use uuid::Uuid;

use super::effects::{Breakpoint, Point, billing, states};

#[databases(sqlite, postgres, mariadb)]
async fn oversized_response_is_not_stored_and_call_is_not_repeated(db: TestDb) {
    let calls = Arc::new(Mutex::new(Vec::new()));
    let count = Arc::clone(&calls);
    let consumer = Consumer::builder(db.conn.clone(), "billing").retries(fast_retries()).on_with_effects(
        async move |event: Added, _: Delivery, effects: Effects| {
            let call = async |_| {
                count.lock().unwrap().push(event.amount);
                // JSON adds two quotes, so event 1 is exactly at the limit and event 2 exceeds it.
                Ok("x".repeat(MAX_EFFECT_RESPONSE - 3 + usize::try_from(event.amount).unwrap()))
            };
            Ok(effects.idempotent("mail", call).await?.len())
        },
        async |_: Added, delivery: Delivery, length: EffectOutcome<usize>, _: &Tx| {
            if delivery.attempt() < 3 {
                anyhow::bail!("retry");
            }
            assert_eq!(length, EffectOutcome::Completed(MAX_EFFECT_RESPONSE - 2));
            Ok(())
        },
    );
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    until(&mut status, |status| status.applied == 1).await;
    broker.settle(&event("a", 2)).await;
    until(&mut status, |status| status.quarantined == 1).await;
    assert_eq!(*calls.lock().unwrap(), [1, 2]);
    let error = last_errors(&db.conn, "a").await.remove(0);
    assert!(error.contains("`mail` succeeded and will not be repeated"), "{error}");
    assert!(error.contains("65537 bytes"), "{error}");
    assert_eq!(states(&db).await, ["succeeded", "succeeded"]);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn response_rejected_by_database_does_not_repeat_call(db: TestDb) {
    db.run(match db.kind {
        Kind::Sqlite => {
            "CREATE TRIGGER no_ink BEFORE UPDATE ON outbox_consumer_effects WHEN NEW.response LIKE '%ink%' \
             BEGIN SELECT RAISE(ABORT, 'no ink'); END"
        }
        Kind::Postgres | Kind::MariaDb => {
            "ALTER TABLE outbox_consumer_effects ADD CONSTRAINT no_ink CHECK (response NOT LIKE '%ink%')"
        }
    })
    .await;
    let calls = Arc::new(Mutex::new(0));
    let count = Arc::clone(&calls);
    let consumer = Consumer::builder(db.conn.clone(), "billing").retries(fast_retries()).effects(
        async move |_: Added, _: Delivery, effects: Effects| {
            let print = async || {
                *count.lock().unwrap() += 1;
                Ok("out of ink".to_owned())
            };
            match effects.at_least_once("print", print).await {
                Err(EffectError::ResponseNotStored { reason, .. }) if reason.contains("rejected") => Ok(()),
                other => Err(anyhow::anyhow!("{other:?}")),
            }
        },
    );
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    drop(broker);
    within(run).await.unwrap().unwrap();
    assert_eq!(*calls.lock().unwrap(), 1);
    assert_eq!(states(&db).await, ["succeeded"]);
}

/// A cancelled statement does not mean that the response cannot be stored.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn cancelled_journal_write_is_retried_without_repeating_call() {
    let db = TestDb::new(Kind::Postgres).await;
    db.run(
        "CREATE SEQUENCE refusals; \
         CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
           PERFORM nextval('refusals'); RAISE EXCEPTION 'it takes too long' USING ERRCODE = '57014'; END $$; \
         CREATE TRIGGER refuse BEFORE UPDATE ON outbox_consumer_effects FOR EACH ROW EXECUTE FUNCTION refuse()",
    )
    .await;
    let calls = Arc::new(Mutex::new(0));
    let count = Arc::clone(&calls);
    let consumer = Consumer::builder(db.conn.clone(), "billing").on_with_effects(
        async move |_: Added, _: Delivery, effects: Effects| {
            let send = async || {
                *count.lock().unwrap() += 1;
                Ok("sent".to_owned())
            };
            Ok(effects.at_least_once("mail", send).await?)
        },
        async |_: Added, _: Delivery, outcome: EffectOutcome<String>, _: &Tx| {
            assert_eq!(outcome, EffectOutcome::Completed("sent".to_owned()));
            Ok(())
        },
    );
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.deliver(&event("a", 1)).await;
    db.until("SELECT LEAST(last_value, 3) FROM refusals", 3).await;
    db.run("DROP TRIGGER refuse ON outbox_consumer_effects").await;
    broker.acknowledged().await;
    let status = until(&mut status, |status| status.applied == 1).await;
    assert_eq!((*calls.lock().unwrap(), status.failures), (1, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn event_that_the_inbox_has_lost_uses_its_stored_response(db: TestDb) {
    let gateway = Gateway::start().await;
    let responses = Arc::new(Mutex::new(Vec::new()));
    for _ in 0..2 {
        let client = gateway.client();
        let responses = Arc::clone(&responses);
        let call = async move |event: Added, _: Delivery, effects: Effects| {
            let receipt: Receipt =
                effects.idempotent("charge", async |key| client.charge(key, event.amount).await).await?;
            Ok(receipt.cents)
        };
        let record = async move |_: Added, _: Delivery, cents: EffectOutcome<i64>, _: &Tx| {
            responses.lock().unwrap().push(cents);
            Ok(())
        };
        let (mut broker, source) = Broker::new();
        let consumer = Consumer::builder(db.conn.clone(), "billing");
        tokio::spawn(consumer.on_with_effects(call, record).run(source));
        let mut event = event("a", 1);
        event.context.event_id = Uuid::from_u128(1);
        broker.settle(&event).await;
        db.run("DELETE FROM outbox_consumer_processed").await;
        db.run("DELETE FROM outbox_consumer_positions").await;
    }
    assert_eq!(*responses.lock().unwrap(), [EffectOutcome::Completed(1); 2]);
    assert_eq!((gateway.total(), gateway.request_counts()), (1, (1, 0)));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn step_names_must_be_unique_and_each_step_has_its_own_key(db: TestDb) {
    let keys = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&keys);
    let consumer = Consumer::builder(db.conn.clone(), "billing").retries(fast_retries().max_attempts(1)).effects(
        async move |event: Added, delivery: Delivery, effects: Effects| {
            let respond = |key: Uuid| {
                recorded.lock().unwrap().push(key);
                event.amount
            };
            assert_eq!(effects.idempotent("one", async |key| Ok(respond(key))).await?, event.amount);
            let second_step = if delivery.aggregate_id() == "a" { "two" } else { "one" };
            effects.idempotent(second_step, async |key| Ok(respond(key))).await?;
            Ok(())
        },
    );
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    broker.settle(&event("b", 1)).await;
    let status = until(&mut status, |status| status.quarantined == 1).await;
    assert_eq!(status.applied, 1);
    assert!(last_errors(&db.conn, "b").await[0].contains("already used by another step"));
    let mut keys = keys.lock().unwrap().clone();
    keys.sort();
    keys.dedup();
    assert_eq!(keys.len(), 3);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn journal_rows_are_deleted_with_their_inbox_row(db: TestDb) {
    let gateway = Gateway::start().await;
    make_ledger(&db.conn).await;
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(billing(db.conn.clone(), gateway.client(), Breakpoint::new(Point::Never), source));
    let events = [event("a", 1), event("b", 1), event("c", 1)];
    for event in &events {
        broker.settle(event).await;
    }
    drop(broker);
    within(run).await.unwrap().unwrap();
    let id = |nth: usize| events[nth].context.event_id;
    age(&db, "outbox_consumer_processed", "processed_at", 3, &format!("event_id <> '{}'", id(2))).await;
    db.run(&format!(
        "INSERT INTO outbox_consumer_parked \
         (consumer_name, event_id, ordering_key, aggregate_type, aggregate_id, aggregate_sequence, \
          envelope, reason) \
         VALUES ('billing', '{}', '/ledger/b', 'ledger', 'b', 1, '{{}}', 'quarantined')",
        id(1)
    ))
    .await;
    let hour = std::time::Duration::from_hours(1);
    let consumer = Consumer::builder(db.conn.clone(), "billing").inbox_retention(2 * hour).on(add::<1>);
    let mut status = consumer.status();
    let (_broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    until(&mut status, |status| status.cleaned == 1).await;
    let remaining = db.texts("SELECT CAST(event_id AS text) FROM outbox_consumer_effects ORDER BY event_id").await;
    assert_eq!(remaining, [id(1).to_string(), id(2).to_string()]);
}

#[tokio::test]
async fn startup_requires_journal_table_even_without_effects() {
    let db = TestDb::new(Kind::Sqlite).await;
    db.run("DROP TABLE outbox_consumer_effects").await;
    let (_broker, source) = Broker::new();
    let result = within(Consumer::builder(db.conn.clone(), "mail").on(add::<1>).run(source)).await;
    assert!(matches!(result, Err(ConsumerError::Tables(_))));
}
