//! Calls to others: one charge in effect, whatever breaks in between.

use std::sync::{Arc, Mutex};

use outbox_runtime::{ConsumeError, Consumer, Delivery, EffectError, Effects, Incoming, Tx};
use sea_orm::DatabaseConnection;
use tokio::sync::{mpsc, watch};
use uuid::Uuid;

use super::fixture::*;
use crate::support::{
    TestDb, each_database,
    gateway::{Client, Fault, Gateway, Receipt},
};

/// Where a run may be cut off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Point {
    Call,
    Answer,
    Handler,
    Commit,
    Nowhere,
}

/// Stops a run at one point, for ever.
#[derive(Clone, Debug)]
pub struct Cut {
    at: Point,
    reached: watch::Sender<bool>,
}

impl Cut {
    pub fn new(at: Point) -> Self {
        Self { at, reached: watch::Sender::new(false) }
    }

    async fn pass(&self, point: Point) {
        if self.at == point {
            self.reached.send_replace(true);
            std::future::pending::<()>().await;
        }
    }

    async fn reached(&self) {
        within(self.reached.subscribe().wait_for(|reached| *reached)).await.unwrap();
    }
}

/// The key of the step `charge`, as any program can compute it.
fn key_of(event: &outbox_runtime::Envelope) -> Uuid {
    Uuid::new_v5(&event.context.event_id, b"0/charge/billing")
}

/// Charges first, and books the receipt then.
pub fn billing(
    db: DatabaseConnection,
    gateway: Client,
    cut: Cut,
    source: mpsc::Receiver<Incoming>,
) -> impl Future<Output = Result<(), ConsumeError>> + Send {
    let at_end = cut.clone();
    Consumer::builder(db, "billing")
        .retries(soon())
        .effects(async move |event: Added, _: Delivery, effects: Effects| {
            let charge = async |key| {
                cut.pass(Point::Call).await;
                let receipt = gateway.charge(key, event.amount).await?;
                cut.pass(Point::Answer).await;
                Ok(receipt)
            };
            effects.idempotent("charge", charge).await?;
            cut.pass(Point::Handler).await;
            Ok(())
        })
        .on(async move |event: Added, delivery: Delivery, tx: &Tx| {
            let receipt: Receipt = delivery.response("charge")?.ok_or("not charged")?;
            assert_eq!(receipt.cents, event.amount);
            add(event, delivery, tx).await?;
            at_end.pass(Point::Commit).await;
            Ok(())
        })
        .run(source)
}

pub async fn states(db: &TestDb) -> Vec<String> {
    db.texts("SELECT state FROM consumer_effects ORDER BY event_id, part, step").await
}

each_database! {
    async fn wherever_a_run_is_cut_off_there_is_one_charge(db: TestDb) {
        make_ledger(&db.conn).await;
        let gateway = Gateway::start().await;
        let mut orders = 0;
        for (point, state, more) in [
            (Point::Call, "started", 1),
            // It has charged, and nobody knows.
            (Point::Answer, "started", 2),
            (Point::Handler, "succeeded", 1),
            (Point::Commit, "succeeded", 1),
        ] {
            let (event, cut) = (event(&format!("{point:?}"), 1), Cut::new(point));
            let (mut broker, source) = Broker::new();
            let run = tokio::spawn(billing(db.connect().await, gateway.client(), cut.clone(), source));
            broker.deliver(&event).await;
            cut.reached().await;
            run.abort();
            assert!(within(run).await.expect_err("aborted").is_cancelled());
            assert!(broker.heard_all());
            assert_eq!(states(&db).await.pop().as_deref(), Some(state), "{point:?}");

            let (mut broker, source) = Broker::new();
            let run = tokio::spawn(billing(db.conn.clone(), gateway.client(), Cut::new(Point::Nowhere), source));
            broker.settle(&event).await;
            broker.settle(&event).await;
            drop(broker);
            within(run).await.unwrap().unwrap();
            assert_eq!(effects(&db.conn, &format!("{point:?}")).await, [1]);
            assert_eq!(gateway.charges(key_of(&event)), 1, "{point:?}");
            orders += more;
            assert_eq!(gateway.heard().0, orders, "{point:?}");
        }
    }
}

each_database! {
    async fn a_lost_answer_is_asked_for_again_with_the_same_key(db: TestDb) {
        make_ledger(&db.conn).await;
        let gateway = Gateway::start().await;
        let (mut broker, source) = Broker::new();
        tokio::spawn(billing(db.conn.clone(), gateway.client(), Cut::new(Point::Nowhere), source));
        gateway.next(Fault::HangsUp);
        let one = event("a", 1);
        broker.settle(&one).await;
        db.until("SELECT count(*) FROM ledger", 1).await;
        assert_eq!((gateway.charges(key_of(&one)), gateway.heard()), (1, (2, 0)));
        assert_eq!(db.count("SELECT CAST(attempt_count AS bigint) FROM consumer_effects").await, 2);
    }
}

each_database! {
    async fn a_refusal_holds_the_event_and_is_no_charge(db: TestDb) {
        make_ledger(&db.conn).await;
        let gateway = Gateway::start().await;
        let (mut broker, source) = Broker::new();
        tokio::spawn(billing(db.conn.clone(), gateway.client(), Cut::new(Point::Nowhere), source));
        (0..3).for_each(|_| gateway.next(Fault::Declines));
        broker.settle(&event("a", 1)).await;
        broker.settle(&event("a", 2)).await;
        db.until("SELECT count(*) FROM consumer_parked WHERE reason = 'quarantined'", 1).await;
        broker.settle(&event("b", 1)).await;
        assert_eq!(parked(&db.conn, "a").await, ["1 quarantined 3", "2 behind_parked 0"]);
        assert!(last_errors(&db.conn, "a").await[0].contains("`charge` was refused"));
        // The second waits behind the first, uncharged; another aggregate does not.
        assert_eq!((gateway.total(), effects(&db.conn, "b").await), (1, vec![1]));
        assert!(states(&db).await.contains(&"failed".to_owned()));
    }
}

each_database! {
    async fn nothing_is_called_for_a_duplicate_or_behind_a_gap(db: TestDb) {
        make_ledger(&db.conn).await;
        let gateway = Gateway::start().await;
        let (mut broker, source) = Broker::new();
        tokio::spawn(billing(db.conn.clone(), gateway.client(), Cut::new(Point::Nowhere), source));
        let (one, three) = (event("a", 1), event("a", 3));
        for event in [&one, &one, &three, &three] {
            broker.settle(event).await;
        }
        assert_eq!(gateway.heard(), (1, 0));
        broker.settle(&event("a", 2)).await;
        db.until("SELECT count(*) FROM ledger", 3).await;
        assert_eq!((gateway.total(), gateway.heard()), (3, (3, 0)));
    }
}

/// Of a destination that charges each time.
fn asking(
    db: DatabaseConnection,
    gateway: Client,
    entered: watch::Sender<u32>,
    source: mpsc::Receiver<Incoming>,
) -> impl Future<Output = Result<(), ConsumeError>> + Send {
    Consumer::builder(db, "billing")
        .effects(async move |event: Added, _: Delivery, effects: Effects| {
            entered.send_modify(|times| *times += 1);
            let find = async |key| gateway.find(key).await;
            let receipt = effects.reconciled("charge", find, async |key| gateway.charge_anew(key, event.amount).await);
            assert_eq!(receipt.await?.cents, event.amount);
            Ok(())
        })
        .on(add::<1>)
        .run(source)
}

each_database! {
    async fn a_destination_that_can_be_asked_is_asked_before_it_is_called_again(db: TestDb) {
        make_ledger(&db.conn).await;
        let gateway = Gateway::start().await;
        let (one, entered) = (event("a", 1), watch::Sender::new(0));
        gateway.next(Fault::Hangs);
        let (broker, source) = Broker::new();
        let first = tokio::spawn(asking(db.connect().await, gateway.client(), entered.clone(), source));
        broker.deliver(&one).await;
        within(gateway.wait_for_orders(1)).await;

        // As after a rebalance: the call may still be under way.
        let (mut broker, source) = Broker::new();
        tokio::spawn(asking(db.conn.clone(), gateway.client(), entered.clone(), source));
        broker.deliver(&one).await;
        within(entered.subscribe().wait_for(|times| *times >= 3)).await.unwrap();
        assert!(broker.heard_all());
        assert_eq!(gateway.heard(), (1, 0));

        first.abort();
        assert!(within(first).await.expect_err("aborted").is_cancelled());
        // Its time is over.
        db.run("UPDATE consumer_effects SET busy_until = started_at").await;
        assert_eq!(broker.acknowledged().await, one.context.event_id);
        assert_eq!((gateway.charges(key_of(&one)), gateway.heard()), (1, (1, 1)));
        assert_eq!(effects(&db.conn, "a").await, [1]);
    }
}

each_database! {
    async fn two_runs_with_one_event_charge_once(db: TestDb) {
        make_ledger(&db.conn).await;
        let gateway = Gateway::start().await;
        let (one, entered) = (event("a", 1), watch::Sender::new(0));
        gateway.next(Fault::Hangs);
        let mut brokers = Vec::new();
        for _ in 0..2 {
            let (broker, source) = Broker::new();
            tokio::spawn(asking(db.connect().await, gateway.client(), entered.clone(), source));
            broker.deliver(&one).await;
            brokers.push(broker);
        }
        within(entered.subscribe().wait_for(|times| *times >= 3)).await.unwrap();
        gateway.release();
        for broker in &mut brokers {
            assert_eq!(broker.acknowledged().await, one.context.event_id);
        }
        assert_eq!((gateway.total(), gateway.heard()), (1, (1, 0)));
        assert_eq!(effects(&db.conn, "a").await, [1]);
    }
}

each_database! {
    async fn a_call_that_takes_too_long_is_made_again(db: TestDb) {
        make_ledger(&db.conn).await;
        let gateway = Gateway::start().await;
        let client = gateway.client();
        let seen = Arc::new(Mutex::new(Vec::new()));
        let outcomes = Arc::clone(&seen);
        let consumer = Consumer::builder(db.conn.clone(), "billing").retries(soon()).effects(
            async move |event: Added, _: Delivery, effects: Effects| {
                // The first call hangs; the second may take as long as it wants.
                let is_first = outcomes.lock().unwrap().is_empty();
                let effects = if is_first { effects.timeout(std::time::Duration::from_secs(2)) } else { effects };
                let key = effects.key("mail");
                let outcome = effects.at_least_once("mail", async || client.charge_anew(key, event.amount).await).await;
                outcomes.lock().unwrap().push(match &outcome {
                    Ok(receipt) => format!("{}", receipt.cents),
                    Err(EffectError::Unknown { source, .. }) => source.to_string(),
                    Err(other) => panic!("{other}"),
                });
                outcome?;
                Ok(())
            },
        );
        let mut status = consumer.status();
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        gateway.next(Fault::Hangs);
        broker.settle(&event("a", 1)).await;
        until(&mut status, |status| status.applied == 1).await;
        assert_eq!(*seen.lock().unwrap(), ["no answer within 2s", "1"]);
        assert_eq!(gateway.total(), 2, "as its name says");
    }
}
