//! The settings and handles shared by all parts of a running consumer.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use sea_orm::DatabaseConnection;
use tokio_util::sync::CancellationToken;

use super::{config::Config, memory::MemoryBudget, saga::SagaRunner, status::StatusReporter, types::Halt};
use crate::{
    db::{PoolShare, Schemas, StoreError, Tx, default_options},
    event::Envelope,
    store::inbox::Inbox,
};

/// One instance of a consumer, without its handlers. Several instances may have the same name.
#[derive(Debug)]
pub(super) struct Instance {
    pub(super) name: Arc<str>,
    pub(super) config: Config,
    pub(super) db: DatabaseConnection,
    /// This instance's share of the connections of `db`.
    pub(super) quota: PoolShare,
    pub(super) memory: Arc<MemoryBudget>,
    /// Keeps the schemas of `db` pinned after startup.
    pub(super) schemas: OnceLock<Option<Arc<Schemas>>>,
    pub(super) store: Inbox,
    pub(super) sagas: Vec<SagaRunner>,
    pub(super) status: StatusReporter,
    /// Interrupts the delays between attempts, but never a statement or a handler.
    pub(super) shutdown: CancellationToken,
}

impl Instance {
    /// Waits for `delay`, or fails as soon as shutdown is requested.
    pub(super) async fn sleep(&self, delay: Duration) -> Result<(), Halt> {
        tokio::select! {
            () = tokio::time::sleep(delay) => Ok(()),
            () = self.shutdown.cancelled() => Err(Halt::Shutdown),
        }
    }

    /// Clears the steps that an erasure has missed because they started after it.
    pub(super) async fn clear_attempt(&self, attempted: &Envelope) -> Result<(), StoreError> {
        let tx = Tx::open(&self.db, default_options(&self.db)).await?;
        if let Err(error) = self.store.erasures.clear_attempt(&tx, attempted).await {
            tx.abort().await;
            return Err(error.into());
        }
        Ok(tx.finish().await?)
    }
}
