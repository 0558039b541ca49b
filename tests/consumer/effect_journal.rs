//! What is kept of calls: responses, for how long, and under which names.

use std::sync::{Arc, Mutex};

use outbox_runtime::{
    ConsumeError, Consumer, Delivery, EffectError, Effects, HandlerError, MAX_EFFECT_RESPONSE, REPLAY_HEADER, Tx,
};
use uuid::Uuid;

use super::{
    effects::{Cut, Point, billing, states},
    fixture::*,
};
use crate::{
    relay::age,
    support::{
        Kind, TestDb, each_database,
        gateway::{Gateway, Receipt},
    },
};

each_database! {
    async fn a_response_is_kept_up_to_its_limit_and_a_longer_one_repeats_nothing(db: TestDb) {
        let calls = Arc::new(Mutex::new(Vec::new()));
        let count = Arc::clone(&calls);
        let consumer = Consumer::builder(db.conn.clone(), "billing")
            .retries(soon())
            .effects(async move |event: Added, _: Delivery, effects: Effects| {
                let call = async |_| {
                    count.lock().unwrap().push(event.amount);
                    // Two quotation marks come on top.
                    Ok("x".repeat(MAX_EFFECT_RESPONSE - 3 + usize::try_from(event.amount).unwrap()))
                };
                effects.idempotent("mail", call).await?;
                Ok(())
            })
            .on(async |_: Added, delivery: Delivery, _: &Tx| {
                let response: Option<String> = delivery.response("mail")?;
                if delivery.attempt() < 3 {
                    return Err("once more".into());
                }
                assert_eq!(response.map(|response| response.len()), Some(MAX_EFFECT_RESPONSE - 2));
                Ok(())
            });
        let mut status = consumer.status();
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        broker.settle(&event("a", 1)).await;
        until(&mut status, |status| status.applied == 1).await;
        broker.settle(&event("a", 2)).await;
        until(&mut status, |status| status.quarantined == 1).await;
        assert_eq!(*calls.lock().unwrap(), [1, 2]);
        let error = last_errors(&db.conn, "a").await.remove(0);
        assert!(error.contains("`mail` has succeeded and is not repeated") && error.contains("65537 bytes"), "{error}");
        assert_eq!(states(&db).await, ["succeeded", "succeeded"]);
    }
}

each_database! {
    async fn a_response_that_the_database_refuses_repeats_nothing(db: TestDb) {
        db.run(match db.kind {
            Kind::Sqlite => {
                "CREATE TRIGGER no_ink BEFORE UPDATE ON consumer_effects WHEN NEW.response LIKE '%ink%' BEGIN SELECT RAISE(ABORT, 'no ink'); END"
            }
            Kind::Postgres | Kind::MariaDb => {
                "ALTER TABLE consumer_effects ADD CONSTRAINT no_ink CHECK (response NOT LIKE '%ink%')"
            }
        })
        .await;
        let calls = Arc::new(Mutex::new(0));
        let count = Arc::clone(&calls);
        let consumer = Consumer::builder(db.conn.clone(), "billing")
            .retries(soon())
            .effects(async move |_: Added, _: Delivery, effects: Effects| {
                let print = async || {
                    *count.lock().unwrap() += 1;
                    Ok("out of ink".to_owned())
                };
                match effects.at_least_once("print", print).await {
                    Err(EffectError::ResponseNotStored { reason, .. }) if reason.contains("refused") => Ok(()),
                    other => Err(format!("{other:?}").into()),
                }
            });
        let (mut broker, source) = Broker::new();
        let run = tokio::spawn(consumer.run(source));
        broker.settle(&event("a", 1)).await;
        drop(broker);
        within(run).await.unwrap().unwrap();
        assert_eq!(*calls.lock().unwrap(), 1);
        assert_eq!(states(&db).await, ["succeeded"]);
    }
}

/// A statement that was given up says nothing of the response.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn a_success_that_is_not_noted_at_once_is_noted_later_and_repeats_nothing() {
    let db = TestDb::new(Kind::Postgres).await;
    db.run(
        "CREATE SEQUENCE refusals; \
         CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
           PERFORM nextval('refusals'); RAISE EXCEPTION 'it takes too long' USING ERRCODE = '57014'; END $$; \
         CREATE TRIGGER refuse BEFORE UPDATE ON consumer_effects FOR EACH ROW EXECUTE FUNCTION refuse()",
    )
    .await;
    let calls = Arc::new(Mutex::new(0));
    let count = Arc::clone(&calls);
    let consumer = Consumer::builder(db.conn.clone(), "billing")
        .effects(async move |_: Added, _: Delivery, effects: Effects| {
            let send = async || {
                *count.lock().unwrap() += 1;
                Ok("sent".to_owned())
            };
            assert_eq!(effects.at_least_once("mail", send).await?, "sent");
            Ok(())
        })
        .on(async |_: Added, delivery: Delivery, _: &Tx| {
            assert_eq!(delivery.response::<String>("mail")?.as_deref(), Some("sent"));
            Ok(())
        });
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.deliver(&event("a", 1)).await;
    db.until("SELECT LEAST(last_value, 3) FROM refusals", 3).await;
    db.run("DROP TRIGGER refuse ON consumer_effects").await;
    broker.acknowledged().await;
    let status = until(&mut status, |status| status.applied == 1).await;
    assert_eq!((*calls.lock().unwrap(), status.failures), (1, 0));
}

each_database! {
    async fn a_replay_gives_what_was_stored_and_calls_only_if_asked(db: TestDb) {
        let gateway = Gateway::start().await;
        let told = Arc::new(Mutex::new(Vec::new()));
        for (round, calls_again) in [(0, false), (1, false), (2, true)] {
            let (client, told) = (gateway.client(), Arc::clone(&told));
            let call = async move |event: Added, _: Delivery, effects: Effects| {
                effects.idempotent("charge", async |key| client.charge(key, event.amount).await).await?;
                Ok(())
            };
            let tell = async move |_: Added, delivery: Delivery, _: &Tx| {
                let receipt: Option<Receipt> = delivery.response("charge")?;
                told.lock().unwrap().push(receipt.map(|receipt| receipt.cents));
                Ok(())
            };
            let (mut broker, source) = Broker::new();
            let consumer = Consumer::builder(db.conn.clone(), "billing");
            if calls_again {
                tokio::spawn(consumer.effects_including_replays(call).on(tell).run(source));
            } else {
                tokio::spawn(consumer.effects(call).on(tell).run(source));
            }
            // The first event is charged live. The second comes with a replay alone.
            for sequence in 1..=2 {
                let mut event = event("a", sequence);
                event.context.event_id = Uuid::from_u128(u128::from(sequence.unsigned_abs()));
                if round > 0 || sequence == 2 {
                    event.context.headers.insert(REPLAY_HEADER.into(), "7".into());
                }
                broker.settle(&event).await;
            }
            db.run("DELETE FROM processed_events").await;
            db.run("DELETE FROM consumer_positions").await;
        }
        assert_eq!(*told.lock().unwrap(), [Some(1), None, Some(1), None, Some(1), Some(2)]);
        assert_eq!((gateway.total(), gateway.heard()), (2, (2, 0)));
    }
}

each_database! {
    async fn names_of_steps_differ_and_parts_have_keys_of_their_own(db: TestDb) {
        let keys = Arc::new(Mutex::new(Vec::new()));
        let all = Arc::clone(&keys);
        let consumer = Consumer::builder(db.conn.clone(), "billing").retries(soon().max_attempts(1)).effects(
            async move |event: Added, delivery: Delivery, effects: Effects| {
                let answered = |key: Uuid| {
                    all.lock().unwrap().push(key);
                    event.amount
                };
                assert_eq!(effects.idempotent("one", async |key| Ok(answered(key))).await?, event.amount);
                let twice = if delivery.aggregate_id() == "a" { "two" } else { "one" };
                effects.idempotent(twice, async |key| Ok(answered(key))).await?;
                Ok(())
            },
        );
        let mut status = consumer.status();
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        broker.settle(&event_of("ledger.added_twice", 1, "a", 1)).await;
        broker.settle(&event("b", 1)).await;
        let status = until(&mut status, |status| status.quarantined == 1).await;
        assert_eq!(status.applied, 1);
        assert!(last_errors(&db.conn, "b").await[0].contains("another step of this event has it"));
        let mut keys = keys.lock().unwrap().clone();
        keys.sort();
        keys.dedup();
        assert_eq!(keys.len(), 5);
    }
}

each_database! {
    async fn what_became_of_calls_goes_with_the_inbox_row_and_not_before(db: TestDb) {
        let gateway = Gateway::start().await;
        make_ledger(&db.conn).await;
        let (mut broker, source) = Broker::new();
        let run = tokio::spawn(billing(db.conn.clone(), gateway.client(), Cut::new(Point::Nowhere), source));
        let events = [event("a", 1), event("b", 1), event("c", 1)];
        for event in &events {
            broker.settle(event).await;
        }
        drop(broker);
        within(run).await.unwrap().unwrap();
        let id = |nth: usize| events[nth].context.event_id;
        age(&db, "processed_events", "processed_at", 3, &format!("event_id <> '{}'", id(2))).await;
        db.run(&format!(
            "INSERT INTO consumer_parked (consumer_name, event_id, aggregate_type, aggregate_id, aggregate_sequence, envelope, reason) \
             VALUES ('billing', '{}', 'ledger', 'b', 1, '{{}}', 'quarantined')",
            id(1)
        ))
        .await;
        let hour = std::time::Duration::from_hours(1);
        let consumer = Consumer::builder(db.conn.clone(), "billing").redelivery_window(hour).inbox_retention(2 * hour).on(add::<1>);
        let mut status = consumer.status();
        let (_broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        until(&mut status, |status| status.cleaned == 1).await;
        let left = db.texts("SELECT CAST(event_id AS text) FROM consumer_effects ORDER BY event_id").await;
        assert_eq!(left, [id(1).to_string(), id(2).to_string()]);
    }
}

#[tokio::test]
async fn calls_without_their_table_end_the_run_at_its_start() {
    let db = TestDb::new(Kind::Sqlite).await;
    db.run("DROP TABLE consumer_effects").await;
    let (_broker, source) = Broker::new();
    let mail = async |_: Added, _: Delivery, _: Effects| Ok::<_, HandlerError>(());
    let ended = within(Consumer::builder(db.conn.clone(), "mail").effects(mail).run(source)).await;
    assert!(matches!(ended, Err(ConsumeError::Tables(_))));
    let (broker, source) = Broker::new();
    drop(broker);
    within(Consumer::builder(db.conn.clone(), "mail").on(add::<1>).run(source)).await.unwrap();
}
