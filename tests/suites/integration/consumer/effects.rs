//! External effects: each event is charged once despite crashes, timeouts and competing instances.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use outbox_runtime::{
    Consumer, Delivery, RetryPolicy, Tx,
    consumer::{
        ConsumerBuilder, ConsumerError,
        effects::{CallError, EffectError, EffectOutcome, Effects},
    },
    transport::Incoming,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, TestDb,
    consumer::{Added, Broker, add, effects, event, fast_retries, last_errors, make_ledger, parked, until},
    gateway::{Client, Fault, Gateway, Receipt},
    wait::within,
};
use sea_orm::DatabaseConnection;
use tokio::sync::{mpsc, watch};
use uuid::Uuid;

const TIMED_OUT: &str = "call timed out after 2s; the limit is `Effects::timeout`, which defaults to the larger of 30s and `handler_timeout`";

/// A point at which a test can interrupt the consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Point {
    Call,
    Response,
    Handler,
    Commit,
    Never,
}

/// Suspends the consumer forever when it reaches a [`Point`].
#[derive(Clone, Debug)]
pub struct Breakpoint {
    at: Point,
    reached: watch::Sender<bool>,
}

impl Breakpoint {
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

/// Computes the idempotency key of the `charge` step independently of the library.
fn key_of(event: &outbox_runtime::Envelope) -> Uuid {
    Uuid::new_v5(&event.context.event_id, b"charge/billing")
}

/// Runs a consumer that charges each event, then books it in the ledger.
pub fn billing(
    db: DatabaseConnection,
    gateway: Client,
    breakpoint: Breakpoint,
    source: mpsc::Receiver<Incoming>,
) -> impl Future<Output = Result<(), ConsumerError>> + Send {
    let before_commit = breakpoint.clone();
    Consumer::builder(db, "billing")
        .retries(fast_retries())
        .on_with_effects(
            async move |event: Added, _: Delivery, effects: Effects| {
                let charge = async |key| {
                    breakpoint.pass(Point::Call).await;
                    let receipt = gateway.charge(key, event.amount).await?;
                    breakpoint.pass(Point::Response).await;
                    Ok(receipt)
                };
                let receipt = effects.idempotent("charge", charge).await?;
                breakpoint.pass(Point::Handler).await;
                Ok(receipt)
            },
            async move |event: Added, delivery: Delivery, outcome: EffectOutcome<Receipt>, tx: &Tx| {
                let EffectOutcome::Completed(receipt) = outcome else { anyhow::bail!("not charged") };
                assert_eq!(receipt.cents, event.amount);
                add(event, delivery, tx).await?;
                before_commit.pass(Point::Commit).await;
                Ok(())
            },
        )
        .run(source)
}

pub async fn states(db: &TestDb) -> Vec<String> {
    db.texts("SELECT state FROM outbox_consumer_effects ORDER BY event_id, step").await
}

#[databases(sqlite, postgres, mariadb)]
async fn interruption_at_any_point_charges_once(db: TestDb) {
    make_ledger(&db.conn).await;
    let gateway = Gateway::start().await;
    let mut requests = 0;
    for (point, state, new_requests) in [
        (Point::Call, "started", 1),
        // The gateway has charged, but the response is not in the journal.
        (Point::Response, "started", 2),
        (Point::Handler, "succeeded", 1),
        (Point::Commit, "succeeded", 1),
    ] {
        let event = event(&format!("{point:?}"), 1);
        let breakpoint = Breakpoint::new(point);
        let (mut broker, source) = Broker::new();
        let run = tokio::spawn(billing(db.connect().await, gateway.client(), breakpoint.clone(), source));
        broker.deliver(&event).await;
        breakpoint.reached().await;
        run.abort();
        assert!(within(run).await.expect_err("aborted").is_cancelled());
        assert!(broker.no_more_acks());
        assert_eq!(states(&db).await.pop().as_deref(), Some(state), "{point:?}");
        // The successor would otherwise wait for the heartbeat of the aborted instance to expire.
        db.run("UPDATE outbox_consumer_instances SET expires_at = started_at").await;

        let (mut broker, source) = Broker::new();
        let run = tokio::spawn(billing(db.conn.clone(), gateway.client(), Breakpoint::new(Point::Never), source));
        broker.settle(&event).await;
        broker.settle(&event).await;
        drop(broker);
        within(run).await.unwrap().unwrap();
        assert_eq!(effects(&db.conn, &format!("{point:?}")).await, [1]);
        assert_eq!(gateway.charges(key_of(&event)), 1, "{point:?}");
        requests += new_requests;
        assert_eq!(gateway.request_counts().0, requests, "{point:?}");
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn lost_response_is_retried_with_same_key(db: TestDb) {
    make_ledger(&db.conn).await;
    let gateway = Gateway::start().await;
    let (mut broker, source) = Broker::new();
    tokio::spawn(billing(db.conn.clone(), gateway.client(), Breakpoint::new(Point::Never), source));
    gateway.inject(Fault::Disconnects);
    let one = event("a", 1);
    broker.settle(&one).await;
    db.until("SELECT count(*) FROM ledger", 1).await;
    assert_eq!((gateway.charges(key_of(&one)), gateway.request_counts()), (1, (2, 0)));
    assert_eq!(db.count("SELECT CAST(attempt_count AS bigint) FROM outbox_consumer_effects").await, 2);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn rejected_call_quarantines_event_without_charging(db: TestDb) {
    make_ledger(&db.conn).await;
    let gateway = Gateway::start().await;
    let (mut broker, source) = Broker::new();
    tokio::spawn(billing(db.conn.clone(), gateway.client(), Breakpoint::new(Point::Never), source));
    (0..3).for_each(|_| gateway.inject(Fault::Declines));
    broker.settle(&event("a", 1)).await;
    broker.settle(&event("a", 2)).await;
    db.until("SELECT count(*) FROM outbox_consumer_parked WHERE reason = 'quarantined'", 1).await;
    broker.settle(&event("b", 1)).await;
    assert_eq!(parked(&db.conn, "a").await, ["1 quarantined 3", "2 behind_parked 0"]);
    assert!(last_errors(&db.conn, "a").await[0].contains("`charge` was rejected"));
    // The blocked event is not charged. The other aggregate is unaffected.
    assert_eq!((gateway.total(), effects(&db.conn, "b").await), (1, vec![1]));
    assert!(states(&db).await.contains(&"failed".to_owned()));
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn duplicates_and_events_after_gap_make_no_calls(db: TestDb) {
    make_ledger(&db.conn).await;
    let gateway = Gateway::start().await;
    let (mut broker, source) = Broker::new();
    tokio::spawn(billing(db.conn.clone(), gateway.client(), Breakpoint::new(Point::Never), source));
    let one = event("a", 1);
    let three = event("a", 3);
    for event in [&one, &one, &three, &three] {
        broker.settle(event).await;
    }
    assert_eq!(gateway.request_counts(), (1, 0));
    broker.settle(&event("a", 2)).await;
    db.until("SELECT count(*) FROM ledger", 3).await;
    assert_eq!((gateway.total(), gateway.request_counts()), (3, (3, 0)));
}

/// Runs a consumer against an endpoint that does not deduplicate charges but can look them up.
fn reconciling_billing(
    db: DatabaseConnection,
    gateway: Client,
    entered: watch::Sender<u32>,
    source: mpsc::Receiver<Incoming>,
) -> impl Future<Output = Result<(), ConsumerError>> + Send {
    Consumer::builder(db, "billing")
        .effects(async move |event: Added, _: Delivery, effects: Effects| {
            entered.send_modify(|times| *times += 1);
            let find = async |key| gateway.find(key).await;
            let receipt =
                effects.reconciled("charge", find, async |key| gateway.charge_always(key, event.amount).await);
            assert_eq!(receipt.await?.cents, event.amount);
            Ok(())
        })
        .on(add::<1>)
        .run(source)
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn reconciled_effect_looks_up_result_before_retrying(db: TestDb) {
    make_ledger(&db.conn).await;
    let gateway = Gateway::start().await;
    let one = event("a", 1);
    let entered = watch::Sender::new(0);
    gateway.inject(Fault::Hangs);
    let (broker, source) = Broker::new();
    let first = tokio::spawn(reconciling_billing(db.connect().await, gateway.client(), entered.clone(), source));
    broker.deliver(&one).await;
    within(gateway.wait_for_requests(1)).await;

    // Simulate a rebalance while the first call is still in flight.
    let (mut broker, source) = Broker::new();
    tokio::spawn(reconciling_billing(db.conn.clone(), gateway.client(), entered.clone(), source));
    broker.deliver(&one).await;
    within(entered.subscribe().wait_for(|times| *times >= 3)).await.unwrap();
    assert!(broker.no_more_acks());
    assert_eq!(gateway.request_counts(), (1, 0));

    first.abort();
    assert!(within(first).await.expect_err("aborted").is_cancelled());
    // Expire the first instance's claim on the step.
    db.run("UPDATE outbox_consumer_effects SET busy_until = started_at").await;
    assert_eq!(broker.acknowledged().await, one.context.event_id);
    assert_eq!((gateway.charges(key_of(&one)), gateway.request_counts()), (1, (1, 1)));
    assert_eq!(effects(&db.conn, "a").await, [1]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn competing_instances_charge_once(db: TestDb) {
    make_ledger(&db.conn).await;
    let gateway = Gateway::start().await;
    let one = event("a", 1);
    let entered = watch::Sender::new(0);
    gateway.inject(Fault::Hangs);
    let mut brokers = Vec::new();
    for _ in 0..2 {
        let (broker, source) = Broker::new();
        tokio::spawn(reconciling_billing(db.connect().await, gateway.client(), entered.clone(), source));
        broker.deliver(&one).await;
        brokers.push(broker);
    }
    within(entered.subscribe().wait_for(|times| *times >= 3)).await.unwrap();
    gateway.release();
    for broker in &mut brokers {
        assert_eq!(broker.acknowledged().await, one.context.event_id);
    }
    assert_eq!((gateway.total(), gateway.request_counts()), (1, (1, 0)));
    assert_eq!(effects(&db.conn, "a").await, [1]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn idempotent_step_waits_for_the_call_of_another_instance(db: TestDb) {
    make_ledger(&db.conn).await;
    let gateway = Gateway::start().await;
    let one = event("a", 1);
    let (pool, statements) = db.connect_recording().await;
    let mut brokers = [db.connect().await, pool].map(|connection| {
        let (broker, source) = Broker::new();
        tokio::spawn(billing(connection, gateway.client(), Breakpoint::new(Point::Never), source));
        broker
    });
    db.until("SELECT count(*) FROM outbox_consumer_instances", 2).await;
    gateway.inject(Fault::Hangs);
    brokers[0].deliver(&one).await;
    gateway.wait_for_requests(1).await;
    statements.try_iter().for_each(drop);
    brokers[1].deliver(&one).await;
    within(async {
        let mut reads = 0;
        while reads < 2 {
            reads += statements.try_iter().filter(|statement| statement.sql.contains("AS busy_for")).count();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    gateway.release();
    for broker in &mut brokers {
        assert_eq!(broker.acknowledged().await, one.context.event_id);
    }
    assert_eq!(gateway.request_counts(), (1, 0));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn at_least_once_call_is_repeated_after_timeout(db: TestDb) {
    make_ledger(&db.conn).await;
    let gateway = Gateway::start().await;
    let client = gateway.client();
    let seen = Arc::new(Mutex::new(Vec::new()));
    let outcomes = Arc::clone(&seen);
    let consumer = Consumer::builder(db.conn.clone(), "billing").retries(fast_retries()).effects(
        async move |event: Added, _: Delivery, effects: Effects| {
            // Only the first call hangs, so the second keeps the default timeout.
            let is_first = outcomes.lock().unwrap().is_empty();
            let effects = if is_first { effects.timeout(Duration::from_secs(2)) } else { effects };
            let key = effects.key("mail");
            let outcome = effects.at_least_once("mail", async || client.charge_always(key, event.amount).await).await;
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
    gateway.inject(Fault::Hangs);
    broker.settle(&event("a", 1)).await;
    until(&mut status, |status| status.applied == 1).await;
    assert_eq!(*seen.lock().unwrap(), [TIMED_OUT, "1"]);
    assert_eq!(gateway.total(), 2, "both calls should have charged");
}

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The times of the calls, by event and name.
type CallTimes = HashMap<(Uuid, String), Vec<Instant>>;

#[derive(Clone, Default)]
struct CallLog(Arc<Mutex<CallTimes>>);

impl CallLog {
    fn record(&self, delivery: &Delivery, name: String) {
        self.0.lock().unwrap().entry((delivery.event_id(), name)).or_default().push(Instant::now());
    }

    async fn failing_step(&self, effects: &Effects, delivery: &Delivery, step: &str) -> Result<(), EffectError> {
        let (log, delivery, name) = (self.clone(), delivery.clone(), step.to_owned());
        let call = async move || {
            log.record(&delivery, name);
            Err::<(), CallError>(CallError::rejected("declined"))
        };
        effects.at_least_once(step, call).await
    }
}

/// Lets two instances fail at `events` events with two delays. Asserts that each call was made at the three attempts
/// only, and returns the number of calls.
async fn calls_of_two_instances(
    db: &TestDb,
    events: usize,
    register: impl Fn(ConsumerBuilder, CallLog) -> ConsumerBuilder,
) -> usize {
    let log = CallLog::default();
    let mut instances = Vec::new();
    for _ in 0..2 {
        let retries = RetryPolicy::default().delays([RETRY_DELAY; 2]);
        let consumer = register(Consumer::builder(db.connect().await, "billing").retries(retries), log.clone());
        let (broker, source) = Broker::new();
        instances.push((broker, consumer.start(source).await.unwrap()));
    }
    // An instance makes an extra attempt at the failures that precede its start.
    db.until("SELECT count(*) FROM outbox_consumer_instances", 2).await;
    for index in 0..events {
        instances[index % 2].0.settle(&event(&index.to_string(), 1)).await;
    }
    let quarantined = "SELECT count(*) FROM outbox_consumer_parked WHERE reason = 'quarantined' AND attempt_count = 3";
    db.until(quarantined, i64::try_from(events).unwrap()).await;
    for (_broker, consumer) in instances {
        consumer.stop().await.unwrap();
    }
    assert_eq!(db.count("SELECT count(*) FROM outbox_consumer_effects WHERE step = '(retry)'").await, 0);
    let calls = log.0.lock().unwrap();
    for (call, times) in &*calls {
        assert_eq!(times.len(), 3, "{call:?}");
        // The database's clock may count only milliseconds.
        assert!(times.windows(2).all(|pair| pair[1] - pair[0] >= RETRY_DELAY * 9 / 10), "{call:?} at {times:?}");
    }
    calls.values().map(Vec::len).sum()
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn two_instances_make_each_retry_of_a_call_once(db: TestDb) {
    let calls = calls_of_two_instances(&db, 60, |consumer, log| {
        consumer.effects(async move |_: Added, delivery: Delivery, effects: Effects| {
            Ok(log.failing_step(&effects, &delivery, "mail").await?)
        })
    });
    assert_eq!(calls.await, 180);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn two_instances_do_not_share_the_concurrent_steps_of_a_retry(db: TestDb) {
    let calls = calls_of_two_instances(&db, 10, |consumer, log| {
        consumer.effects(async move |_: Added, delivery: Delivery, effects: Effects| {
            let (mail, text) = tokio::join!(
                log.failing_step(&effects, &delivery, "mail"),
                log.failing_step(&effects, &delivery, "text")
            );
            Ok(mail.and(text)?)
        })
    });
    assert_eq!(calls.await, 60);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn retry_stays_claimed_while_its_closure_continues_after_the_call(db: TestDb) {
    let calls = calls_of_two_instances(&db, 4, |consumer, log| {
        consumer.effects(async move |_: Added, delivery: Delivery, effects: Effects| {
            let result = log.failing_step(&effects, &delivery, "mail").await;
            // The other instance checks the event several times meanwhile.
            tokio::time::sleep(Duration::from_millis(600)).await;
            Ok(result?)
        })
    });
    assert_eq!(calls.await, 12);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn two_instances_make_each_retry_of_a_handler_once(db: TestDb) {
    let calls = calls_of_two_instances(&db, 20, |consumer, log| {
        consumer.on(async move |_: Added, delivery: Delivery, _: &Tx| {
            log.record(&delivery, "handler".to_owned());
            Err(anyhow::anyhow!("declined"))
        })
    });
    assert_eq!(calls.await, 60);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn retry_of_a_crashed_instance_is_taken_over(db: TestDb) {
    make_ledger(&db.conn).await;
    let gateway = Gateway::start().await;
    gateway.inject(Fault::Declines);
    let breakpoint = Breakpoint::new(Point::Handler);
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(billing(db.connect().await, gateway.client(), breakpoint.clone(), source));
    broker.settle(&event("a", 1)).await;
    breakpoint.reached().await;
    run.abort();
    assert!(within(run).await.expect_err("aborted").is_cancelled());
    assert_eq!(db.texts("SELECT step FROM outbox_consumer_effects WHERE step <> 'charge'").await, ["(retry)"]);
    db.run("UPDATE outbox_consumer_instances SET expires_at = started_at").await;

    let (_broker, source) = Broker::new();
    tokio::spawn(billing(db.conn.clone(), gateway.client(), Breakpoint::new(Point::Never), source));
    db.until("SELECT count(*) FROM ledger", 1).await;
    assert_eq!((gateway.total(), gateway.request_counts()), (1, (2, 0)));
    assert_eq!(states(&db).await, ["succeeded"]);
}
