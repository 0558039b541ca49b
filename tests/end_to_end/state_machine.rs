//! Random programs of everything that a line can be asked for, each step compared with a reference in memory. proptest shortens a program
//! that fails to the steps that matter.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use outbox_runtime::{
    Consumer, Delivery, Envelope, LocalBus, PublishError, Publisher, SKIPPED_EVENT, Tx, TxPolicy,
    admin::{
        Cleanup,
        repair::{self, Audit, Target},
    },
    replay::{Gaps, Replay, Selection},
    transact,
};
use proptest::test_runner::Config;
use proptest_state_machine::{StateMachineTest, prop_state_machine};
use sea_orm::{ConnectionTrait as _, EntityTrait as _};
use serde_json::json;
use tokio::{runtime::Runtime, sync::Notify, time::timeout};
use uuid::Uuid;

use super::reference::{End, ORDERS, REPLACED, Reference, Step, Told};
use crate::{
    drill::scale,
    fixtures,
    fixtures::{
        order,
        order::{Order, OrderEvent},
    },
    relay::patient,
    support::{Failed, Kind, TestDb, publisher::Recorder},
};

const PATIENCE: Duration = Duration::from_secs(30);
const AUDIT: Audit<'_> = Audit { actor: "ada", reason: "it is known" };

/// A broker with moods.
#[derive(Clone)]
struct Moody {
    bus: LocalBus,
    recorder: Recorder,
    refuses: Arc<[AtomicBool; ORDERS]>,
    is_down: Arc<AtomicBool>,
}

impl Publisher for Moody {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        if self.is_down.load(Ordering::SeqCst) {
            return Err(PublishError::unavailable("away"));
        }
        let order = (0..ORDERS).find(|order| id(*order).to_string() == event.context.aggregate_id).unwrap();
        if self.refuses[order].load(Ordering::SeqCst) && event.event_type != SKIPPED_EVENT {
            return Err(PublishError::rejected("not this one"));
        }
        self.bus.publish(event).await?;
        self.recorder.record(event);
        Ok(())
    }
}

fn id(order: usize) -> Uuid {
    Uuid::from_u128(1 + order as u128)
}

pub struct Machine {
    runtime: Runtime,
    db: TestDb,
    broker: Moody,
    consumer: tokio::sync::watch::Receiver<outbox_runtime::ConsumerStatus>,
}

impl Machine {
    fn start(kind: Kind) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let (db, broker, consumer) = runtime.block_on(async {
            let db = TestDb::new(kind).await;
            fixtures::create_tables(&db).await;
            let nth = db.either("INTEGER PRIMARY KEY", "bigserial PRIMARY KEY", "bigint PRIMARY KEY AUTO_INCREMENT");
            db.run(&format!("CREATE TABLE effects (nth {nth}, aggregate_id text, sequence bigint, cents bigint)"))
                .await;
            let bus = LocalBus::new(["orders"]).unwrap();
            let consumer = Consumer::builder(db.conn.clone(), "orders").on(effect);
            let (status, source) = (consumer.status(), bus.source("orders").unwrap());
            tokio::spawn(consumer.run(source));
            let broker = Moody { bus, recorder: Recorder::new(), refuses: Arc::default(), is_down: Arc::default() };
            (db, broker, status)
        });
        Self { runtime, db, broker, consumer }
    }

    async fn step(&mut self, reference: &Reference, step: Step) {
        match step {
            Step::Change { order, events, end } => self.change(id(order), events, end).await,
            Step::Mood { order, refuses } => self.broker.refuses[order].store(refuses, Ordering::SeqCst),
            Step::Relay => {
                let relay = patient(&self.db.conn, self.broker.clone()).start().await.unwrap();
                let (sent, quarantined) = (reference.sent as u64, reference.quarantined as u64);
                let mut status = relay.status();
                let done = status.wait_for(|status| {
                    status.caught_up && status.published == sent && status.quarantined == quarantined
                });
                let done = timeout(PATIENCE, done).await.is_ok();
                assert!(done, "{sent} sent and {quarantined} quarantined, not {:?}", *relay.status().borrow());
                relay.stop().await.unwrap();
            }
            Step::Outage => {
                self.broker.is_down.store(true, Ordering::SeqCst);
                let relay = patient(&self.db.conn, self.broker.clone()).start().await.unwrap();
                timeout(PATIENCE, relay.status().wait_for(|status| status.paused_routes == 1)).await.unwrap().unwrap();
                relay.stop().await.unwrap();
                self.broker.is_down.store(false, Ordering::SeqCst);
            }
            Step::Retry { order } => {
                repair::retry(&self.db.conn, Target::Outbox, self.held(order).await).await.unwrap();
            }
            Step::Replace { order } => {
                // An order is placed by its first event, and raised by all others.
                let is_first = reference.orders[order].published == 0;
                let payload =
                    if is_first { json!({ "total_cents": REPLACED }) } else { json!({ "by_cents": REPLACED }) };
                let event_id = self.held(order).await;
                repair::replace_json(&self.db.conn, Target::Outbox, event_id, payload, AUDIT).await.unwrap();
            }
            Step::Skip { order } => {
                repair::skip(&self.db.conn, Target::Outbox, self.held(order).await, AUDIT).await.unwrap();
            }
            Step::Cleanup => drop(Cleanup::older_than(Duration::ZERO).run(&self.db.conn).await.unwrap()),
            Step::Replay => {
                let replay = Replay::to_publisher(self.db.conn.clone(), Selection::all(), self.broker.bus.clone());
                replay.gaps(Gaps::Accept).run().await.unwrap();
            }
        }
    }

    async fn held(&self, order: usize) -> Uuid {
        let held = repair::list(&self.db.conn, Target::Outbox, None, 100).await.unwrap();
        held.into_iter().find(|event| event.aggregate_id == id(order).to_string()).unwrap().event_id
    }

    async fn change(&self, id: Uuid, events: i64, end: End) {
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
            match end {
                End::Commit => Ok(()),
                End::Undo => Err(Failed::OnPurpose),
                End::Cut => {
                    saved.notify_one();
                    pending().await
                }
            }
        });
        tokio::select! {
            changed = change => assert_eq!(changed.is_ok(), end == End::Commit, "{changed:?}"),
            () = saved.notified() => {}
        }
    }

    async fn check(&self, reference: &Reference) {
        let numbers = |line: &[Told]| (1..=i64::try_from(line.len()).unwrap()).collect::<Vec<_>>();
        let (mut effects, mut markers) = (0, 0);
        for line in &reference.orders {
            let taken = &line.events[..line.published];
            effects += taken.iter().filter(|told| **told != Told::Marker).count() as u64;
            markers += taken.iter().filter(|told| **told == Told::Marker).count() as u64;
        }
        let copies = reference.copies as u64;
        let is_consumed = |status: &outbox_runtime::ConsumerStatus| {
            (status.applied, status.ignored, status.duplicates) == (effects, markers, copies)
        };
        let consumed = timeout(PATIENCE, self.consumer.clone().wait_for(is_consumed)).await.is_ok();
        let status = *self.consumer.borrow();
        assert!(consumed, "{effects} effects, {markers} markers and {copies} copies, not {status:?}");
        for (order, line) in reference.orders.iter().enumerate() {
            let id = id(order);
            assert_eq!(
                self.broker.recorder.sequences(&id.to_string()),
                numbers(&line.events[..line.published]),
                "sent"
            );
            let logged = format!(
                "SELECT CAST(aggregate_sequence AS text) FROM outbox_events WHERE aggregate_id = '{id}' ORDER BY outbox_events.aggregate_sequence"
            );
            let all: Vec<String> = numbers(&line.events).iter().map(i64::to_string).collect();
            assert_eq!(self.db.texts(&logged).await, all[line.cleaned..], "logged");
            let row = order::Entity::find_by_id(id).one(&self.db.conn).await.unwrap();
            assert_eq!(row.map_or(0, |row| row.total_cents), line.total(), "the row");
            let seen = format!(
                "SELECT CAST(sequence AS text) || ' ' || CAST(cents AS text) FROM effects WHERE aggregate_id = '{id}' ORDER BY nth"
            );
            let told = (1..).zip(&line.events[..line.published]).filter_map(|(sequence, told)| match told {
                Told::Cents(cents) => Some(format!("{sequence} {cents}")),
                Told::Marker => None,
            });
            assert_eq!(self.db.texts(&seen).await, told.collect::<Vec<_>>(), "in effect");
        }
        let waiting: usize = reference.orders.iter().map(|line| line.events.len() - line.published).sum();
        assert_eq!(self.db.rows("outbox_pending").await, i64::try_from(waiting).unwrap(), "pending");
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

/// The machine on one kind of database.
struct On<const POSTGRES: bool>;

impl<const POSTGRES: bool> StateMachineTest for On<POSTGRES> {
    type SystemUnderTest = Machine;
    type Reference = Reference;

    fn init_test(_: &Reference) -> Machine {
        Machine::start(if POSTGRES { Kind::Postgres } else { Kind::Sqlite })
    }

    fn apply(mut machine: Machine, reference: &Reference, step: Step) -> Machine {
        let runtime = machine.runtime.handle().clone();
        runtime.block_on(async {
            machine.step(reference, step).await;
            machine.check(reference).await;
        });
        machine
    }
}

fn programs(cases: u32) -> Config {
    Config { cases, failure_persistence: None, max_shrink_time: 120_000, ..Config::default() }
}

prop_state_machine! {
    #![proptest_config(programs(scale(24, 500)))]

    #[test]
    fn a_program_does_what_its_reference_says(sequential 1..40 => On<false>);
}

prop_state_machine! {
    #![proptest_config(programs(scale(6, 500)))]

    #[test]
    #[ignore = "requires PostgreSQL"]
    fn a_program_does_what_its_reference_says_on_postgres(sequential 1..40 => On<true>);
}
