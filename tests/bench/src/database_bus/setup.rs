//! Starts services on either transport, and checks what their consumers applied.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use outbox_runtime::{
    Delivery, Envelope, HandlerError, Service, Tx,
    consumer::ConsumerStatus,
    testing::LocalBus,
    transport::{DatabaseBus, Transport},
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbBackend, Schema, Statement, sqlx};

use crate::{
    database::{BenchDatabase, DatabaseKind},
    order,
    report::Side,
};

/// The name of a service's first consumer.
pub(super) const CONSUMER: &str = "bench0";
/// Enough for a consumer's default concurrency, its poller and its source.
pub(super) const CONNECTIONS: u32 = 20;

pub(crate) const CREATE_APPLIED: &str = "CREATE TABLE bench_applied (nth bigserial, aggregate_id text, \
    sequence bigint, applied_at timestamptz DEFAULT clock_timestamp())";

/// The consumers of a service.
#[derive(Clone, Copy, Debug)]
pub(super) struct Consumers {
    pub(super) count: u32,
    pub(super) batching: bool,
}

impl Consumers {
    pub(super) fn one(batching: bool) -> Self {
        Self { count: 1, batching }
    }

    pub(super) fn settings(self) -> &'static str {
        if self.batching { "batches of 64" } else { "default settings" }
    }

    /// Starts a service on `DatabaseBus`, or on `LocalBus` for the baseline, and waits until its sources are connected.
    pub(super) async fn start(self, db: &DatabaseConnection, side: Side) -> Result<Service> {
        match side {
            Side::Ours => Box::pin(self.start_on(db, DatabaseBus::new(db.clone()))).await,
            Side::Baseline => Box::pin(self.start_on(db, LocalBus::default())).await,
        }
    }

    async fn start_on(self, db: &DatabaseConnection, transport: impl Transport) -> Result<Service> {
        let names: Vec<String> = (0..self.count).map(|index| format!("bench{index}")).collect();
        let mut builder = Service::builder(db.clone(), transport);
        for name in &names {
            builder = builder
                .consumer(name, |consumer| if self.batching { consumer.batch_size(64) } else { consumer }.on(record));
        }
        let service = builder.start().await?;
        for name in &names {
            wait_for(&service, name, |status| status.source_connected && !status.catching_up).await?;
        }
        Ok(service)
    }

    /// Creates a database in which the consumers have run before, so that they receive later events live.
    pub(super) async fn database(self, side: Side) -> Result<BenchDatabase> {
        let database = BenchDatabase::create(DatabaseKind::Postgres).await?;
        database.conn.execute_unprepared(CREATE_APPLIED).await?;
        database.conn.execute(&Schema::new(DbBackend::Postgres).create_table_from_entity(order::Entity)).await?;
        if self.count > 0 {
            self.start(&database.conn, side).await?.stop().await?;
        }
        Ok(database)
    }
}

pub(crate) async fn record(_: Envelope, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let sql = "INSERT INTO bench_applied (aggregate_id, sequence) VALUES ($1, $2)";
    let values = [delivery.aggregate_id().to_owned().into(), delivery.aggregate_sequence().into()];
    tx.execute_raw(Statement::from_sql_and_values(DbBackend::Postgres, sql, values)).await?;
    Ok(())
}

pub(super) async fn wait_for(
    service: &Service,
    consumer: &str,
    condition: impl FnMut(&ConsumerStatus) -> bool,
) -> Result<()> {
    let mut status = service.status().consumer(consumer).context("unknown consumer")?;
    let reached = tokio::time::timeout(Duration::from_mins(2), status.wait_for(condition)).await;
    reached.context("the consumer made too little progress")?.context("the consumer has stopped")?;
    Ok(())
}

/// Returns the number of applied events. Fails if a single consumer skipped, repeated or reordered any.
pub(crate) async fn count_applied(database: &BenchDatabase) -> Result<u32> {
    let sql = "SELECT count(*), count(*) FILTER (WHERE sequence <> expected) FROM \
        (SELECT sequence, row_number() OVER (PARTITION BY aggregate_id ORDER BY nth) AS expected FROM bench_applied) a";
    let (applied, misplaced): (i64, i64) =
        sqlx::query_as(sql).fetch_one(database.conn.get_postgres_connection_pool()).await?;
    ensure!(misplaced == 0, "{misplaced} of {applied} events were applied out of sequence");
    Ok(u32::try_from(applied)?)
}

/// Returns the rate, in events per second, of the `events` events that were applied after the first `skipped`.
pub(crate) async fn applied_rate(database: &BenchDatabase, skipped: u32, events: u32) -> Result<f64> {
    let sql = "SELECT count(*), CAST(extract(epoch FROM max(applied_at) - min(applied_at)) AS double precision) \
        FROM (SELECT applied_at FROM bench_applied ORDER BY nth OFFSET $1 LIMIT $2) a";
    let query = sqlx::query_as(sql).bind(i64::from(skipped)).bind(i64::from(events));
    let (applied, seconds): (i64, f64) = query.fetch_one(database.conn.get_postgres_connection_pool()).await?;
    ensure!(applied == i64::from(events), "{applied} of {events} events were applied");
    Ok(f64::from(events) / seconds)
}
