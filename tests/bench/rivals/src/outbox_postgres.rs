//! Adapter for `outbox-core` with `outbox-postgres`, following their documentation.

use std::sync::Arc;

use async_trait::async_trait;
use outbox_core::{Event, NoIdempotency, OutboxConfig, OutboxError, OutboxManagerBuilder, OutboxService, Transport};
use outbox_postgres::{PostgresOutbox, PostgresWriter};
use sqlx::{PgPool, Postgres, Transaction};
use tokio::sync::watch;

use crate::{
    Result, Rival,
    broker::{Broker, Placed},
};

/// The schema that the crate requires. It has no migration API.
const TABLES: &str = "\
    CREATE TYPE status AS ENUM ('Pending', 'Processing', 'Sent'); \
    CREATE TABLE outbox_events ( \
      id uuid PRIMARY KEY DEFAULT gen_random_uuid(), idempotency_token text, event_type text NOT NULL, \
      payload jsonb NOT NULL, status status NOT NULL DEFAULT 'Pending', created_at timestamptz NOT NULL DEFAULT now(), \
      locked_until timestamptz NOT NULL DEFAULT '-infinity'); \
    CREATE INDEX idx_outbox_processing_queue ON outbox_events (locked_until, status) \
      WHERE status IN ('Pending', 'Processing'); \
    CREATE UNIQUE INDEX idx_outbox_idempotency ON outbox_events (idempotency_token); \
    CREATE FUNCTION notify_outbox_event() RETURNS trigger LANGUAGE plpgsql AS \
      $$ BEGIN PERFORM pg_notify('outbox_event', 'ping'); RETURN new; END $$; \
    CREATE TRIGGER outbox_events_notify_trigger AFTER INSERT OR UPDATE ON outbox_events \
      FOR EACH ROW EXECUTE FUNCTION notify_outbox_event()";

#[derive(Clone)]
pub struct OutboxPostgres {
    pool: PgPool,
    service: Arc<OutboxService<PostgresWriter, NoIdempotency, Placed>>,
    /// Shutdown signal for the worker.
    stop: Arc<watch::Sender<bool>>,
}

struct BrokerAdapter(Arc<Broker>);

#[async_trait]
impl Transport<Placed> for BrokerAdapter {
    async fn publish(&self, event: Event<Placed>) -> std::result::Result<(), OutboxError> {
        self.0.publish(event.payload.as_value().clone());
        Ok(())
    }
}

impl Rival for OutboxPostgres {
    async fn open(pool: PgPool) -> Result<Self> {
        sqlx::raw_sql(TABLES).execute(&pool).await?;
        let service = Arc::new(OutboxService::new(Arc::new(PostgresWriter), Arc::new(OutboxConfig::default())));
        Ok(Self { pool, service, stop: Arc::default() })
    }

    async fn write(&self, tx: &mut Transaction<'static, Postgres>, event: Placed) -> Result<()> {
        Ok(self.service.add_event("bench.placed", event, None, &mut **tx).await?)
    }

    async fn relay(&self, broker: Arc<Broker>, batch: Option<u32>) -> Result<()> {
        let mut config = OutboxConfig::default();
        config.batch_size = batch.unwrap_or(config.batch_size);
        let config = Arc::new(config);
        let manager = OutboxManagerBuilder::new()
            .storage(Arc::new(PostgresOutbox::<Placed>::new(self.pool.clone(), Arc::clone(&config))))
            .publisher(Arc::new(BrokerAdapter(broker)))
            .config(config)
            .shutdown_rx(self.stop.subscribe())
            .build()?;
        Ok(manager.run().await?)
    }
}
