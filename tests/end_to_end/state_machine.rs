//! Runs random sequences of pipeline operations and compares each step with the reference model. Proptest shrinks a
//! failing sequence.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use outbox_runtime::{
    Consumer, Delivery, Envelope, Tx,
    admin::{
        Cleanup,
        repair::{self, Audit, Target},
    },
    aggregate::TxPolicy,
    event::SKIPPED_EVENT,
    replay::{Gaps, Replay, Selection},
    testing::LocalBus,
    transact,
    transport::{PublishError, Publisher},
};
use proptest::test_runner::Config;
use proptest_state_machine::{StateMachineTest, prop_state_machine};
use sea_orm::{ConnectionTrait as _, EntityTrait as _};
use serde_json::json;
use tokio::{runtime::Runtime, sync::Notify, time::timeout};
use uuid::Uuid;

use super::reference::{ORDERS, Payload, REPLACED_CENTS, Reference, Step, TxOutcome};
use crate::{
    drill::scale,
    fixtures,
    fixtures::{
        order,
        order::{Order, OrderEvent},
    },
    relay::long_lease_relay,
    support::{ConsumerBuilderExt as _, Failed, Kind, TestDb, publisher::Recorder},
};

const TIMEOUT: Duration = Duration::from_secs(30);
const AUDIT: Audit<'_> = Audit::new("ada", "test repair");

/// A broker that can be unavailable or reject the events of selected orders.
#[derive(Clone)]
struct FaultyBroker {
    bus: LocalBus,
    recorder: Recorder,
    rejects: Arc<[AtomicBool; ORDERS]>,
    is_down: Arc<AtomicBool>,
}

impl Publisher for FaultyBroker {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        if self.is_down.load(Ordering::SeqCst) {
            return Err(PublishError::unavailable("broker is down"));
        }
        let order = (0..ORDERS).find(|order| id(*order).to_string() == event.context.aggregate_id).unwrap();
        if self.rejects[order].load(Ordering::SeqCst) && event.event_type != SKIPPED_EVENT {
            return Err(PublishError::rejected("order is rejected"));
        }
        self.bus.publish(event).await?;
        self.recorder.record(event);
        Ok(())
    }
}

fn id(order: usize) -> Uuid {
    Uuid::from_u128(1 + order as u128)
}

pub struct Pipeline {
    runtime: Runtime,
    db: TestDb,
    broker: FaultyBroker,
    consumer: tokio::sync::watch::Receiver<outbox_runtime::consumer::ConsumerStatus>,
}

impl Pipeline {
    fn start(kind: Kind) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let (db, broker, consumer) = runtime.block_on(async {
            let db = TestDb::new(kind).await;
            fixtures::create_tables(&db).await;
            let nth = db.by_kind("INTEGER PRIMARY KEY", "bigserial PRIMARY KEY", "bigint PRIMARY KEY AUTO_INCREMENT");
            db.run(&format!("CREATE TABLE effects (nth {nth}, aggregate_id text, sequence bigint, cents bigint)"))
                .await;
            let bus = LocalBus::new(["orders"]).unwrap();
            let consumer = Consumer::builder(db.conn.clone(), "orders").batch_size(16).on(effect);
            let (status, source) = (consumer.status(), bus.source("orders").unwrap());
            tokio::spawn(consumer.run(source));
            let broker =
                FaultyBroker { bus, recorder: Recorder::new(), rejects: Arc::default(), is_down: Arc::default() };
            (db, broker, status)
        });
        Self { runtime, db, broker, consumer }
    }

    async fn step(&mut self, reference: &Reference, step: Step) {
        match step {
            Step::Change { order, events, outcome } => self.change(id(order), events, outcome).await,
            Step::SetRejecting { order, rejects } => self.broker.rejects[order].store(rejects, Ordering::SeqCst),
            Step::Relay => {
                let relay = long_lease_relay(&self.db.conn, self.broker.clone()).start().await.unwrap();
                let (sent, quarantined) = (reference.sent as u64, reference.quarantined as u64);
                let mut status = relay.status();
                let done = status.wait_for(|status| {
                    status.caught_up && status.published == sent && status.quarantined == quarantined
                });
                let done = timeout(TIMEOUT, done).await.is_ok();
                assert!(done, "expected {sent} sent, {quarantined} quarantined; got {:?}", *relay.status().borrow());
                relay.stop().await.unwrap();
            }
            Step::Outage => {
                self.broker.is_down.store(true, Ordering::SeqCst);
                let relay = long_lease_relay(&self.db.conn, self.broker.clone()).start().await.unwrap();
                timeout(TIMEOUT, relay.status().wait_for(|status| status.paused_routes == 1)).await.unwrap().unwrap();
                relay.stop().await.unwrap();
                self.broker.is_down.store(false, Ordering::SeqCst);
            }
            Step::Retry { order } => {
                repair::apply(
                    &self.db.conn,
                    Target::Outbox,
                    self.quarantined_event(order).await,
                    None,
                    repair::Change::Retry,
                    crate::support::RETRY,
                )
                .await
                .unwrap();
            }
            Step::Replace { order } => {
                // The first event is `OrderPlaced`, and all others are `OrderRaised`.
                let is_first = reference.orders[order].published == 0;
                let change = if is_first {
                    crate::support::replace_json("order.placed", 1, &json!({ "total_cents": REPLACED_CENTS }))
                } else {
                    crate::support::replace_json("order.raised", 1, &json!({ "by_cents": REPLACED_CENTS }))
                };
                let event_id = self.quarantined_event(order).await;
                repair::apply(&self.db.conn, Target::Outbox, event_id, None, change, AUDIT).await.unwrap();
            }
            Step::Skip { order } => {
                repair::apply(
                    &self.db.conn,
                    Target::Outbox,
                    self.quarantined_event(order).await,
                    None,
                    repair::Change::Skip,
                    AUDIT,
                )
                .await
                .unwrap();
            }
            Step::Cleanup => drop(Cleanup::older_than(Duration::ZERO).run(&self.db.conn).await.unwrap()),
            Step::Replay => {
                let replay = Replay::publish_history(self.db.conn.clone(), Selection::all(), self.broker.bus.clone());
                replay.gaps(Gaps::Accept).run().await.unwrap();
            }
        }
    }

    async fn quarantined_event(&self, order: usize) -> Uuid {
        let quarantined = repair::list(&self.db.conn, Target::Outbox, None, 100).await.unwrap();
        quarantined.into_iter().find(|event| event.aggregate_id == id(order).to_string()).unwrap().event_id
    }

    async fn change(&self, id: Uuid, events: i64, outcome: TxOutcome) {
        let saved = Notify::new();
        let change = transact(&self.db.conn, TxPolicy::default(), async |tx: &Tx| {
            let (mut order, rest) = match Order::find(tx, id).await? {
                Some(order) => (order, events),
                None => (Order::place_as(id, 1), events - 1),
            };
            for _ in 0..rest {
                order.raise(1);
            }
            order.save(tx).await?;
            match outcome {
                TxOutcome::Commit => Ok(()),
                TxOutcome::Rollback => Err(Failed::OnPurpose),
                TxOutcome::Cancel => {
                    saved.notify_one();
                    pending().await
                }
            }
        });
        tokio::select! {
            changed = change => assert_eq!(changed.is_ok(), outcome == TxOutcome::Commit, "{changed:?}"),
            () = saved.notified() => {}
        }
    }

    async fn check(&self, reference: &Reference) {
        let sequences = |events: &[Payload]| (1..=i64::try_from(events.len()).unwrap()).collect::<Vec<_>>();
        let (mut effects, mut markers) = (0, 0);
        for expected in &reference.orders {
            let published = &expected.events[..expected.published];
            effects += published.iter().filter(|payload| **payload != Payload::SkipMarker).count() as u64;
            markers += published.iter().filter(|payload| **payload == Payload::SkipMarker).count() as u64;
        }
        let duplicates = reference.duplicates as u64;
        let is_consumed = |status: &outbox_runtime::consumer::ConsumerStatus| {
            (status.applied, status.ignored, status.duplicates) == (effects, markers, duplicates)
        };
        let consumed = timeout(TIMEOUT, self.consumer.clone().wait_for(is_consumed)).await.is_ok();
        let status = *self.consumer.borrow();
        assert!(consumed, "expected {effects} effects, {markers} markers and {duplicates} duplicates, got {status:?}");
        for (order, expected) in reference.orders.iter().enumerate() {
            let id = id(order);
            assert_eq!(
                self.broker.recorder.sequences(&id.to_string()),
                sequences(&expected.events[..expected.published]),
                "published events"
            );
            let logged = format!(
                "SELECT CAST(aggregate_sequence AS text) FROM outbox_events WHERE aggregate_id = '{id}' \
                 ORDER BY outbox_events.aggregate_sequence"
            );
            let all: Vec<String> = sequences(&expected.events).iter().map(i64::to_string).collect();
            assert_eq!(self.db.texts(&logged).await, all[expected.cleaned..], "logged events");
            let row = order::Entity::find_by_id(id).one(&self.db.conn).await.unwrap();
            assert_eq!(row.map_or(0, |row| row.total_cents), expected.total(), "order total");
            let seen = format!(
                "SELECT CAST(sequence AS text) || ' ' || CAST(cents AS text) FROM effects WHERE aggregate_id = '{id}' \
                 ORDER BY nth"
            );
            let applied =
                (1..).zip(&expected.events[..expected.published]).filter_map(|(sequence, payload)| match payload {
                    Payload::Cents(cents) => Some(format!("{sequence} {cents}")),
                    Payload::SkipMarker => None,
                });
            assert_eq!(self.db.texts(&seen).await, applied.collect::<Vec<_>>(), "applied events");
        }
        let waiting: usize = reference.orders.iter().map(|expected| expected.events.len() - expected.published).sum();
        assert_eq!(self.db.rows("outbox_pending").await, i64::try_from(waiting).unwrap(), "pending events");
    }
}

async fn effect(event: OrderEvent, delivery: Delivery, tx: &Tx) -> Result<(), outbox_runtime::HandlerError> {
    let (id, sequence) = (delivery.aggregate_id(), delivery.aggregate_sequence());
    let cents = match event {
        OrderEvent::OrderPlaced(placed) => placed.total_cents,
        OrderEvent::OrderRaised(raised) => raised.by_cents,
        OrderEvent::OrderPaid(_) => 0,
    };
    let effect = format!("INSERT INTO effects (aggregate_id, sequence, cents) VALUES ('{id}', {sequence}, {cents})");
    tx.execute_unprepared(&effect).await?;
    Ok(())
}

/// Runs the test on PostgreSQL or SQLite.
struct PipelineTest<const POSTGRES: bool>;

impl<const POSTGRES: bool> StateMachineTest for PipelineTest<POSTGRES> {
    type SystemUnderTest = Pipeline;
    type Reference = Reference;

    fn init_test(_: &Reference) -> Pipeline {
        Pipeline::start(if POSTGRES { Kind::Postgres } else { Kind::Sqlite })
    }

    fn apply(mut pipeline: Pipeline, reference: &Reference, step: Step) -> Pipeline {
        let runtime = pipeline.runtime.handle().clone();
        runtime.block_on(async {
            pipeline.step(reference, step).await;
            pipeline.check(reference).await;
        });
        pipeline
    }
}

fn config_with_cases(cases: u32) -> Config {
    Config { cases, failure_persistence: None, max_shrink_time: 120_000, ..Config::default() }
}

prop_state_machine! {
    #![proptest_config(config_with_cases(scale(24, 500)))]

    #[test]
    fn pipeline_matches_reference_model(sequential 1..40 => PipelineTest<false>);
}

prop_state_machine! {
    #![proptest_config(config_with_cases(scale(6, 500)))]

    #[test]
    #[ignore = "requires PostgreSQL"]
    fn pipeline_matches_reference_model_on_postgres(sequential 1..40 => PipelineTest<true>);
}
