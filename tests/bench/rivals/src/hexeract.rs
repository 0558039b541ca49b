//! Adapter for `hexeract-outbox-sql`, following its documentation.

use std::sync::Arc;

use hexeract_core::HandlerContext;
use hexeract_outbox::{Event, Handler, OutboxError, OutboxPublisher as _};
use hexeract_outbox_sql::{PgOutboxPublisher, PgOutboxWorkerBuilder, postgres::ensure_schema};
use sqlx::{PgPool, Postgres, Transaction};
use tokio_util::sync::CancellationToken;

use crate::{
    Result, Rival,
    broker::{Broker, Placed},
};

const TABLE: &str = "audit_outbox";

#[derive(Clone)]
pub struct Hexeract(PgOutboxPublisher);

impl Event for Placed {
    const EVENT_TYPE: &'static str = "bench.placed";
}

struct BrokerAdapter(Arc<Broker>);

impl Handler<Placed> for BrokerAdapter {
    type Error = OutboxError;

    async fn handle(&self, event: Placed, _: &HandlerContext) -> std::result::Result<(), OutboxError> {
        self.0.publish(event);
        Ok(())
    }
}

impl Rival for Hexeract {
    async fn open(pool: PgPool) -> Result<Self> {
        ensure_schema(&pool, TABLE).await?;
        Ok(Self(PgOutboxPublisher::new(pool, TABLE)?))
    }

    async fn write(&self, tx: &mut Transaction<'static, Postgres>, event: Placed) -> Result<()> {
        self.0.publish_in_tx(tx, &event).await?;
        Ok(())
    }

    async fn relay(&self, broker: Arc<Broker>, batch: Option<u32>) -> Result<()> {
        let mut worker = PgOutboxWorkerBuilder::new(self.0.pool().clone())
            .table_name(TABLE)
            .register_handler::<Placed, _>(BrokerAdapter(broker));
        if let Some(events) = batch {
            worker = worker.batch_size(events as usize);
        }
        Ok(worker.build()?.run(CancellationToken::new()).await?)
    }
}
