//! Randomized test of INV-1 to INV-5. Concurrent writers commit, roll back and are cancelled, while relays and
//! consumers restart and events are delivered twice.

use std::{
    collections::{BTreeMap, HashSet},
    env,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use outbox_runtime::{
    Consumer, Delivery, Envelope, Relay, RetryPolicy, Tx, TxError,
    aggregate::TxPolicy,
    consumer::ConsumerStatus,
    relay::DEFAULT_LANES,
    replay::{Replay, Selection},
    testing::LocalTransport,
    transact_with,
    transport::{DatabaseTransport, Destination, PublishError, Publisher, StartFrom, Transport},
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Failed, Kind, TestDb,
    consumer::register,
    drop_after,
    fixtures::{
        self,
        order::{Order, OrderEvent},
    },
    load::report,
    relay::{fast_relay, pending, save_orders},
};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbErr, Statement, Value};
use tokio::{sync::watch, task::JoinHandle};
use uuid::Uuid;

const AGGREGATES: usize = 10;
const WRITERS: usize = 32;
/// Relays and consumers restart between phases.
const PHASES: usize = 4;
const CONSUMERS: [&str; 2] = ["billing", "loyalty"];

/// Duplicates every third publish, and reports every fifth as failed after delivering it.
struct DuplicatingPublisher<P> {
    transport: P,
    count: AtomicU64,
}

impl<P: Publisher> Publisher for DuplicatingPublisher<P> {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        self.transport.publish(event).await?;
        let nth = self.count.fetch_add(1, Ordering::SeqCst);
        if nth.is_multiple_of(3) {
            self.transport.publish(event).await?;
        }
        if nth % 5 == 4 { Err(PublishError::unavailable("acknowledgement lost")) } else { Ok(()) }
    }

    fn destination(&self) -> Destination {
        self.transport.destination()
    }
}

/// Inserts one row per call, so that an event applied twice shows up as two rows.
async fn record_effect(consumer: &str, delivery: &Delivery, tx: &Tx) -> Result<(), DbErr> {
    let backend = tx.get_database_backend();
    let sql = match backend {
        sea_orm::DbBackend::Postgres => "INSERT INTO effects (consumer, aggregate_id, sequence) VALUES ($1, $2, $3)",
        _ => "INSERT INTO effects (consumer, aggregate_id, sequence) VALUES (?, ?, ?)",
    };
    let values: [Value; 3] = [consumer.into(), delivery.aggregate_id().into(), delivery.aggregate_sequence().into()];
    tx.execute_raw(Statement::from_sql_and_values(backend, sql, values)).await?;
    Ok(())
}

struct RunningConsumer {
    task: JoinHandle<()>,
    status: watch::Receiver<ConsumerStatus>,
}

fn start_consumers(db: &DatabaseConnection, transport: &impl Transport) -> [RunningConsumer; 2] {
    CONSUMERS.map(|name| {
        let consumer = Consumer::builder(db.clone(), name)
            .start_from(StartFrom::Beginning)
            .retries(
                RetryPolicy::default().max_attempts(50).backoff(Duration::from_millis(5), Duration::from_millis(50)),
            )
            .concurrency(4)
            // Reordering in the consumer would hide ordering bugs in the relay.
            .quarantine_gaps(true)
            .batch_size(16)
            .on(async move |_: OrderEvent, delivery: Delivery, tx: &Tx| {
                record_effect(name, &delivery, tx).await?;
                // Every seventh event fails its first attempt after writing its effect.
                if delivery.aggregate_sequence() % 7 == 3 && delivery.attempt() == 1 {
                    anyhow::bail!("first attempt fails");
                }
                Ok(())
            });
        let source = transport.source(name).unwrap();
        let status = consumer.status();
        let task = tokio::spawn(async move {
            consumer.run(source).await.unwrap();
        });
        RunningConsumer { task, status }
    })
}

async fn drop_consumers(consumers: [RunningConsumer; 2]) {
    for RunningConsumer { task, .. } in consumers {
        task.abort();
        // Wait for the task to drop its source, which detaches the consumer from the transport.
        assert!(task.await.unwrap_err().is_cancelled());
    }
}

async fn start_relays(pool: &DatabaseConnection, transport: &impl Transport) -> [Relay; 2] {
    let publisher = || DuplicatingPublisher { transport: transport.publisher().unwrap(), count: AtomicU64::new(0) };
    [fast_relay(pool, publisher()).start().await.unwrap(), fast_relay(pool, publisher()).start().await.unwrap()]
}

/// A writer's events, grouped by transaction outcome.
#[derive(Default)]
struct Ledger {
    committed: HashSet<Uuid>,
    unknown: HashSet<Uuid>,
    rolled_back: HashSet<Uuid>,
}

#[derive(Clone, Copy, Debug)]
struct WritePlan {
    aggregate: usize,
    by: i64,
    /// Rolls back by returning an error (`true`) or by running an invalid statement (`false`).
    roll_back: Option<bool>,
    /// Cancels the transaction with these arguments to `drop_after`.
    cancel: Option<(usize, bool)>,
}

impl WritePlan {
    fn random(rng: &mut StdRng) -> Self {
        Self {
            aggregate: rng.random_range(0..AGGREGATES),
            by: rng.random_range(1..100),
            roll_back: rng.random_ratio(1, 3).then(|| rng.random()),
            cancel: rng.random_ratio(1, 10).then(|| (rng.random_range(1..40), rng.random())),
        }
    }

    async fn run(self, db: &DatabaseConnection, ids: &[Uuid], ledger: &Mutex<Ledger>) {
        // The event of the current attempt. Earlier attempts were rolled back.
        let current = Mutex::new(None);
        let work = transact_with(db, TxPolicy::default().max_attempts(30), async |tx| {
            let mut order = Order::load(tx, ids[self.aggregate]).await?;
            order.raise(self.by);
            let before = current.lock().unwrap().replace(order.pending()[0].event_id());
            ledger.lock().unwrap().rolled_back.extend(before);
            order.save(tx).await?;
            match self.roll_back {
                Some(true) => Err(Failed::OnPurpose),
                Some(false) => Ok(tx.execute_unprepared("SELECT nothing FROM nowhere").await.map(drop)?),
                None => Ok(()),
            }
        });
        let outcome = match self.cancel {
            Some((polls, linger)) => drop_after(polls, linger, work).await,
            None => Some(work.await),
        };
        let event = current.lock().unwrap().take();
        let ledger = &mut *ledger.lock().unwrap();
        match outcome {
            Some(Ok(())) => {
                assert!(self.roll_back.is_none(), "{self:?}");
                ledger.committed.extend(event);
            }
            None | Some(Err(Failed::Tx(TxError::Commit(_)))) => ledger.unknown.extend(event),
            Some(Err(error)) => {
                assert!(self.roll_back.is_some(), "{self:?}: {error}");
                ledger.rolled_back.extend(event);
            }
        }
    }
}

/// Paces the writers so that every phase has writes.
#[derive(Clone)]
struct Progress {
    phase: watch::Sender<usize>,
    done: watch::Sender<usize>,
}

impl Progress {
    fn writers(
        &self,
        db: &DatabaseConnection,
        ids: &[Uuid],
        rounds: usize,
        seeds: &mut StdRng,
    ) -> Vec<JoinHandle<Ledger>> {
        let writer = |mut rng: StdRng| {
            let db = db.clone();
            let ids = ids.to_vec();
            let progress = self.clone();
            async move {
                let ledger = Mutex::default();
                let mut phase = progress.phase.subscribe();
                for round in 0..rounds {
                    phase.wait_for(|phase| *phase >= round * PHASES / rounds).await.unwrap();
                    WritePlan::random(&mut rng).run(&db, &ids, &ledger).await;
                    progress.done.send_modify(|done| *done += 1);
                }
                ledger.into_inner().unwrap()
            }
        };
        (0..WRITERS).map(|_| tokio::spawn(writer(StdRng::seed_from_u64(seeds.random())))).collect()
    }
}

async fn create_effects_table(db: &TestDb) {
    let key = db.by_kind(
        "INTEGER PRIMARY KEY AUTOINCREMENT",
        "bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY",
        "bigint AUTO_INCREMENT PRIMARY KEY",
    );
    db.run(&format!("CREATE TABLE effects (nth {key}, consumer text, aggregate_id text, sequence bigint)")).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn invariants_hold_under_cancellation_restarts_and_duplicates(db: TestDb) {
    // Relays and consumers use a separate pool.
    let pool = db.connect().await;
    run_scenario(&db, &pool, &LocalTransport::new(CONSUMERS).unwrap(), true).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn invariants_hold_with_the_database_transport(db: TestDb) {
    let pool = db.connect().await;
    let transport = DatabaseTransport::new(pool.clone());
    for consumer in CONSUMERS {
        register(&db, consumer, transport.source()).await;
    }
    run_scenario(&db, &pool, &transport, false).await;
}

/// Runs the scenario. The seed determines the workload, but not the task interleaving.
async fn run_scenario(db: &TestDb, pool: &DatabaseConnection, transport: &impl Transport, has_relays: bool) {
    let seed = env::var("OUTBOX_TEST_SEED").map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    report(&format!("OUTBOX_TEST_SEED={seed}"));
    let mut rng = StdRng::seed_from_u64(seed);
    fixtures::create_tables(db).await;
    create_effects_table(db).await;
    let ids = save_orders(db, AGGREGATES, 1).await;
    let rounds = if db.kind == Kind::Sqlite { 12 } else { 40 };
    let progress = Progress { phase: watch::Sender::new(0), done: watch::Sender::new(0) };
    let writers = progress.writers(&db.connect_with(24).await, &ids, rounds, &mut rng);

    let mut consumers = start_consumers(pool, transport);
    let mut relays = if has_relays { Some(start_relays(pool, transport).await) } else { None };
    for phase in 1..PHASES {
        // Restart halfway through the writes of the current phase.
        let middle = WRITERS * rounds * (2 * phase - 1) / (2 * PHASES);
        progress.done.subscribe().wait_for(|done| *done >= middle).await.unwrap();
        if let Some(relays) = &relays {
            let [mut one, mut other] = relays.each_ref().map(Relay::status);
            tokio::select! {
                published = one.wait_for(|status| status.published >= 10) => drop(published.unwrap()),
                published = other.wait_for(|status| status.published >= 10) => drop(published.unwrap()),
            }
        } else {
            consumers[0].status.wait_for(|status| status.applied >= 10).await.unwrap();
            // Without a relay, a replay provides the duplicates.
            let replay = Replay::publish(pool.clone(), Selection::all(), transport.publisher().unwrap());
            replay.accept_gaps().run().await.unwrap();
        }
        let consumers_first = rng.random();
        if consumers_first {
            drop_consumers(consumers).await;
            drop(relays);
        } else {
            drop(relays);
            drop_consumers(consumers).await;
        }
        consumers = start_consumers(pool, transport);
        relays = if has_relays { Some(start_relays(pool, transport).await) } else { None };
        progress.phase.send_replace(phase);
    }
    let mut all = Ledger::default();
    for writer in writers {
        let ledger = writer.await.unwrap();
        all.committed.extend(ledger.committed);
        all.unknown.extend(ledger.unknown);
        all.rolled_back.extend(ledger.rolled_back);
    }
    assert!(all.committed.len() > WRITERS * rounds / 3 && all.rolled_back.len() > WRITERS * rounds / 10);
    wait_until_applied(db, &mut consumers).await;
    if let Some(relays) = &relays {
        wait_until_caught_up(relays).await;
    }
    assert_eq!(pending(db).await, 0);
    for relay in relays.into_iter().flatten() {
        relay.stop().await.unwrap();
    }
    verify_log(db, &ids, &all).await;
    verify_effects(db, &ids).await;
    drop_consumers(consumers).await;
}

/// Waits until the relays hold every lane and have caught up.
///
/// `caught_up` covers only a relay's own lanes. A dropped relay keeps its lanes, and any events that it published
/// without completing them, until its lease expires.
async fn wait_until_caught_up(relays: &[Relay; 2]) {
    let mut statuses = relays.each_ref().map(Relay::status);
    loop {
        let [one, other] = statuses.each_mut().map(|status| status.borrow_and_update().clone());
        if one.caught_up && other.caught_up && one.lanes + other.lanes == usize::from(DEFAULT_LANES) {
            return;
        }
        let [one, other] = &mut statuses;
        tokio::select! {
            changed = one.changed() => changed.unwrap(),
            changed = other.changed() => changed.unwrap(),
        }
    }
}

/// Waits until both consumers have applied every event.
async fn wait_until_applied(db: &TestDb, consumers: &mut [RunningConsumer; 2]) {
    let [RunningConsumer { status: one, .. }, RunningConsumer { status: other, .. }] = consumers;
    loop {
        for status in [&mut *one, &mut *other] {
            let status = *status.borrow_and_update();
            assert_eq!((status.quarantined, status.conflicts, status.write_errors), (0, 0, 0), "{status:?}");
        }
        // An effect that this query misses changes the status afterwards, so no wakeup is lost.
        if db.rows("effects").await >= 2 * db.rows("outbox_events").await
            && db.rows("outbox_consumer_parked").await == 0
        {
            return;
        }
        tokio::select! {
            changed = one.changed() => changed.unwrap(),
            changed = other.changed() => changed.unwrap(),
        }
    }
}

/// Checks that the log has all committed and no rolled-back events, and that each row matches the sum of its events.
async fn verify_log(db: &TestDb, ids: &[Uuid], all: &Ledger) {
    let log = db.log().await;
    let stored: HashSet<Uuid> = log.iter().map(|event| event.event_id.parse().unwrap()).collect();
    let placed: HashSet<Uuid> =
        log.iter().filter(|event| event.sequence == 1).map(|event| event.event_id.parse().unwrap()).collect();
    assert_eq!(placed.len(), ids.len());
    assert!(all.committed.is_subset(&stored), "a committed event is missing");
    assert!(all.rolled_back.is_disjoint(&stored), "a rolled-back event is stored");
    assert!(
        stored.difference(&placed).all(|id| all.committed.contains(id) || all.unknown.contains(id)),
        "a stored event was never emitted"
    );
    let mut folded: BTreeMap<String, (i64, i64)> = BTreeMap::new();
    for event in &log {
        let (last, total) = folded.entry(event.aggregate_id.clone()).or_default();
        *last += 1;
        assert_eq!(event.sequence, *last, "{event:?}");
        if let OrderEvent::OrderRaised(raised) = event.decode().remove(0) {
            *total += raised.by_cents;
        }
    }
    for id in ids {
        let literal = match db.kind {
            Kind::Postgres => format!("'{id}'"),
            Kind::Sqlite | Kind::MariaDb => format!("x'{}'", id.simple()),
        };
        let row = db.count(&format!("SELECT CAST(total_cents AS bigint) FROM orders WHERE id = {literal}")).await;
        assert_eq!(row, folded[&id.to_string()].1);
    }
}

/// Checks that each consumer applied every event exactly once and in order.
async fn verify_effects(db: &TestDb, ids: &[Uuid]) {
    let rows = db
        .texts("SELECT consumer || '/' || aggregate_id || '/' || CAST(sequence AS text) FROM effects ORDER BY nth")
        .await;
    let mut effects: BTreeMap<(String, String), Vec<i64>> = BTreeMap::new();
    for row in &rows {
        let parts: Vec<&str> = row.split('/').collect();
        effects.entry((parts[0].into(), parts[1].into())).or_default().push(parts[2].parse().unwrap());
    }
    assert_eq!(effects.len(), 2 * ids.len());
    for ((consumer, aggregate), sequences) in effects {
        let events = db.count(&format!("SELECT count(*) FROM outbox_events WHERE aggregate_id = '{aggregate}'")).await;
        let expected: Vec<i64> = (1..=events).collect();
        assert_eq!(sequences, expected, "{consumer} saw {aggregate} out of order, twice or not at all");
    }
    assert_eq!(rows.len(), 2 * usize::try_from(db.rows("outbox_events").await).unwrap());
}
