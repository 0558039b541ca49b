//! Compares a consumer with running its handler without an inbox. PostgreSQL only.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use outbox_runtime::{
    Consumer, Delivery, Envelope, HandlerError, Tx,
    consumer::{ConsumerError, permanent},
    prelude::*,
    transport::Incoming,
};
use sea_orm::{
    ConnectionTrait as _, DatabaseConnection, DbBackend, Statement,
    sqlx::{self, PgPool},
};
use tokio::{
    sync::{mpsc, oneshot},
    task::{JoinHandle, JoinSet},
};
use uuid::Uuid;

use crate::{
    cost::measure_cost,
    database::{BenchDatabase, DatabaseKind, connect_with},
    order::{OrderEvent, Raised},
    report::{Case, Goal, IS_SET, RunOptions, median},
};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ConsumerArguments {
    /// Number of events per measurement.
    #[arg(long, default_value_t = 20_000, default_value_if("quick", IS_SET, "400"))]
    events: u32,
    /// Number of aggregates that the events are spread over.
    #[arg(long, default_value_t = 2_000, default_value_if("quick", IS_SET, "40"))]
    aggregates: u32,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Variant {
    Batched,
    Default,
    Handwritten,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Workload {
    Insert,
    Slow,
    SharedRows,
    Failing,
}

/// The tables that a consumer fills.
const TABLES: &[&str] =
    &["bench_effects", "outbox_consumer_processed", "outbox_consumer_positions", "outbox_consumer_parked"];
/// Creates the table that the handler writes to.
pub(crate) const CREATE_EFFECTS: &str = "CREATE TABLE bench_effects (event_id uuid PRIMARY KEY, by_cents bigint)";
const INSERT_EFFECT: &str = "INSERT INTO bench_effects (event_id, by_cents) VALUES ($1, $2)";

/// The default of `ConsumerBuilder::concurrency`.
const CONCURRENCY: u32 = 16;

pub(crate) async fn run(arguments: &ConsumerArguments) -> Result<()> {
    let database = BenchDatabase::create(DatabaseKind::Postgres).await?;
    database.conn.execute_unprepared(CREATE_EFFECTS).await?;
    let totals = "CREATE TABLE bench_totals AS SELECT generate_series(0, 9) AS id, 0 AS total";
    database.conn.execute_unprepared(totals).await?;
    // Add one connection for the retry poller and one for the benchmark's queries.
    let db = connect_with(&database.url, CONCURRENCY + 2).await?;
    for workload in [Workload::Insert, Workload::Slow, Workload::SharedRows, Workload::Failing] {
        measure_rate(&database, &db, workload, arguments).await?;
    }
    let name = "median latency of a single event".to_owned();
    let mut case = Case::new("consumer", name, "µs", Variant::Batched, "batches of 64");
    case = case.against(Variant::Default, "batching turned off", Goal::AtMost(1.1));
    let run_once = async |variant| {
        database.clear(TABLES).await?;
        measure_latency(&db, variant, generate_events(arguments.events / 20, arguments.aggregates)?).await
    };
    case.measure(&arguments.options, run_once).await?;
    case.print(&arguments.options);
    db.close().await?;
    database.drop().await
}

async fn measure_rate(
    database: &BenchDatabase,
    db: &DatabaseConnection,
    workload: Workload,
    &ConsumerArguments { events, aggregates, ref options }: &ConsumerArguments,
) -> Result<()> {
    let (description, events, aggregates) = match workload {
        Workload::Insert => ("handler inserts a row", events, aggregates),
        Workload::Slow => ("handler takes 20 ms", events / 10, aggregates),
        Workload::SharedRows => ("handlers update 10 shared rows", events / 2, aggregates),
        // A failed event must not block later ones.
        Workload::Failing => ("1% of the events fail", events / 2, events),
    };
    let mut case = Case::new("consumer", description.into(), "events/s", Variant::Batched, "batches of 64");
    case = case.against(Variant::Default, "batching turned off", Goal::AtLeast(0.9));
    if workload == Workload::Insert {
        case = case.against(Variant::Handwritten, "handler only, no inbox", Goal::ReportOnly);
    }
    let pool = db.get_postgres_connection_pool();
    let run_once = async |variant| {
        database.clear(TABLES).await?;
        database.checkpoint(events.into()).await?;
        let log = generate_events(events, aggregates)?;
        let measurement = measure_cost(db, async || {
            let started = Instant::now();
            if variant == Variant::Handwritten {
                run_handler_only(pool, log).await?;
            } else {
                // The consumer stops once this channel is closed and empty.
                let (broker, deliveries) = mpsc::channel(log.len());
                for event in log {
                    broker.try_send(Incoming::new(event, async || Ok(()))).ok().context("delivery channel is full")?;
                }
                drop(broker);
                spawn_consumer(db, variant, workload, deliveries).await??;
            }
            Ok((f64::from(events) / started.elapsed().as_secs_f64(), u64::from(events)))
        })
        .await?;
        let effects: i64 = sqlx::query_scalar("SELECT count(*) FROM bench_effects").fetch_one(pool).await?;
        let expected = events - if workload == Workload::Failing { events / 100 } else { 0 };
        ensure!(effects == i64::from(expected), "{effects} of {expected} events were applied, {variant:?}");
        Ok(measurement)
    };
    case.measure(options, run_once).await?;
    case.print(options);
    Ok(())
}

/// Delivers one event at a time, and returns the median time until its acknowledgement.
async fn measure_latency(db: &DatabaseConnection, variant: Variant, log: Vec<Envelope>) -> Result<f64> {
    let (broker, deliveries) = mpsc::channel(1);
    let mut times = Vec::new();
    let consumer = spawn_consumer(db, variant, Workload::Insert, deliveries);
    for event in log {
        let (acknowledge, acknowledged) = oneshot::channel();
        let started = Instant::now();
        let incoming = Incoming::new(event, async move || {
            let _ = acknowledge.send(());
            Ok(())
        });
        broker.send(incoming).await.ok().context("consumer stopped")?;
        acknowledged.await?;
        times.push(started.elapsed().as_secs_f64() * 1e6);
    }
    drop(broker);
    consumer.await??;
    Ok(median(&times))
}

/// Generates events, assigning them to aggregates round-robin.
pub(crate) fn generate_events(events: u32, aggregates: u32) -> Result<Vec<Envelope>> {
    let event = |index: u32| {
        let raised = Raised { by: index.into(), note: "a payload of an ordinary size".into() };
        let mut event = Envelope::new(Raised::TYPE, Raised::VERSION, serde_json::to_value(raised)?);
        event.context.event_id = Uuid::now_v7();
        event.context.aggregate_type = "bench_order".into();
        event.context.aggregate_id = (index % aggregates).to_string();
        event.context.aggregate_sequence = (index / aggregates + 1).into();
        event.context.occurred_at = chrono::Utc::now();
        Ok(event)
    };
    (0..events).map(event).collect()
}

/// Spawns the consumer as a service would. Otherwise its deliveries would run outside Tokio's worker threads.
fn spawn_consumer(
    db: &DatabaseConnection,
    variant: Variant,
    workload: Workload,
    deliveries: mpsc::Receiver<Incoming>,
) -> JoinHandle<Result<(), ConsumerError>> {
    let consumer =
        Consumer::builder(db.clone(), "bench").on(async move |event: Raised, delivery: Delivery, tx: &Tx| {
            match workload {
                Workload::Insert => {}
                Workload::Slow => tokio::time::sleep(Duration::from_millis(20)).await,
                Workload::SharedRows => {
                    let sql = "UPDATE bench_totals SET total = total + 1 WHERE id = abs(hashint8($1)) % 10";
                    tx.execute_raw(Statement::from_sql_and_values(DbBackend::Postgres, sql, [event.by.into()])).await?;
                }
                Workload::Failing => ensure!(event.by % 100 != 99, permanent("injected failure")),
            }
            record_effect(OrderEvent::Raised(event), delivery, tx).await
        });
    tokio::spawn(if variant == Variant::Batched { consumer.batch_size(64) } else { consumer }.run(deliveries))
}

pub(crate) async fn record_effect(event: OrderEvent, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let OrderEvent::Raised(raised) = event else { return Ok(()) };
    let values = [delivery.event_id().into(), raised.by.into()];
    tx.execute_raw(Statement::from_sql_and_values(DbBackend::Postgres, INSERT_EFFECT, values)).await?;
    Ok(())
}

/// Runs the handler's transaction without deduplication or ordering.
async fn run_handler_only(pool: &PgPool, log: Vec<Envelope>) -> Result<()> {
    let log = Arc::new(Mutex::new(log.into_iter()));
    let mut tasks = JoinSet::new();
    for _ in 0..CONCURRENCY {
        let log = Arc::clone(&log);
        let pool = pool.clone();
        tasks.spawn(async move {
            let next = || log.lock().unwrap_or_else(PoisonError::into_inner).next();
            while let Some(event) = next() {
                let raised: Raised = serde_json::from_value(event.payload).context("cannot decode payload")?;
                let mut tx = pool.begin().await?;
                sqlx::query(INSERT_EFFECT).bind(event.context.event_id).bind(raised.by).execute(&mut *tx).await?;
                tx.commit().await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(done) = tasks.join_next().await {
        done??;
    }
    Ok(())
}
