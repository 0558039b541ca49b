//! The value that an effects closure passes to its handler, across retries, releases and erasures.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicU32, Ordering},
};

use outbox_runtime::{
    consumer::{ConsumerError, Next, OutcomeHandler, effects::CallError},
    prelude::*,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{Added, Broker, event, fast_retries, shop::Gate, until},
    fixtures::patient::{Admitted, Examined, admit, erase, examine, original_and_marker, publish},
    wait::within,
};
use sea_orm::ConnectionTrait as _;

/// Is not serializable.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Ticket(u32);

const FIRST_TICKET: EffectOutcome<Ticket> = EffectOutcome::Completed(Ticket(1));

/// Counts the external calls, and records the outcomes that handlers receive.
#[derive(Clone, Default)]
struct Probe {
    calls: Arc<AtomicU32>,
    outcomes: Arc<Mutex<Vec<EffectOutcome<Ticket>>>>,
}

impl Probe {
    async fn call(self, effects: Effects) -> anyhow::Result<Ticket> {
        let calls = self.calls;
        let call = async move || Ok(calls.fetch_add(1, Ordering::SeqCst) + 1);
        Ok(Ticket(effects.at_least_once("issue", call).await?))
    }

    fn handler<E: Send + 'static>(self) -> impl OutcomeHandler<E, Ticket> {
        let outcomes = self.outcomes;
        async move |_: E, _: Delivery, outcome: EffectOutcome<Ticket>, _: &Tx| {
            outcomes.lock().unwrap().push(outcome);
            Ok(())
        }
    }

    fn consumer<E: EventSet + Send + 'static>(&self, db: &TestDb) -> ConsumerBuilder {
        let probe = self.clone();
        let call = move |_: E, _: Delivery, effects: Effects| probe.call(effects);
        builder(db).on_with_effects(call, self.clone().handler::<E>())
    }

    /// Returns a consumer that waits at `gate` between its call and its handler.
    fn gated<E: EventSet + Send + 'static>(&self, db: &TestDb, gate: Gate) -> ConsumerBuilder {
        let probe = self.clone();
        let call = move |_: E, delivery: Delivery, effects: Effects| async move {
            let ticket = probe.call(effects).await?;
            gate.pass(&delivery).await;
            Ok(ticket)
        };
        builder(db).on_with_effects(call, self.clone().handler::<E>())
    }

    #[track_caller]
    fn assert(&self, calls: u32, outcomes: &[EffectOutcome<Ticket>]) {
        assert_eq!(self.calls.load(Ordering::SeqCst), calls);
        assert_eq!(*self.outcomes.lock().unwrap(), outcomes);
    }
}

fn builder(db: &TestDb) -> ConsumerBuilder {
    Consumer::builder(db.conn.clone(), "tickets").retries(fast_retries()).skip_effects_for_erased_events()
}

fn start(consumer: ConsumerBuilder) -> Broker {
    let (broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker
}

#[databases(sqlite, postgres, mariadb)]
async fn parked_retry_recomputes_the_value_without_another_call(db: TestDb) {
    let probe = Probe::default();
    let consumer = probe.consumer::<Added>(&db).middleware(async |next: Next, delivery: Delivery, tx: &Tx| {
        let handled = next.run(tx).await?;
        anyhow::ensure!(delivery.attempt() > 1, "first attempt failed");
        Ok(handled)
    });
    let mut status = consumer.status();
    let mut broker = start(consumer);
    broker.settle(&event("a", 1)).await;
    until(&mut status, |status| status.applied == 1).await;
    probe.assert(1, &[FIRST_TICKET; 2]);
}

#[databases(postgres)]
async fn conflict_reuses_the_value_and_repeats_no_failed_call(db: TestDb) {
    let probe = Probe::default();
    let transactions = Arc::new(AtomicU32::new(0));
    let consumer = probe
        .consumer::<Added>(&db)
        .effects(async |_: Envelope, _: Delivery, effects: Effects| {
            effects.at_least_once("notify", async || Err::<(), _>(CallError::from("no response"))).await.unwrap_err();
            Ok(())
        })
        .on(async move |_: Envelope, _: Delivery, tx: &Tx| {
            if transactions.fetch_add(1, Ordering::SeqCst) == 0 {
                tx.execute_unprepared("DO $$ BEGIN RAISE EXCEPTION 'conflict' USING ERRCODE = '40001'; END $$").await?;
            }
            Ok(())
        });
    start(consumer).settle(&event("a", 1)).await;
    probe.assert(1, &[FIRST_TICKET; 2]);
    assert_eq!(
        db.count("SELECT count(*) FROM outbox_consumer_effects WHERE step = 'notify' AND attempt_count = 1").await,
        1
    );
}

#[databases(sqlite)]
async fn each_handler_receives_the_value_of_its_own_closure(db: TestDb) {
    let probe = Probe::default();
    let constant = async |_: Envelope, _: Delivery, _: Effects| Ok(Ticket(9));
    let consumer = probe.consumer::<Added>(&db).on_with_effects(constant, probe.clone().handler::<Envelope>());
    start(consumer).settle(&event("a", 1)).await;
    probe.assert(1, &[FIRST_TICKET, EffectOutcome::Completed(Ticket(9))]);
}

#[databases(sqlite)]
async fn second_handler_for_the_same_type_is_refused(db: TestDb) {
    let consumer = Probe::default().consumer::<Admitted>(&db).on(async |_: Admitted, _: Delivery, _: &Tx| Ok(()));
    let error = within(consumer.run(Broker::new().1)).await.unwrap_err();
    assert!(matches!(&error, ConsumerError::InvalidConfig(problem) if problem.contains("two handlers")), "{error:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn release_that_adds_the_handler_uses_the_call_of_the_old_release(db: TestDb) {
    let probe = Probe::default();
    let gate = Gate::new(|_| true);
    let old_probe = probe.clone();
    let old_gate = gate.clone();
    let mut old = start(builder(&db).effects(move |_: Added, delivery: Delivery, effects: Effects| async move {
        old_probe.call(effects).await?;
        old_gate.pass(&delivery).await;
        Ok(())
    }));
    let event = event("a", 1);
    old.deliver(&event).await;
    gate.wait_for_arrivals(1).await;
    start(probe.consumer::<Added>(&db)).settle(&event).await;
    gate.open();
    old.acknowledged().await;
    probe.assert(1, &[FIRST_TICKET]);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn erased_event_has_a_value_only_if_its_effects_are_enabled(db: TestDb) {
    admit(&db, 1, &[1, 1]).await;
    erase(&db.conn, 1).await.unwrap();
    let events = publish(&db, 3).await;
    let probe = Probe::default();
    start(probe.consumer::<Admitted>(&db)).settle(&events[0]).await;
    probe.assert(0, &[EffectOutcome::Erased]);
    start(probe.consumer::<Admitted>(&db).effects_for_erased_events()).settle(&events[1]).await;
    probe.assert(1, &[EffectOutcome::Erased, FIRST_TICKET]);
}

/// Applies the marker on a second instance, between the call and the handler of the original.
async fn assert_withheld<E: EventSet + Send + 'static>(
    kind: Kind,
    events: &[Envelope],
    configure: fn(ConsumerBuilder) -> ConsumerBuilder,
) {
    let db = TestDb::new(kind).await;
    let probe = Probe::default();
    let gate = Gate::new(|_| true);
    let instance = || start(configure(probe.gated::<E>(&db, gate.clone()).unordered()));
    let mut first = instance();
    first.deliver(&events[0]).await;
    gate.wait_for_arrivals(1).await;
    instance().settle(&events[1]).await;
    gate.open();
    first.acknowledged().await;
    probe.assert(1, &[EffectOutcome::Erased]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn erasure_of_the_event_before_its_handler_withholds_the_value(kind: Kind) {
    let events = original_and_marker(kind, 1).await;
    assert_withheld::<Admitted>(kind, &events, |consumer| consumer).await;
    assert_withheld::<Admitted>(kind, &events, ConsumerBuilder::effects_for_erased_events).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn erasure_of_only_the_response_before_the_handler_withholds_the_value(db: TestDb) {
    examine(&db).await;
    erase(&db.conn, 1).await.unwrap();
    let events = publish(&db, 2).await;
    assert!(!events[0].context.headers.contains_key(outbox_runtime::event::ERASED_HEADER));
    assert_withheld::<Examined>(db.kind, &events, |consumer| consumer).await;
}
