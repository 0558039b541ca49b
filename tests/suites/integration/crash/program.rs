//! The child processes of a crash case.

use std::{collections::HashSet, env, fs::File, io::Write as _, sync::Mutex, time::Duration};

use outbox_runtime::{
    Consumer, Delivery, Envelope, HandlerError, Projection, Relay, RetryPolicy, Tx,
    consumer::{ConsumerBuilder, ProjectionBuilder, kind::HasHandlers},
    replay::{Replay, Selection},
    retention::{CleanupConfig, Retention},
    testing::{
        conformance::Broker as _,
        fault::{Fault, FaultGuard, arm},
    },
    transact,
    transport::{BoxPublisher, DatabaseTransport, Destination, PublishError, Publisher, Source, StartFrom},
};
use outbox_test_support::{
    ConsumerBuilderExt as _,
    child::notify_parent,
    fixtures::{
        ledger::Booked,
        order::{Order, OrderEvent},
    },
};
use rand::Rng as _;
use sea_orm::{ConnectOptions, ConnectionTrait as _, Database, DatabaseConnection, sqlx::sqlite::SqliteJournalMode};
use uuid::Uuid;

use crate::brokers::adapters::{Kafka, Nats, Rabbit, Redis};

const AGGREGATES: u128 = 40;

fn setting(name: &str) -> Option<String> {
    env::var(format!("OUTBOX_CHILD_{name}")).ok()
}

fn numeric_setting(name: &str) -> Option<u64> {
    Some(setting(name)?.parse().unwrap())
}

/// Entry point of the child process. Does nothing unless `OUTBOX_CHILD_ROLE` is set.
#[test]
#[ignore = "runs as a child process of other tests"]
fn child_process() {
    let Some(role) = setting("ROLE") else { return };
    let _faults = setting("FAULTS").map(arm_faults);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(run(&role));
}

/// Parses a comma-separated list of `point@nth` and arms each point to abort the process on its nth occurrence.
fn arm_faults(text: String) -> Vec<FaultGuard> {
    let arm_one = |text: &str| {
        let (point, nth) = text.split_once('@').unwrap();
        arm(point.parse().unwrap(), Fault::Kill, nth.parse().unwrap())
    };
    text.split(',').map(arm_one).collect()
}

pub async fn connect(url: String) -> DatabaseConnection {
    connect_with(url, 10).await
}

pub async fn connect_with(url: String, connections: u32) -> DatabaseConnection {
    let mut options = ConnectOptions::new(url);
    options.max_connections(connections).sqlx_logging(false);
    options.map_sqlx_sqlite_opts(|options| {
        options.journal_mode(SqliteJournalMode::Wal).busy_timeout(Duration::from_secs(30))
    });
    loop {
        // Retry while the database is unavailable.
        if let Ok(db) = Database::connect(options.clone()).await {
            return db;
        }
    }
}

async fn run(role: &str) {
    let producer = connect(setting("PRODUCER").unwrap()).await;
    match role {
        "writer" => write(&producer).await,
        "relay" => relay(producer, publisher().await).await,
        "migrator" => {
            outbox_runtime::migrate(&producer).await.unwrap();
            notify_parent("done");
        }
        "replayer" => replay(producer, publisher().await).await,
        "consumer" => {
            let db = connect(setting("CONSUMER").unwrap()).await;
            let port = numeric_setting("PORT").unwrap().try_into().unwrap();
            match &*setting("BROKER").unwrap() {
                "database" => consume(db, database_transport(&producer).source()).await,
                "nats" => consume(db, Nats::at(port).source("orders").await.unwrap()).await,
                "kafka" => {
                    let instance = numeric_setting("INSTANCE").unwrap().try_into().unwrap();
                    consume(db, Kafka::at(&setting("DESTINATION").unwrap()).instance_source(instance)).await;
                }
                "rabbitmq" => {
                    let rabbit = Rabbit::at(port, &setting("DESTINATION").unwrap());
                    consume(db, rabbit.source("orders").await.unwrap()).await;
                }
                "redis" => consume(db, Redis::at(port).source("orders").await.unwrap()).await,
                other => panic!("{other}"),
            }
        }
        "reader" => {
            let source = database_transport(&producer).source();
            let result = consumer(producer).quarantine_gaps(true).run(source).await;
            panic!("{result:?}");
        }
        "all" => {
            let writing = async {
                if setting("WRITES").is_some() {
                    write(&producer).await;
                }
            };
            tokio::join!(consume(producer.clone(), database_transport(&producer).source()), writing);
        }
        other => panic!("{other}"),
    }
}

fn database_transport(db: &DatabaseConnection) -> DatabaseTransport {
    DatabaseTransport::new(db.clone()).lease(Duration::from_secs(3))
}

async fn publisher() -> BoxPublisher {
    let port = numeric_setting("PORT").unwrap().try_into().unwrap();
    match &*setting("BROKER").unwrap() {
        "nats" => Nats::at(port).publisher().await.unwrap().boxed(),
        "kafka" => Kafka::at(&setting("DESTINATION").unwrap()).publisher().await.unwrap().boxed(),
        "rabbitmq" => Rabbit::at(port, &setting("DESTINATION").unwrap()).publisher().await.unwrap().boxed(),
        "redis" => Redis::at(port).publisher().await.unwrap().boxed(),
        other => panic!("{other}"),
    }
}

/// Places and updates orders, deliberately rolling back some transactions.
///
/// Each change is recorded twice, independently of the outbox: in `changes` within the transaction, and in the commit
/// log after the commit returns.
async fn write(db: &DatabaseConnection) {
    let mut commit_log = File::options().append(true).create(true).open(setting("COMMIT_LOG").unwrap()).unwrap();
    let commit_log = Mutex::new(&mut commit_log);
    let writer = async || {
        loop {
            // Limit the write rate.
            tokio::time::sleep(Duration::from_millis(20)).await;
            let (id, rolls_back) = {
                let mut rng = rand::rng();
                (Uuid::from_u128(rng.random_range(1..=AGGREGATES)), rng.random_ratio(1, 10))
            };
            // Errors are expected: concurrent inserts of one order, lock conflicts and database outages.
            let result: Result<Uuid, outbox_runtime::BoxError> = transact(db, async |tx| {
                let change = Uuid::new_v4();
                tx.execute_unprepared(&format!("INSERT INTO changes (id, aggregate_id) VALUES ('{change}', '{id}')"))
                    .await?;
                if let Some(mut order) = Order::load_optional(tx, id).await? {
                    order.raise(1);
                    order.save(tx).await?;
                } else {
                    Order::place_as(id, 0).save(tx).await?;
                }
                if rolls_back { Err("deliberate rollback".into()) } else { Ok(change) }
            })
            .await;
            if let Ok(change) = result {
                commit_log.lock().unwrap().write_all(format!("{change}\n").as_bytes()).unwrap();
            }
        }
    };
    tokio::join!(writer(), writer(), writer(), writer());
}

/// Rejects the first attempt to publish some events.
struct FlakyPublisher {
    publisher: BoxPublisher,
    /// Disables the rejections. Releasing a hold triggers a scan, which would hide the `NoPolling` mutation.
    is_reliable: bool,
    seen: Mutex<HashSet<Uuid>>,
}

impl Publisher for FlakyPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        if !self.is_reliable
            && event.context.aggregate_sequence % 7 == 3
            && self.seen.lock().unwrap().insert(event.context.event_id)
        {
            return Err(PublishError::rejected_retryable("injected rejection"));
        }
        self.publisher.publish(event).await
    }

    fn destination(&self) -> Destination {
        self.publisher.destination()
    }

    fn max_in_flight(&self) -> Option<usize> {
        self.publisher.max_in_flight()
    }
}

async fn relay(db: DatabaseConnection, publisher: BoxPublisher) {
    // This bug needs only a setting. The patched library reads the names of the others from the same variable.
    let never_polls = setting("MUTATION").is_some_and(|name| name == "NoPolling");
    let [poll_min, poll_max] =
        if never_polls { [Duration::from_hours(24); 2] } else { [5, 200].map(Duration::from_millis) };
    let publisher = std::sync::Arc::new(FlakyPublisher { publisher, is_reliable: never_polls, seen: Mutex::default() });
    let max_retry_delay = Duration::from_millis(numeric_setting("MAX_RETRY_DELAY").unwrap_or(50));
    let relay = loop {
        let mut relay = Relay::builder(db.clone(), std::sync::Arc::clone(&publisher))
            .lease(Duration::from_secs(8))
            .publish_timeout(Duration::from_millis(6_200))
            .poll_interval(poll_min, poll_max)
            .backoff(Duration::from_millis(20), Duration::from_millis(200))
            .retries(RetryPolicy::default().max_attempts(1_000).backoff(max_retry_delay / 10, max_retry_delay));
        if setting("BESIDE_FEED").is_some() {
            relay = relay.beside_feed();
        }
        if let Some(millis) = numeric_setting("RETENTION") {
            relay = relay
                .retention(Retention::For(Duration::from_millis(millis)))
                .cleanup_config(CleanupConfig::default().interval(Duration::from_millis(100)));
        }
        // Retry while the database is unavailable.
        if let Ok(relay) = relay.start().await {
            break relay;
        }
    };
    notify_parent(&format!("relay {}", relay.id()));
    std::future::pending::<()>().await;
}

async fn replay(db: DatabaseConnection, publisher: BoxPublisher) {
    let replay = match setting("RESUME") {
        None => Replay::publish(db, Selection::all(), publisher),
        Some(point) => Replay::resume(db, point, publisher),
    };
    let replay = replay.publish_timeout(Duration::from_millis(6_200));
    let replay = replay.on_progress(|progress| notify_parent(&format!("replay {}", progress.resume_point)));
    let outcome = replay.run().await.unwrap();
    notify_parent(&format!("{outcome:?}"));
    notify_parent("done");
}

fn configure<K: HasHandlers>(builder: ConsumerBuilder<K>) -> ConsumerBuilder<K> {
    let retries =
        RetryPolicy::default().max_attempts(1_000).backoff(Duration::from_millis(5), Duration::from_millis(50));
    builder.lease(Duration::from_secs(3)).retries(retries).on(record_effect).on(record_booking)
}

/// The inbox is outside the producer's database, so the projection cannot keep the feed's order on any transport.
fn projection(db: DatabaseConnection, log: DatabaseConnection) -> ProjectionBuilder {
    configure(Projection::builder(db, "orders").table("effects").order_by_aggregate().outbox(log)).into()
}

fn consumer(db: DatabaseConnection) -> ConsumerBuilder {
    let consumer = configure(
        Consumer::builder(db, "orders").start_from(StartFrom::Beginning).quarantine_gaps(setting("REJECT").is_some()),
    );
    match numeric_setting("BATCH") {
        // With one transaction at a time, deliveries queue up and form batches.
        Some(batch) => consumer.concurrency(1).batch_size(batch.try_into().unwrap()),
        None => consumer.concurrency(4),
    }
}

async fn consume(db: DatabaseConnection, source: impl Source) {
    let consumer = if setting("PROJECTION").is_some() {
        ConsumerBuilder::from(projection(db, connect(setting("PRODUCER").unwrap()).await))
    } else {
        consumer(db)
    };
    notify_parent("consumer");
    let result = consumer.run(source).await;
    panic!("{result:?}");
}

async fn record_effect(_: OrderEvent, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let id = delivery.aggregate_id();
    let sequence = delivery.aggregate_sequence();
    let is_batching = setting("BATCH").is_some();
    if is_batching {
        record_batch(tx).await?;
        // The first backlog has a failing event in every aggregate, and the consumer then keeps up with the writer.
        // An occasional pause lets further deliveries queue up.
        if delivery.event_id().as_u128().is_multiple_of(16) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    // A failure rolls back its whole batch, so failures must be rarer for some batches to commit.
    let failure_interval = if is_batching { 25 } else { 5 };
    tx.execute_unprepared(&format!("INSERT INTO effects (aggregate_id, sequence) VALUES ('{id}', {sequence})")).await?;
    // The failure parks this event and blocks later events of its aggregate.
    if sequence % failure_interval == 2 && delivery.attempt() == 1 {
        Err(anyhow::anyhow!("injected failure on first attempt"))
    } else {
        Ok(())
    }
}

/// Records the ID of an event of the `ledger` sequence in place of its aggregate.
async fn record_booking(_: Booked, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    tx.execute_unprepared(&format!("INSERT INTO effects (aggregate_id) VALUES ('{}')", delivery.event_id())).await?;
    Ok(())
}

/// Adds a row to `batches` if this transaction has written inbox rows for several events that it has yet to apply.
async fn record_batch(tx: &Tx) -> Result<(), HandlerError> {
    let record = "INSERT INTO batches (size) SELECT size FROM \
        (SELECT (SELECT count(*) FROM outbox_consumer_processed) - (SELECT count(*) FROM effects) AS size) batch WHERE size > 1";
    tx.execute_unprepared(record).await?;
    Ok(())
}
