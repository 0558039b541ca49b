//! Baseline relay loop: reads a batch, publishes it and completes it with one statement.
//!
//! It has no leases, fencing, retries or graceful shutdown.

use std::{collections::HashMap, ops::RangeInclusive};

use anyhow::{Context as _, Result};
use chrono::{DateTime, Utc};
use futures_util::{TryStreamExt as _, stream::FuturesUnordered};
use outbox_runtime::{
    Envelope, EventContext,
    event::Headers,
    transport::{PublishError, Publisher as _},
};
use sea_orm::{
    ConnectionTrait as _, DatabaseConnection, DbBackend,
    sqlx::{self, AssertSqlSafe, FromRow, Row as _, postgres::PgRow, sqlite::SqliteRow, types::Json},
};
use uuid::Uuid;

use super::broker::FakeBroker;
use crate::database::BenchDatabase;

/// The table layout that the loop reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tables {
    /// The library's tables. Published events are deleted from the queue.
    Ours,
    /// A single table. Published events get a `published_at` timestamp.
    PublishedAt,
}

const CREATE_TABLE: &str = "CREATE TABLE hand_outbox ( \
      event_id uuid PRIMARY KEY, position bigint GENERATED ALWAYS AS IDENTITY, aggregate_type text NOT NULL, \
      aggregate_id text NOT NULL, aggregate_sequence bigint NOT NULL, event_type text NOT NULL, \
      schema_version integer NOT NULL, payload jsonb NOT NULL, headers jsonb NOT NULL, \
      occurred_at timestamptz NOT NULL, published_at timestamptz); \
    CREATE INDEX hand_outbox_unpublished ON hand_outbox (position) WHERE published_at IS NULL";
const COPY_LOG: &str = "INSERT INTO hand_outbox (event_id, aggregate_type, aggregate_id, aggregate_sequence, \
      event_type, schema_version, payload, headers, occurred_at) \
    SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, schema_version, payload, headers, \
      occurred_at FROM outbox_events ORDER BY event_id";

/// Copies the event log into the table for [`Tables::PublishedAt`].
pub(super) async fn fill(database: &BenchDatabase) -> Result<()> {
    for statement in ["DROP TABLE IF EXISTS hand_outbox", CREATE_TABLE, COPY_LOG, "VACUUM ANALYZE hand_outbox"] {
        database.conn.execute_unprepared(statement).await?;
    }
    // The caller runs `fill_queue` next, whose checkpoint also flushes this table.
    Ok(())
}

/// Publishes until the queue is empty and returns the number of events published.
pub(super) async fn drain(
    db: DatabaseConnection,
    tables: Tables,
    lanes: RangeInclusive<i16>,
    batch: u32,
    broker: FakeBroker,
) -> Result<u64> {
    let is_postgres = db.get_database_backend() == DbBackend::Postgres;
    // Inline the limit, because the planner has to guess the value of a parameter.
    let read = match tables {
        Tables::PublishedAt => format!(
            "SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, schema_version, payload, \
               headers, occurred_at FROM hand_outbox WHERE published_at IS NULL ORDER BY position LIMIT {batch}"
        ),
        Tables::Ours => {
            // Sort in index order.
            let (lanes, order) = if is_postgres {
                (format!(" AND p.lane BETWEEN {} AND {}", lanes.start(), lanes.end()), "p.lane, p.position")
            } else {
                (String::new(), "p.position")
            };
            format!(
                "SELECT e.event_id, e.aggregate_type, e.aggregate_id, e.aggregate_sequence, e.event_type, \
                   e.schema_version, e.payload, e.headers, e.occurred_at \
                 FROM outbox_pending p JOIN outbox_events e ON e.event_id = p.event_id \
                 WHERE NOT p.held{lanes} ORDER BY {order} LIMIT {batch}"
            )
        }
    };
    let complete = match tables {
        Tables::PublishedAt => "UPDATE hand_outbox SET published_at = now() WHERE event_id = ANY ($1)",
        Tables::Ours if is_postgres => "DELETE FROM outbox_pending WHERE event_id = ANY ($1)",
        Tables::Ours => "DELETE FROM outbox_pending WHERE event_id IN (SELECT value FROM json_each(?1))",
    };
    let mut published = 0;
    loop {
        let batch: Vec<Row> = if is_postgres {
            let pool = db.get_postgres_connection_pool();
            sqlx::query_as(AssertSqlSafe(&*read)).fetch_all(pool).await?
        } else {
            let pool = db.get_sqlite_connection_pool();
            sqlx::query_as(AssertSqlSafe(&*read)).fetch_all(pool).await?
        };
        if batch.is_empty() {
            return Ok(published);
        }
        publish_batch(&broker, &batch).await?;
        published += batch.len() as u64;
        let ids: Vec<Uuid> = batch.iter().map(|Row(event)| event.context.event_id).collect();
        if is_postgres {
            let pool = db.get_postgres_connection_pool();
            sqlx::query(complete).bind(ids).execute(pool).await?;
        } else {
            let pool = db.get_sqlite_connection_pool();
            sqlx::query(complete).bind(serde_json::to_string(&ids)?).execute(pool).await?;
        }
    }
}

/// Publishes sequentially if the broker has no delay. Otherwise publishes different aggregates concurrently.
async fn publish_batch(broker: &FakeBroker, batch: &[Row]) -> Result<(), PublishError> {
    if broker.ack_delay.is_zero() {
        for Row(event) in batch {
            broker.publish(event).await?;
        }
        return Ok(());
    }
    let mut queues: HashMap<&str, Vec<&Envelope>> = HashMap::new();
    for Row(event) in batch {
        queues.entry(&event.context.aggregate_id).or_default().push(event);
    }
    let mut in_flight = FuturesUnordered::new();
    for queue in queues.into_values() {
        // Match the relay's default in-flight limit.
        if in_flight.len() == 256 {
            in_flight.try_next().await?;
        }
        in_flight.push(publish_in_order(broker, queue));
    }
    in_flight.try_collect().await
}

async fn publish_in_order(broker: &FakeBroker, queue: Vec<&Envelope>) -> Result<(), PublishError> {
    for event in queue {
        broker.publish(event).await?;
    }
    Ok(())
}

struct Row(Envelope);

impl Row {
    fn new(context: EventContext, event_type: String, version: i32, payload: serde_json::Value) -> Self {
        let mut event = Envelope::new(event_type, u16::try_from(version).unwrap_or_default(), payload);
        event.context = context;
        Self(event)
    }
}

impl FromRow<'_, PgRow> for Row {
    fn from_row(row: &PgRow) -> sqlx::Result<Self> {
        let mut context = EventContext::default();
        context.event_id = row.try_get(0)?;
        context.aggregate_type = row.try_get(1)?;
        context.aggregate_id = row.try_get(2)?;
        context.aggregate_sequence = row.try_get(3)?;
        context.headers = row.try_get::<Json<Headers>, _>(7)?.0;
        context.occurred_at = row.try_get(8)?;
        Ok(Self::new(context, row.try_get(4)?, row.try_get(5)?, row.try_get(6)?))
    }
}

impl FromRow<'_, SqliteRow> for Row {
    fn from_row(row: &SqliteRow) -> sqlx::Result<Self> {
        let mut context = EventContext::default();
        let id: String = row.try_get(0)?;
        context.event_id = id.parse().map_err(|error| sqlx::Error::Decode(Box::new(error)))?;
        context.aggregate_type = row.try_get(1)?;
        context.aggregate_id = row.try_get(2)?;
        context.aggregate_sequence = row.try_get(3)?;
        context.headers = row.try_get::<Json<Headers>, _>(7)?.0;
        context.occurred_at = timestamp(row.try_get(8)?).map_err(|error| sqlx::Error::Decode(error.into()))?;
        Ok(Self::new(context, row.try_get(4)?, row.try_get(5)?, row.try_get(6)?))
    }
}

fn timestamp(micros: i64) -> Result<DateTime<Utc>> {
    DateTime::from_timestamp_micros(micros).context("timestamp out of range")
}
