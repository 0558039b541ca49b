//! What the processes of a line do, until they are killed.

use std::{collections::HashSet, env, fs::File, io::Write as _, sync::Mutex, time::Duration};

use outbox_runtime::{
    BoxPublisher, CleanupConfig, Consumer, DEFAULT_LANES, Delivery, Envelope, HandlerError, LocalBus, OrderPolicy,
    PublishError, Publisher, Relay, Retention, RetryPolicy, Source, Tx, TxPolicy,
    replay::{Replay, Selection},
    testing::{
        conformance::Broker as _,
        fault::{Fault, FaultGuard, Mutation, arm, enable_mutation},
    },
    transact,
};
use rand::Rng as _;
use sea_orm::{
    ConnectOptions, ConnectionTrait as _, Database, DatabaseConnection, Statement, sqlx::sqlite::SqliteJournalMode,
};
use sea_orm_migration::{MigrationTrait, MigratorTrait};
use uuid::Uuid;

use crate::{
    brokers::adapters::{Kafka, Nats, Rabbit, Redis},
    drill::say,
    fixtures::order::{Order, OrderEvent},
};

const AGGREGATES: u128 = 40;
/// More than two publish time-outs.
pub const REPLAY_LEASE: Duration = Duration::from_secs(13);

fn setting(name: &str) -> Option<String> {
    env::var(format!("OUTBOX_CHILD_{name}")).ok()
}

fn number(name: &str) -> Option<u64> {
    Some(setting(name)?.parse().unwrap())
}

/// Not a test: does nothing without its settings.
#[test]
#[ignore = "a program that other tests start"]
fn program() {
    let Some(role) = setting("ROLE") else { return };
    let _faults = setting("FAULTS").map(faults);
    if let Some(broken) = setting("BROKEN") {
        enable_mutation(mutation(&broken));
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(run(&role));
}

/// `point@nth`, and kills there.
fn faults(text: String) -> Vec<FaultGuard> {
    let one = |text: &str| {
        let (point, nth) = text.split_once('@').unwrap();
        arm(point.parse().unwrap(), Fault::Kill, nth.parse().unwrap())
    };
    text.split(',').map(one).collect()
}

pub fn mutation(name: &str) -> Mutation {
    let all = [
        Mutation::CompleteBeforePublish,
        Mutation::NoFence,
        Mutation::NoPolling,
        Mutation::SeparateInboxCommit,
        Mutation::OrderByTime,
        Mutation::CleanupByAge,
    ];
    all.into_iter().find(|mutation| format!("{mutation:?}") == name).unwrap()
}

async fn connect(url: String) -> DatabaseConnection {
    let mut options = ConnectOptions::new(url);
    options.max_connections(10).sqlx_logging(false);
    options.map_sqlx_sqlite_opts(|options| {
        options.journal_mode(SqliteJournalMode::Wal).busy_timeout(Duration::from_secs(30))
    });
    loop {
        // The server may be away.
        if let Ok(db) = Database::connect(options.clone()).await {
            return db;
        }
    }
}

async fn run(role: &str) {
    let producer = connect(setting("PRODUCER").unwrap()).await;
    match role {
        "writer" => Box::pin(write(&producer)).await,
        "relay" => relay(producer, publisher().await).await,
        "migrator" => {
            Tables::up(&producer, None).await.unwrap();
            say("done");
        }
        "replayer" => replay(producer, publisher().await).await,
        "consumer" => {
            let db = connect(setting("CONSUMER").unwrap()).await;
            let port = number("PORT").unwrap().try_into().unwrap();
            match &*setting("BROKER").unwrap() {
                "nats" => consume(db, Nats::at(port).source("orders").await.unwrap()).await,
                "kafka" => {
                    let part = number("PART").unwrap().try_into().unwrap();
                    consume(db, Kafka::at(&setting("DESTINATION").unwrap()).part(part)).await;
                }
                "rabbitmq" => {
                    let rabbit = Rabbit::at(port, &setting("DESTINATION").unwrap());
                    consume(db, rabbit.source("orders").await.unwrap()).await;
                }
                "redis" => consume(db, Redis::at(port).source("orders").await.unwrap()).await,
                other => panic!("{other}"),
            }
        }
        "all" => {
            let bus = LocalBus::new(["orders"]).unwrap();
            let source = bus.source("orders").unwrap();
            // The second takes half of what the first has.
            let second = async {
                while claimed(&producer).await < i64::from(DEFAULT_LANES) {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                relay(producer.clone(), bus.clone().boxed()).await;
            };
            let relays = async { tokio::join!(relay(producer.clone(), bus.clone().boxed()), second) };
            let writing = async {
                if setting("WRITES").is_some() {
                    Box::pin(write(&producer)).await;
                }
            };
            tokio::join!(relays, consume(producer.clone(), source), writing);
        }
        other => panic!("{other}"),
    }
}

async fn claimed(db: &DatabaseConnection) -> i64 {
    let lanes = "SELECT count(*) FROM outbox_lanes WHERE claimed_by IS NOT NULL";
    let found = db.query_one_raw(Statement::from_string(db.get_database_backend(), lanes)).await;
    found.ok().flatten().map_or(0, |row| row.try_get_by_index(0).unwrap())
}

struct Tables;
impl MigratorTrait for Tables {
    fn migrations() -> Vec<Box<dyn MigrationTrait>> {
        outbox_runtime::migrations()
    }
}

async fn publisher() -> BoxPublisher {
    let port = number("PORT").unwrap().try_into().unwrap();
    match &*setting("BROKER").unwrap() {
        "nats" => Nats::at(port).publisher().await.unwrap().boxed(),
        "kafka" => Kafka::at(&setting("DESTINATION").unwrap()).publisher().await.unwrap().boxed(),
        "rabbitmq" => Rabbit::at(port, &setting("DESTINATION").unwrap()).publisher().await.unwrap().boxed(),
        "redis" => Redis::at(port).publisher().await.unwrap().boxed(),
        other => panic!("{other}"),
    }
}

/// Places orders and raises them. Some changes are undone on purpose. What is done is written down twice, without this library: in the
/// transaction, and in a file when it is said to be committed.
async fn write(db: &DatabaseConnection) {
    let mut answered = File::options().append(true).create(true).open(setting("ANSWERED").unwrap()).unwrap();
    let answered = Mutex::new(&mut answered);
    let one = async || {
        loop {
            // The rhythm of a service; nothing is waited for.
            tokio::time::sleep(Duration::from_millis(20)).await;
            let (id, is_undone) = {
                let mut chance = rand::rng();
                (Uuid::from_u128(chance.random_range(1..=AGGREGATES)), chance.random_ratio(1, 10))
            };
            // Two may place it at once, a lock may be lost, the server may be away.
            let done: Result<Uuid, outbox_runtime::BoxError> = transact(db, TxPolicy::default(), async |tx| {
                let change = Uuid::new_v4();
                tx.execute_unprepared(&format!("INSERT INTO changes (id, aggregate_id) VALUES ('{change}', '{id}')"))
                    .await?;
                if let Some(mut order) = Order::find(tx, id).await? {
                    order.raise(1);
                    order.save(tx).await?;
                } else {
                    Order::place_as(id, 0).save(tx).await?;
                }
                if is_undone { Err("undone".into()) } else { Ok(change) }
            })
            .await;
            if let Ok(change) = done {
                answered.lock().unwrap().write_all(format!("{change}\n").as_bytes()).unwrap();
            }
        }
    };
    tokio::join!(one(), one(), one(), one());
}

/// Refuses some events when they come for the first time.
struct Moody {
    publisher: BoxPublisher,
    /// A hold that ends has the relay look, which would help one that does not poll.
    is_well: bool,
    seen: Mutex<HashSet<Uuid>>,
}

impl Publisher for Moody {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        if !self.is_well
            && event.context.aggregate_sequence % 7 == 3
            && self.seen.lock().unwrap().insert(event.context.event_id)
        {
            return Err(PublishError::rejected_retryable("not in the mood"));
        }
        self.publisher.publish(event).await
    }

    fn client_timeout(&self) -> Option<Duration> {
        self.publisher.client_timeout()
    }

    fn max_in_flight(&self) -> Option<usize> {
        self.publisher.max_in_flight()
    }
}

async fn relay(db: DatabaseConnection, publisher: BoxPublisher) {
    let is_well = setting("BROKEN").is_some_and(|broken| mutation(&broken) == Mutation::NoPolling);
    let publisher = std::sync::Arc::new(Moody { publisher, is_well, seen: Mutex::default() });
    let held = Duration::from_millis(number("HELD").unwrap_or(50));
    let relay = loop {
        let mut relay = Relay::builder(db.clone(), std::sync::Arc::clone(&publisher))
            .lease(Duration::from_secs(8))
            .publish_timeout(Duration::from_millis(6_200))
            .poll(Duration::from_millis(5), Duration::from_millis(200))
            .backoff(Duration::from_millis(20), Duration::from_millis(200))
            .retries(RetryPolicy::default().max_attempts(1_000).delays(held / 10, held));
        if let Some(millis) = number("RETENTION") {
            relay = relay
                .retention(Retention::For(Duration::from_millis(millis)))
                .cleanup_config(CleanupConfig::default().interval(Duration::from_millis(100)));
        }
        // The server may be away.
        if let Ok(relay) = relay.start().await {
            break relay;
        }
    };
    say(&format!("relay {}", relay.id()));
    std::future::pending::<()>().await;
}

async fn replay(db: DatabaseConnection, publisher: BoxPublisher) {
    let replay = match setting("RESUME") {
        None => Replay::to_publisher(db, Selection::all(), publisher),
        Some(id) => Replay::resume(db, id.parse().unwrap(), publisher),
    };
    let replay = replay.lease(REPLAY_LEASE).publish_timeout(Duration::from_millis(6_200));
    say(&format!("replay {}", replay.id()));
    let outcome = replay.run().await.unwrap();
    say(&format!("{outcome:?}"));
    say("done");
}

async fn consume(db: DatabaseConnection, source: impl Source) {
    // Nobody keeps a journal of what goes through the process alone. There an event that comes too early is put into quarantine.
    let order = if setting("BROKER").unwrap() == "local" { OrderPolicy::Reject } else { OrderPolicy::Ordered };
    let retries =
        RetryPolicy::default().max_attempts(1_000).delays(Duration::from_millis(5), Duration::from_millis(50));
    // With one transaction at a time, deliveries queue up and form batches.
    let (concurrency, batch) = number("BATCH").map_or((4, 1), |batch| (1, batch.try_into().unwrap()));
    let consumer =
        Consumer::builder(db, "orders").concurrency(concurrency).batch(batch).retries(retries).order(order).on(effect);
    say("consumer");
    let ended = consumer.run(source).await;
    panic!("{ended:?}");
}

async fn effect(_: OrderEvent, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let (id, sequence) = (delivery.aggregate_id(), delivery.aggregate_sequence());
    let is_batching = setting("BATCH").is_some();
    if is_batching {
        record_batch(tx).await?;
    }
    // A failure rolls back its whole batch, so failures must be rarer for some batches to commit.
    let failure_interval = if is_batching { 25 } else { 5 };
    tx.execute_unprepared(&format!("INSERT INTO effects (aggregate_id, sequence) VALUES ('{id}', {sequence})")).await?;
    // It is parked, and what follows it waits behind it.
    if sequence % failure_interval == 2 && delivery.attempt() == 1 { Err("not the first time".into()) } else { Ok(()) }
}

/// Adds a row to `batches` if this transaction has written inbox rows for several events that it has yet to apply.
async fn record_batch(tx: &Tx) -> Result<(), HandlerError> {
    let record = "INSERT INTO batches (size) SELECT size FROM \
        (SELECT (SELECT count(*) FROM processed_events) - (SELECT count(*) FROM effects) AS size) batch WHERE size > 1";
    tx.execute_unprepared(record).await?;
    Ok(())
}
