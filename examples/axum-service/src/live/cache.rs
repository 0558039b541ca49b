//! A cache in memory, from which every replica evicts the aggregates that have changed.

use std::{collections::HashMap, sync::Arc};

use outbox_runtime::{live::LiveStream, prelude::*};
use sea_orm::DbErr;
use tokio::sync::{Mutex, OnceCell};

const MAX_ENTRIES: usize = 10_000;

// ANCHOR: cache
type Entries<V> = HashMap<String, Arc<OnceCell<V>>>;

/// Has no map while nothing would evict stale entries.
#[derive(Clone, Default)]
pub(crate) struct Cache<V>(Arc<Mutex<Option<Entries<V>>>>);

impl<V: Clone> Cache<V> {
    pub(crate) async fn follow<E>(self, mut changes: LiveStream<E>) {
        while let Some(item) = changes.next().await {
            match item {
                Watched::Event(_, delivery) => self.evict(delivery.aggregate_id()).await,
                Watched::Resync => *self.0.lock().await = Some(HashMap::new()),
                Watched::Interrupted => *self.0.lock().await = None,
            }
        }
        *self.0.lock().await = None;
    }

    pub(crate) async fn evict(&self, id: &str) {
        self.0.lock().await.as_mut().and_then(|entries| entries.remove(id));
    }

    pub(crate) async fn get(&self, id: String, load: impl Future<Output = Result<V, DbErr>>) -> Result<V, DbErr> {
        // Insert the cell before loading. If the row changes meanwhile, the stale value goes into an evicted cell.
        let cell = self.0.lock().await.as_mut().map(|entries| {
            if entries.len() >= MAX_ENTRIES {
                entries.clear();
            }
            Arc::clone(entries.entry(id).or_default())
        });
        cell.unwrap_or_default().get_or_try_init(|| load).await.cloned()
    }
}
// ANCHOR_END: cache
