//! The system under test of the state machine: runs a [`Step`], and compares the result with the [`Reference`].

use std::{
    collections::{BTreeMap, BTreeSet},
    future::pending,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use chrono::{TimeDelta, Utc};
use outbox_runtime::{
    Consumer, Delivery, Envelope, EventSet, HandlerError, Payload as _, Projection, RetryPolicy, Service, Tx,
    admin::{
        self, Cleanup,
        repair::{self, Audit, Change, EventRepair, Reason, Target},
    },
    aggregate::Append as _,
    consumer::{
        ConsumerBuilder, ConsumerState, ProjectionBuilder, effects::Effects, kind::HasHandlers, permanent, unavailable,
    },
    event::{Erased, SKIPPED_EVENT},
    replay::{Replay, Selection},
    transact,
    transport::{DatabaseTransport, Destination, PublishError, Publisher, StartFrom},
    with_headers,
};
use outbox_test_support::{
    Failed, Kind, TestDb,
    consumer::catching_up,
    database_transport::enable_fanout,
    fixtures::{
        account::{Account, AccountEvent, Credited},
        order::{self, Order, OrderEvent, OrderPlaced, OrderRaised},
    },
    projection::rebuild_running,
    publisher::Recorder,
    relay::long_lease_relay,
    replace_json,
};
use sea_orm::{ConnectionTrait as _, EntityTrait as _, Statement};
use serde_json::json;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};
use uuid::Uuid;

use super::{
    memory_broker::MemoryBroker,
    reference::{Key, ORDERS, REPLACED_CENTS, Reference, Repair, Role, Step, TimerChange, Transport, TxOutcome},
    state_machine::groups::write_concurrently,
};

/// The message of a failure in which a read model lacks an event.
pub const MISSING_ROW: &str = "missing row";

const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A custom header on the events of orders, which an erasure must remove.
const PERSONAL: [(&str, &str); 1] = [("user", "s3cr3t")];
/// The name of each order's only timer.
const TIMER: &str = "raise";
const AUDIT: Audit<'_> = Audit::new("ada", "test repair");

fn order_id(order: usize) -> Uuid {
    Uuid::from_u128(1 + order as u128)
}

fn order_index(aggregate_id: &str) -> Option<usize> {
    (0..ORDERS).find(|order| order_id(*order).to_string() == aggregate_id)
}

/// Returns the key of the account that stands for a bill.
fn bill_id(order: usize, sequence: usize) -> i64 {
    i64::try_from(1_000 * (1 + order) + sequence).unwrap()
}

fn aggregate_id(key: Key) -> String {
    match key {
        Key::Order(order) => order_id(order).to_string(),
        Key::Bill { order, sequence } => bill_id(order, sequence).to_string(),
    }
}

fn order_cents(event: &OrderEvent) -> i64 {
    match event {
        OrderEvent::OrderPlaced(placed) => placed.total_cents,
        OrderEvent::OrderRaised(raised) => raised.by_cents,
        OrderEvent::OrderPaid(_) => 0,
    }
}

fn name(role: Role) -> &'static str {
    match role {
        Role::Billing => "billing",
        Role::Shipping => "shipping",
        Role::Mailing => "mailing",
        Role::Ledger => "ledger",
        Role::Totals => "totals",
    }
}

#[derive(Clone)]
enum AnyPublisher {
    Broker(MemoryBroker),
    Database(DatabaseTransport),
}

impl Publisher for AnyPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        match self {
            Self::Broker(broker) => broker.publish(event).await,
            Self::Database(inner) => inner.publish(event).await,
        }
    }

    fn destination(&self) -> Destination {
        match self {
            Self::Broker(broker) => broker.destination(),
            Self::Database(inner) => inner.destination(),
        }
    }
}

/// The relays' publisher, which can be unavailable or reject the events of selected orders.
#[derive(Clone)]
struct FaultyPublisher {
    inner: AnyPublisher,
    recorder: Recorder,
    rejects: Arc<[AtomicBool; ORDERS]>,
    is_down: Arc<AtomicBool>,
}

impl Publisher for FaultyPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        if self.is_down.load(Ordering::SeqCst) {
            return Err(PublishError::unavailable("broker is down"));
        }
        let order = order_index(&event.context.aggregate_id);
        let is_marker = [SKIPPED_EVENT, Erased::TYPE].contains(&event.event_type.as_str());
        if order.is_some_and(|order| self.rejects[order].load(Ordering::SeqCst)) && !is_marker {
            return Err(PublishError::rejected("order is rejected"));
        }
        self.inner.publish(event).await?;
        self.recorder.record(event);
        Ok(())
    }

    fn destination(&self) -> Destination {
        self.inner.destination()
    }
}

/// Fails unless the ledger has the row of the event that caused a bill.
async fn require_billed_row(bill_id: usize, tx: &Tx) -> Result<(), HandlerError> {
    let id = order_id(bill_id / 1_000 - 1);
    let sequence = bill_id % 1_000;
    let sql = format!(
        "SELECT 1 FROM read_models WHERE consumer = 'ledger' AND aggregate_id = '{id}' AND sequence = {sequence}"
    );
    let row = tx.query_one_raw(Statement::from_string(tx.get_database_backend(), sql)).await?;
    anyhow::ensure!(row.is_some(), "event {sequence} of order {id} has no row");
    Ok(())
}

/// The application code of the consumers and projections.
#[derive(Clone, Default)]
struct Application {
    /// One entry for each call of an external service.
    calls: Arc<Mutex<Vec<String>>>,
    /// The consumers whose handlers fail.
    broken: Arc<Mutex<BTreeSet<&'static str>>>,
    /// Whether each consumer's dependency is unavailable.
    outages: Arc<Mutex<BTreeMap<&'static str, bool>>>,
}

impl Application {
    async fn project(&self, cents: i64, delivery: &Delivery, tx: &Tx) -> Result<(), HandlerError> {
        let consumer = delivery.consumer();
        let id = delivery.aggregate_id();
        let sequence = delivery.aggregate_sequence();
        let sql = format!(
            "INSERT INTO read_models (consumer, aggregate_id, sequence, cents) \
             VALUES ('{consumer}', '{id}', {sequence}, {cents})"
        );
        tx.execute_unprepared(&sql).await?;
        if consumer == name(Role::Billing) {
            let bill = bill_id(order_index(id).unwrap(), usize::try_from(sequence).unwrap());
            Account::append(tx, bill, Credited { cents: 1 }).await?;
        }
        let is_broken = self.broken.lock().unwrap().contains(consumer);
        if is_broken {
            return Err(permanent(anyhow::anyhow!("the handler is broken")));
        }
        let is_unavailable = self.outages.lock().unwrap().get(consumer) == Some(&true);
        if is_unavailable { Err(unavailable("HTTP 503")) } else { Ok(()) }
    }

    async fn call(self, delivery: Delivery, effects: Effects) -> Result<(), HandlerError> {
        let call = format!("{} {} {}", delivery.consumer(), delivery.aggregate_id(), delivery.aggregate_sequence());
        let email = effects.idempotent("email", async move |_| {
            self.calls.lock().unwrap().push(call);
            Ok(())
        });
        Ok(email.await?)
    }

    fn add_effects<E: EventSet + Send + 'static>(&self, consumer: ConsumerBuilder) -> ConsumerBuilder {
        let application = self.clone();
        consumer.effects(move |_: E, delivery: Delivery, effects: Effects| application.call(delivery, effects))
    }

    fn add_handlers<K: HasHandlers>(
        &self,
        role: Role,
        has_batch_handlers: bool,
        mut consumer: ConsumerBuilder<K>,
    ) -> ConsumerBuilder<K> {
        if matches!(role, Role::Mailing | Role::Ledger) {
            let application = self.clone();
            consumer = consumer.on(async move |event: AccountEvent, delivery: Delivery, tx: &Tx| {
                if role == Role::Ledger {
                    require_billed_row(delivery.aggregate_id().parse().unwrap(), tx).await?;
                }
                let AccountEvent::Credited(credited) = event;
                application.project(credited.cents, &delivery, tx).await
            });
        }
        if role == Role::Mailing {
            return consumer;
        }
        let application = self.clone();
        // The ledger already has a handler, which excludes a batch handler.
        if has_batch_handlers && role != Role::Ledger {
            return consumer.on_batch(async move |events: Vec<(OrderEvent, Delivery)>, tx: &Tx| {
                for (event, delivery) in events {
                    application.project(order_cents(&event), &delivery, tx).await?;
                }
                Ok(())
            });
        }
        consumer.on(async move |event: OrderEvent, delivery: Delivery, tx: &Tx| {
            application.project(order_cents(&event), &delivery, tx).await
        })
    }
}

/// The observable state, as one line per row, event or call.
#[derive(Debug, Default, PartialEq, Eq)]
struct Snapshot {
    /// The consumer of each unacknowledged message and each unfinished catch-up.
    queued: Vec<String>,
    parked: Vec<String>,
    read_models: Vec<String>,
    effects: Vec<String>,
    log: Vec<String>,
    pending: Vec<String>,
    published: Vec<String>,
    totals: Vec<String>,
}

impl Snapshot {
    fn expected(reference: &Reference) -> Self {
        let mut all = Self::default();
        for (key, stream) in &reference.streams {
            let id = aggregate_id(*key);
            let event = |sequence: usize| format!("{id} {sequence}");
            all.log.extend((stream.cleaned + 1..=stream.events.len()).map(event));
            all.pending.extend((stream.published + 1..=stream.events.len()).map(event));
            all.published.extend((1..=stream.published).map(event));
            if matches!(key, Key::Order(_)) && !stream.events.is_empty() {
                all.totals.push(format!("{id} {}", stream.total_cents));
            }
        }
        for (role, subscriber) in &reference.subscribers {
            all.queued.extend(vec![name(*role).to_owned(); subscriber.queue.len()]);
            for (key, inbox) in &subscriber.inboxes {
                let prefix = format!("{} {}", name(*role), aggregate_id(*key));
                let effects = inbox.effects.iter().filter(|sequence| reference.has_effect(*role, **sequence));
                all.effects.extend(effects.map(|sequence| format!("{prefix} {sequence}")));
                all.read_models
                    .extend(inbox.rows.iter().map(|(sequence, cents)| format!("{prefix} {sequence} {cents}")));
                for sequence in inbox.parked.keys() {
                    let is_quarantined = inbox.is_quarantined && *sequence == inbox.position + 1;
                    let state = if is_quarantined { "quarantined" } else { "parked" };
                    all.parked.push(format!("{prefix} {sequence} {state}"));
                }
            }
        }
        all.normalized(reference)
    }

    /// Removes the differences that do not matter.
    fn normalized(mut self, reference: &Reference) -> Self {
        if reference.transport == Transport::Database {
            // Feed writers bypass the recorder. `pending` and `queued` show them.
            self.published.clear();
        }
        // A rebuild may leave pending events to a stopped projection, so tables are only compared while it is active.
        for (role, _) in reference.subscribers.iter().filter(|(_, subscriber)| !subscriber.is_active()) {
            self.parked.retain(|line| !line.starts_with(name(*role)));
            self.read_models.retain(|line| !line.starts_with(name(*role)));
        }
        for lines in
            [&mut self.queued, &mut self.parked, &mut self.effects, &mut self.log, &mut self.pending, &mut self.totals]
        {
            lines.sort();
        }
        // These sorts are stable, and keep the order within an aggregate.
        self.published.sort_by_cached_key(|line| line.split(' ').take(1).collect::<String>());
        self.read_models.sort_by_cached_key(|line| line.split(' ').take(2).collect::<String>());
        self
    }
}

/// Returns a line that occurs more often in `actual` than in `expected`.
fn excess<'a>(actual: &'a [String], expected: &[String]) -> Option<&'a String> {
    let count = |lines: &[String], line: &str| lines.iter().filter(|other| other.as_str() == line).count();
    actual.iter().find(|line| count(actual, line.as_str()) > count(expected, line.as_str()))
}

/// Returns retries that an outage of a few steps would outlast.
fn retries() -> RetryPolicy {
    RetryPolicy::default().backoff(Duration::from_millis(50), Duration::from_millis(200))
}

pub struct Pipeline {
    /// The running consumers, and whether they batch.
    consumers: BTreeMap<Role, (Consumer, bool)>,
    application: Application,
    publisher: FaultyPublisher,
    feed: DatabaseTransport,
    db: TestDb,
}

impl Pipeline {
    pub async fn new(kind: Kind, transport: Transport) -> Self {
        let db = TestDb::new(kind).await;
        db.create_table(order::Entity).await;
        let nth = db.by_kind("INTEGER PRIMARY KEY", "bigserial PRIMARY KEY", "bigint PRIMARY KEY AUTO_INCREMENT");
        let columns = "consumer text, aggregate_id text, sequence bigint, cents bigint";
        db.run(&format!("CREATE TABLE read_models (nth {nth}, {columns})")).await;
        if transport == Transport::Fanout {
            enable_fanout(&db).await;
        }
        let feed = DatabaseTransport::new(db.conn.clone());
        let inner = match transport {
            Transport::Broker | Transport::Fanout => AnyPublisher::Broker(MemoryBroker::default()),
            Transport::Database => AnyPublisher::Database(feed.clone()),
        };
        let publisher =
            FaultyPublisher { inner, recorder: Recorder::new(), rejects: Arc::default(), is_down: Arc::default() };
        Self { consumers: BTreeMap::new(), application: Application::default(), publisher, feed, db }
    }

    /// Runs `step`, which has already been applied to `reference`, and waits until both have the same state.
    pub async fn run(&mut self, reference: &Reference, step: Step) {
        timeout(TIMEOUT, Box::pin(self.execute(reference, step))).await.expect("the step did not finish");
        self.converge(reference).await;
        let with_timer = reference.streams.iter().filter(|(_, stream)| stream.timer.is_some());
        let expected: Vec<_> = with_timer.map(|(key, _)| aggregate_id(*key)).collect();
        assert_eq!(self.db.texts("SELECT aggregate_id FROM outbox_timers ORDER BY aggregate_id").await, expected);
        self.assert_erased(reference).await;
    }

    /// Checks that no personal data precedes an erasure in the log, or in a consumer that has received the erasure.
    async fn assert_erased(&self, reference: &Reference) {
        for order in (0..ORDERS).filter(|order| reference.order(*order).erased_at() > 0) {
            let id = order_id(order);
            let sequence = reference.order(order).erased_at();
            let earlier = format!("aggregate_id = '{id}' AND aggregate_sequence < {sequence}");
            let logged = format!("outbox_events WHERE {earlier} AND CAST(headers AS text)");
            let mut sources = vec![logged];
            for (role, subscriber) in reference.subscribers.iter().filter(|(_, subscriber)| subscriber.is_active()) {
                let inbox = subscriber.inboxes.get(&Key::Order(order));
                if inbox.is_some_and(|inbox| inbox.position >= sequence || inbox.parked.contains_key(&sequence)) {
                    let own = format!("consumer_name = '{}'", name(*role));
                    sources
                        .push(format!("outbox_consumer_parked WHERE {own} AND {earlier} AND CAST(envelope AS text)"));
                    sources.push(format!(
                        "outbox_consumer_repairs WHERE {own} AND aggregate_key LIKE '%/{id}' \
                         AND aggregate_sequence < {sequence} AND CAST(original AS text)"
                    ));
                }
            }
            for source in sources {
                self.db.until(&format!("SELECT count(*) FROM {source} LIKE '%s3cr3t%'"), 0).await;
            }
        }
    }

    async fn execute(&mut self, reference: &Reference, step: Step) {
        let db = self.db.conn.clone();
        match step {
            Step::Change { order, events, outcome } => {
                with_headers(PERSONAL, Box::pin(self.change(order_id(order), events, outcome))).await;
            }
            Step::Group { conflicts } => {
                let ids: Vec<Uuid> = (0..ORDERS).map(order_id).collect();
                with_headers(PERSONAL, Box::pin(write_concurrently(&self.db, &ids, conflicts))).await;
            }
            Step::Schedule { order } => with_headers(PERSONAL, Box::pin(self.schedule(order_id(order)))).await,
            Step::ChangeTimer { order, change } => self.change_timer(order_id(order), change).await,
            Step::SetRejecting { order, rejects } => self.publisher.rejects[order].store(rejects, Ordering::SeqCst),
            Step::Relay { lost_for } => {
                self.lose_for(lost_for);
                self.relay(reference).await;
                self.lose_for(None);
            }
            Step::Outage => {
                self.publisher.is_down.store(true, Ordering::SeqCst);
                let relay = long_lease_relay(&db, self.publisher.clone()).start().await.unwrap();
                relay.status().wait_for(|status| status.broker_unavailable).await.unwrap();
                relay.stop().await.unwrap();
                self.publisher.is_down.store(false, Ordering::SeqCst);
            }
            Step::Repair { order, repair } => {
                let sequence = reference.order(order).published + 1;
                let change = match repair {
                    Repair::Retry => Change::Retry,
                    Repair::Replace if sequence == 1 => {
                        replace_json("order.placed", 1, &json!({ "total_cents": REPLACED_CENTS }))
                    }
                    Repair::Replace => replace_json("order.raised", 1, &json!({ "by_cents": REPLACED_CENTS })),
                    Repair::Skip => Change::Skip,
                };
                self.repair(Target::Outbox, self.event_id(order, sequence).await, change).await;
            }
            Step::Erase { order } => self.erase(order_id(order)).await,
            Step::Cleanup => {
                Cleanup::older_than(Duration::ZERO).run(&db).await.unwrap();
            }
            Step::Replay => {
                let replay = Replay::publish(db, Selection::all(), self.publisher.inner.clone());
                replay.accept_gaps().run().await.unwrap();
            }
            Step::Join { role, batches, .. } | Step::Start { role, batches } => {
                self.start(reference, role, batches).await;
            }
            Step::Stop(role) => {
                self.stop(role).await;
            }
            Step::SetPaused { role, paused } => self.set_paused(role, paused).await,
            Step::SetUnavailable { role, unavailable } => {
                self.application.outages.lock().unwrap().insert(name(role), unavailable);
            }
            Step::Break(role) => {
                self.application.broken.lock().unwrap().insert(name(role));
            }
            Step::Fix { role, skips } => {
                // Deploys the fix. A new instance also finds the repairs without waiting for its next poll.
                let batches = self.stop(role).await;
                self.application.broken.lock().unwrap().remove(name(role));
                let target = Target::Consumer(name(role));
                for event in repair::list(&db, target, None, 1_000).await.unwrap() {
                    if event.reason == Reason::Quarantined {
                        self.repair(target, event.event_id, if skips { Change::Skip } else { Change::Retry }).await;
                    }
                }
                self.start(reference, role, batches).await;
            }
            Step::Rebuild(role) => {
                rebuild_running(&self.db, name(role)).await.unwrap();
            }
        }
    }

    async fn change(&self, id: Uuid, events: usize, outcome: TxOutcome) {
        let saved = Notify::new();
        let change = transact(&self.db.conn, async |tx: &Tx| {
            let (mut order, rest) = match Order::load_optional(tx, id).await? {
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

    async fn schedule(&self, id: Uuid) {
        let due = Utc::now() + TimeDelta::days(365);
        let saved = transact(&self.db.conn, async |tx: &Tx| {
            let mut order = Order::load(tx, id).await?;
            order.schedule_timer(TIMER, due, OrderRaised { by_cents: 1 });
            order.save(tx).await?;
            Ok::<(), Failed>(())
        });
        saved.await.unwrap();
    }

    async fn erase(&self, id: Uuid) {
        let erased = transact(&self.db.conn, async |tx: &Tx| {
            Order::erase(tx, id).await?;
            Ok::<(), Failed>(())
        });
        erased.await.unwrap();
        let timers = format!("SELECT count(*) FROM outbox_timers WHERE aggregate_id = '{id}'");
        assert_eq!(self.db.count(&format!("{timers} AND CAST(headers AS text) LIKE '%s3cr3t%'")).await, 0);
    }

    async fn change_timer(&self, id: Uuid, change: TimerChange) {
        let db = &self.db.conn;
        let timer_id = admin::unstable::timers::list(db, Some(&id.to_string()), None, 1).await.unwrap()[0].timer_id;
        let due = match change {
            TimerChange::OperatorCancel => return admin::unstable::timers::cancel(db, timer_id, AUDIT).await.unwrap(),
            TimerChange::OperatorFire => return admin::unstable::timers::fire(db, timer_id, AUDIT).await.unwrap(),
            TimerChange::Advance => Some(Utc::now() - TimeDelta::days(1)),
            TimerChange::Cancel | TimerChange::CancelAndRollBack => None,
        };
        let commits = change != TimerChange::CancelAndRollBack;
        let changed = transact(db, async |tx: &Tx| {
            match due {
                Some(due) => Order::schedule_timer_for(tx, id, TIMER, due, OrderRaised { by_cents: 1 }).await?,
                None => assert!(Order::cancel_timer_for(tx, id, TIMER).await?),
            }
            if commits { Ok(()) } else { Err(Failed::OnPurpose) }
        });
        let changed = changed.await;
        assert_eq!(changed.is_ok(), commits, "{changed:?}");
    }

    async fn event_id(&self, order: usize, sequence: usize) -> Uuid {
        let id = order_id(order);
        let sql = format!(
            "SELECT CAST(event_id AS text) FROM outbox_events \
             WHERE aggregate_id = '{id}' AND aggregate_sequence = {sequence}"
        );
        self.db.texts(&sql).await[0].parse().unwrap()
    }

    async fn repair(&self, target: Target<'_>, event_id: Uuid, change: Change) {
        EventRepair::new(target, event_id, change).apply(&self.db.conn, AUDIT).await.unwrap();
    }

    fn lose_for(&self, role: Option<Role>) {
        if let AnyPublisher::Broker(broker) = &self.publisher.inner {
            broker.lose_for(role.map(name));
        }
    }

    async fn relay(&self, reference: &Reference) {
        if let AnyPublisher::Database(inner) = &self.publisher.inner {
            let timers = Service::builder(self.db.conn.clone()).transport(inner.clone()).start().await.unwrap();
            self.converge(reference).await;
            return timers.stop().await.unwrap();
        }
        let relay = long_lease_relay(&self.db.conn, self.publisher.clone()).start().await.unwrap();
        self.converge(reference).await;
        let mut expected = Vec::new();
        for (key, stream) in reference.streams.iter().filter(|(_, stream)| stream.is_quarantined) {
            expected.push(format!("{} {}", aggregate_id(*key), stream.published + 1));
        }
        let holds = "SELECT sequence_id || ' ' || CAST(aggregate_sequence AS text) FROM outbox_holds \
                     WHERE state = 'quarantined' ORDER BY sequence_id";
        while self.db.texts(holds).await != expected {
            sleep(POLL_INTERVAL).await;
        }
        let counts = (reference.sent as u64, reference.quarantined as u64);
        let mut status = relay.status();
        status.wait_for(|status| status.caught_up && (status.published, status.quarantined) == counts).await.unwrap();
        relay.stop().await.unwrap();
    }

    fn projection(&self, reference: &Reference, role: Role) -> ProjectionBuilder {
        // All roles share one table.
        let mut builder = Projection::builder(self.db.conn.clone(), name(role))
            .unmanaged_tables()
            .allow_log_expiry()
            .order_by_aggregate();
        if !reference.reads_feed(role) {
            builder = builder.outbox(self.db.conn.clone());
        }
        let builder = match role {
            // A bill may wait for its row during any number of steps.
            Role::Ledger => builder.retries(retries().max_attempts(100_000)),
            _ => builder.retries(retries()).concurrency(4),
        };
        let builder = builder.reset(async move |tx: &Tx| {
            let sql = format!("DELETE FROM read_models WHERE consumer = '{}'", name(role));
            tx.execute_unprepared(&sql).await?;
            Ok(())
        });
        self.application.add_handlers(role, reference.has_batch_handlers, builder).into()
    }

    fn consumer(&self, reference: &Reference, role: Role) -> ConsumerBuilder {
        let start = if reference.subscribers[&role].from_now { StartFrom::Now } else { StartFrom::Beginning };
        let builder = Consumer::builder(self.db.conn.clone(), name(role)).start_from(start).retries(retries());
        let builder = match role {
            Role::Shipping if !reference.has_batch_handlers => self.application.add_effects::<OrderEvent>(builder),
            Role::Billing | Role::Shipping => self.application.add_effects::<OrderPlaced>(builder),
            Role::Mailing => self.application.add_effects::<AccountEvent>(builder),
            Role::Ledger | Role::Totals => return self.projection(reference, role).into(),
        };
        self.application.add_handlers(role, reference.has_batch_handlers, builder)
    }

    async fn start(&mut self, reference: &Reference, role: Role, batches: bool) {
        let builder = self.consumer(reference, role).batch_size(if batches { 16 } else { 1 });
        let consumer = match &self.publisher.inner {
            AnyPublisher::Broker(broker) if !reference.reads_feed(role) => {
                builder.start(broker.source()).await.unwrap()
            }
            _ => builder.start(self.feed.source()).await.unwrap(),
        };
        consumer
            .status()
            .wait_for(|status| status.health().ready && status.state() != ConsumerState::Standby)
            .await
            .unwrap();
        self.consumers.insert(role, (consumer, batches));
    }

    /// Pauses or resumes a consumer, and waits until its instance has noticed.
    async fn set_paused(&self, role: Role, paused: bool) {
        let is_changed = if paused {
            admin::unstable::pause_consumer(&self.db.conn, name(role), AUDIT).await
        } else {
            admin::unstable::resume_consumer(&self.db.conn, name(role), AUDIT).await
        };
        assert!(is_changed.unwrap());
        if let Some((consumer, _)) = self.consumers.get(&role) {
            consumer
                .status()
                .wait_for(|status| status.health().ready && (status.state() == ConsumerState::Paused) == paused)
                .await
                .unwrap();
        }
    }

    /// Stops a consumer, and returns whether it was batching.
    async fn stop(&mut self, role: Role) -> bool {
        let (consumer, batches) = self.consumers.remove(&role).unwrap();
        consumer.stop().await.unwrap();
        batches
    }

    /// Waits until the state is the expected one. Fails at once if an effect or event has happened that should not.
    async fn converge(&self, reference: &Reference) {
        // Ends before the timeout of a step that contains this wait, which could not show the difference.
        let deadline = Instant::now() + TIMEOUT * 5 / 6;
        let expected = Snapshot::expected(reference);
        loop {
            let actual = self.snapshot().await.normalized(reference);
            assert_eq!(excess(&actual.effects, &expected.effects), None, "unexpected effect");
            assert_eq!(excess(&actual.log, &expected.log), None, "unexpected event");
            if actual == expected {
                return;
            }
            let problem = excess(&expected.read_models, &actual.read_models).map_or("wrong state", |_| MISSING_ROW);
            assert!(Instant::now() < deadline, "{problem}: expected {expected:#?}, got {actual:#?}");
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns a consumer's name for each event of the feed after its stored position.
    ///
    /// Beside a relay, this includes events that the feed lacks, because the model does not predict when a relay adds
    /// them.
    async fn unread(&self) -> Vec<String> {
        let sql = "SELECT s.consumer_name || ' ' || CAST(f.head - s.next_position + p.not_in_feed AS text) \
                   FROM outbox_subscriptions s, (SELECT max(next_position) AS head FROM outbox_feed) f, \
                   (SELECT count(*) AS not_in_feed FROM outbox_pending, outbox_fanout WHERE NOT in_feed) p";
        let repeat = |row: String| {
            let (name, count) = row.split_once(' ').unwrap();
            vec![name.to_owned(); count.parse().unwrap()]
        };
        self.db.texts(sql).await.into_iter().flat_map(repeat).collect()
    }

    /// Reads the outstanding work first, so that the other fields include the results of any that has finished.
    async fn snapshot(&self) -> Snapshot {
        let parked = "SELECT consumer_name || ' ' || aggregate_id || ' ' || CAST(aggregate_sequence AS text) || \
                      CASE WHEN reason = 'quarantined' THEN ' quarantined' ELSE ' parked' END \
                      FROM outbox_consumer_parked";
        let rows = "SELECT consumer || ' ' || aggregate_id || ' ' || CAST(sequence AS text) || ' ' || \
                    CAST(cents AS text) FROM read_models ORDER BY nth";
        let log = self.db.log().await;
        let catching_up = catching_up(&self.db).await;
        let mut queued = self.unread().await;
        if let AnyPublisher::Broker(broker) = &self.publisher.inner {
            queued.extend(broker.queued());
        }
        queued.extend(catching_up);
        // A subscription prevents cleanup until shortly after its catch-up.
        let protecting = "SELECT consumer_name FROM outbox_subscriptions WHERE protected_at IS NOT NULL";
        queued.extend(self.db.texts(protecting).await);
        let parked = self.db.texts(parked).await;
        let read_models = self.db.texts(rows).await;
        let mut all = Snapshot { queued, parked, read_models, ..Snapshot::default() };
        for event in log {
            let line = format!("{} {}", event.aggregate_id, event.sequence);
            all.pending.extend(event.lane.map(|_| line.clone()));
            all.log.push(line);
        }
        for row in order::Entity::find().all(&self.db.conn).await.unwrap() {
            all.totals.push(format!("{} {}", row.id, row.total_cents));
        }
        for Envelope { context, .. } in self.publisher.recorder.log() {
            all.published.push(format!("{} {}", context.aggregate_id, context.aggregate_sequence));
        }
        all.effects.extend(self.application.calls.lock().unwrap().iter().cloned());
        all
    }
}
