//! Starts services on the database transport, and checks what their consumers applied.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use outbox_runtime::{
    consumer::{ConsumerState, ConsumerStatus},
    prelude::*,
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbBackend, Statement, sqlx};

use crate::{
    database::{BenchDatabase, DatabaseKind},
    order::{Placed, Raised},
};

/// The name of a service's first consumer.
pub(crate) const CONSUMER: &str = "bench0";
pub(crate) const TIMEOUT: Duration = Duration::from_mins(2);

pub(crate) const CREATE_APPLIED: &str = "CREATE TABLE bench_applied (nth bigserial, aggregate_id text, \
    sequence bigint, applied_at timestamptz DEFAULT clock_timestamp())";

/// An event that no aggregate in this program emits.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "bench.unrelated", version = 1)]
pub(crate) struct Unrelated {
    pub(crate) note: String,
}

/// The events that the consumers after the first one handle.
#[derive(Clone, Copy, Debug)]
pub(super) enum Others {
    /// Each consumer handles the events of a different aggregate.
    Aggregates,
    /// Another of the order's event types.
    Types,
}

/// The consumers of a service. Only the first handles [`Placed`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Consumers {
    pub(super) count: u32,
    pub(super) others: Others,
}

impl Consumers {
    pub(super) const ONE: Self = Self { count: 1, others: Others::Aggregates };

    pub(super) fn names(self) -> Vec<String> {
        (0..self.count).map(|index| format!("bench{index}")).collect()
    }

    /// Starts a service, and waits until its sources are connected.
    pub(super) async fn start(self, db: &DatabaseConnection, notify: bool) -> Result<Service> {
        let names = self.names();
        let mut builder = Service::builder(db.clone()).transport(DatabaseTransport::new(db.clone()).listen(notify));
        if notify {
            builder = builder.add_notifier(db.clone());
        }
        for name in &names {
            builder = builder.consumer(name, |consumer| match self.others {
                _ if name == CONSUMER => consumer.on(record::<Placed>),
                Others::Aggregates => consumer.aggregates([name.as_str()]).on(record::<Unrelated>),
                Others::Types => consumer.on(record::<Raised>),
            });
        }
        let service = builder.start().await?;
        for name in &names {
            wait_for(&service, name, |status| status.state() == ConsumerState::Running).await?;
        }
        Ok(service)
    }

    /// Creates a database in which the consumers have run before, so that they receive later events live.
    pub(super) async fn database(self) -> Result<BenchDatabase> {
        let database = BenchDatabase::with_orders(DatabaseKind::Postgres).await?;
        database.conn.execute_unprepared(CREATE_APPLIED).await?;
        self.start(&database.conn, false).await?.stop().await?;
        Ok(database)
    }
}

pub(crate) async fn record<E>(_: E, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let sql = "INSERT INTO bench_applied (aggregate_id, sequence) VALUES ($1, $2)";
    let values = [delivery.aggregate_id().to_owned().into(), delivery.aggregate_sequence().into()];
    tx.execute_raw(Statement::from_sql_and_values(DbBackend::Postgres, sql, values)).await?;
    Ok(())
}

pub(crate) async fn wait_for(
    service: &Service,
    consumer: &str,
    condition: impl FnMut(&ConsumerStatus) -> bool,
) -> Result<()> {
    let mut status = service.status().consumer(consumer).context("unknown consumer")?;
    let reached = tokio::time::timeout(TIMEOUT, status.wait_for(condition)).await;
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

/// Returns events per second, from the first event applied to the last.
pub(crate) async fn applied_rate(database: &BenchDatabase) -> Result<f64> {
    let sql = "SELECT CAST(count(*) / extract(epoch FROM max(applied_at) - min(applied_at)) AS double precision) \
        FROM bench_applied";
    Ok(sqlx::query_scalar::<_, f64>(sql).fetch_one(database.conn.get_postgres_connection_pool()).await?)
}
