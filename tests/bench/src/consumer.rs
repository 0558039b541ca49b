//! Compares a consumer with running its handler without an inbox. PostgreSQL only.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Instant,
};

use anyhow::{Context as _, Result, ensure};
use outbox_runtime::{Consumer, Delivery, Envelope, HandlerError, Incoming, RawEvent, Tx, prelude::*};
use sea_orm::{
    ConnectionTrait as _, DatabaseConnection, DbBackend, Statement,
    sqlx::{self, PgPool},
};
use tokio::{sync::mpsc, task::JoinSet};
use uuid::Uuid;

use crate::{
    cost::measure_cost,
    database::{BenchDatabase, DatabaseKind, connect_with},
    order::{OrderEvent, Raised},
    report::{Case, Goal, IS_SET, Measurement, RunOptions},
};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ConsumerArguments {
    /// Number of events per measurement.
    #[arg(long, default_value_t = 20_000, default_value_if("quick", IS_SET, "400"))]
    events: u32,
    /// Number of aggregates that the events are spread over.
    #[arg(long, default_value_t = 2_000, default_value_if("quick", IS_SET, "40"))]
    aggregates: u32,
    /// Number of deliveries processed concurrently.
    #[arg(long, default_value_t = 8)]
    concurrency: usize,
    /// Maximum number of deliveries per transaction in the batched case.
    #[arg(long, default_value_t = 100)]
    batch: usize,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Variant {
    Unbatched,
    Batched,
    Handwritten,
}

/// Creates the table that the handler writes to.
pub(crate) const CREATE_EFFECTS: &str = "CREATE TABLE bench_effects (event_id uuid PRIMARY KEY, by_cents bigint)";
const INSERT_EFFECT: &str = "INSERT INTO bench_effects (event_id, by_cents) VALUES ($1, $2)";

pub(crate) async fn run(arguments: &ConsumerArguments) -> Result<()> {
    let ConsumerArguments { events, aggregates, concurrency, batch, options } = arguments;
    let database = BenchDatabase::create(DatabaseKind::Postgres).await?;
    database.conn.execute_unprepared(CREATE_EFFECTS).await?;
    // Add one connection for the retry poller and one for the benchmark's queries.
    let db = connect_with(&database.url, u32::try_from(*concurrency)? + 2).await?;
    let description = format!("{events} events of {aggregates} aggregates, concurrency {concurrency}");
    let mut single =
        Case::new("consumer", format!("{description}, unbatched"), "events/s", Variant::Unbatched, "inbox and handler")
            .against(Variant::Handwritten, "handler only, handwritten", Goal::AtLeast(0.8));
    let name = format!("{description}, up to {batch} per transaction");
    let mut batched = Case::new("consumer", name, "events/s", Variant::Batched, "batched")
        .against(Variant::Unbatched, "unbatched", Goal::AtLeast(3.0))
        .against(Variant::Handwritten, "handler only, handwritten", Goal::ReportOnly);
    let run_once = async |variant| {
        database.clear(&["bench_effects", "processed_events", "consumer_positions"]).await?;
        database.checkpoint((*events).into()).await?;
        let log = generate_events(*events, *aggregates)?;
        measure_cost(&db, async || {
            let started = Instant::now();
            match variant {
                Variant::Unbatched => run_consumer(&db, log, *concurrency, 1).await?,
                Variant::Batched => run_consumer(&db, log, *concurrency, *batch).await?,
                Variant::Handwritten => run_handler_only(db.get_postgres_connection_pool(), log, *concurrency).await?,
            }
            Ok((f64::from(*events) / started.elapsed().as_secs_f64(), u64::from(*events)))
        })
        .await
    };
    for round in 0..options.round_count {
        let mut variants = [Variant::Unbatched, Variant::Batched, Variant::Handwritten];
        variants.rotate_left(round as usize % 3);
        for variant in variants {
            let measurement: Measurement = run_once(variant).await?;
            let sql = "SELECT count(*) FROM bench_effects";
            let effects: i64 = sqlx::query_scalar(sql).fetch_one(db.get_postgres_connection_pool()).await?;
            ensure!(effects == i64::from(*events), "{effects} of {events} events were applied, {variant:?}");
            single.record(variant, measurement);
            batched.record(variant, measurement);
        }
    }
    single.print(options);
    batched.print(options);
    db.close().await?;
    database.drop().await
}

/// Generates events, assigning them to aggregates round-robin.
pub(crate) fn generate_events(events: u32, aggregates: u32) -> Result<Vec<Envelope>> {
    let event = |index: u32| {
        let raised = Raised { by: index.into(), note: "a payload of an ordinary size".into() };
        let mut event = RawEvent::new(Raised::TYPE, Raised::VERSION, serde_json::to_value(raised)?);
        event.context.event_id = Uuid::now_v7();
        event.context.aggregate_type = "bench_order".into();
        event.context.aggregate_id = (index % aggregates).to_string();
        event.context.aggregate_sequence = (index / aggregates + 1).into();
        event.context.occurred_at = chrono::Utc::now();
        Ok(event.into())
    };
    (0..events).map(event).collect()
}

async fn run_consumer(db: &DatabaseConnection, log: Vec<Envelope>, concurrency: usize, batch: usize) -> Result<()> {
    // The consumer stops once this channel is closed and empty.
    let (broker, deliveries) = mpsc::channel(log.len());
    for event in log {
        broker.try_send(Incoming::new(event, async || Ok(()))).ok().context("delivery channel is full")?;
    }
    drop(broker);
    let consumer = Consumer::builder(db.clone(), "bench").concurrency(concurrency).batch(batch).on(record_effect);
    // Spawn the consumer as a service would. Otherwise its deliveries would run outside Tokio's worker threads.
    Ok(tokio::spawn(consumer.run(deliveries)).await??)
}

pub(crate) async fn record_effect(event: OrderEvent, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let OrderEvent::Raised(raised) = event else { return Ok(()) };
    let values = [delivery.event_id().into(), raised.by.into()];
    tx.execute_raw(Statement::from_sql_and_values(DbBackend::Postgres, INSERT_EFFECT, values)).await?;
    Ok(())
}

/// Runs the handler's transaction without deduplication or ordering.
async fn run_handler_only(pool: &PgPool, log: Vec<Envelope>, concurrency: usize) -> Result<()> {
    let log = Arc::new(Mutex::new(log.into_iter()));
    let mut tasks = JoinSet::new();
    for _ in 0..concurrency {
        let (log, pool) = (Arc::clone(&log), pool.clone());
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
