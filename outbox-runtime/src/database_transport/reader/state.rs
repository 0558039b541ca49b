//! The state that the reader's jobs share, and the timeout of their queries.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use sea_orm::DatabaseConnection;
use tokio::time::Instant;

use super::schedule::ReaderSchedule;
use crate::{
    database_transport::{options::Options, subscriber::Subscriber, tail::Tail},
    db::{StoreError, with_timeout},
    store::outbox::{feed::Batch, feed_writer::FeedWriter},
    telemetry::without_logging,
};

/// The pause before a failed query is repeated.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Keeps an unresponsive connection from stopping the task.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) struct ReaderState {
    /// The connections that the current turn uses.
    pub(super) db: DatabaseConnection,
    /// The `database` label of metrics.
    pub(super) label: Arc<str>,
    pub(super) subscribers: Vec<Subscriber>,
    pub(super) tails: Vec<Tail>,
    pub(super) feed_writer: FeedWriter,
    /// The known end of the feed. Every position in memory is valid as long as this batch exists.
    pub(super) last: Batch,
    pub(super) schedule: ReaderSchedule,
}

impl ReaderState {
    pub(super) fn new(db: DatabaseConnection) -> Self {
        Self {
            db,
            label: Arc::default(),
            subscribers: Vec::new(),
            tails: Vec::new(),
            feed_writer: FeedWriter::default(),
            last: Batch::default(),
            schedule: ReaderSchedule::new(Instant::now()),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.subscribers.is_empty() && self.tails.is_empty()
    }

    /// Returns the shortest value of an option among the sources and tails.
    pub(super) fn shortest(&self, option: fn(&Options) -> Duration) -> Duration {
        let of_tails = self.tails.iter().map(|tail| &tail.options);
        self.subscribers.iter().map(|one| &one.options).chain(of_tails).map(option).min().unwrap_or_default()
    }

    /// Drops the buffered events of the matching sources, which then return to their stored cursors.
    pub(super) fn rewind(&mut self, is_affected: impl Fn(&Subscriber) -> bool) {
        self.subscribers.iter_mut().filter(|one| is_affected(one)).for_each(Subscriber::reset);
        self.schedule.store_now(Instant::now());
    }
}

/// Runs background queries with a timeout, and without logging their statements.
pub(super) async fn step<T>(queries: BoxFuture<'_, Result<T, StoreError>>) -> Result<T, StoreError> {
    with_timeout(STEP_TIMEOUT, without_logging(queries)).await
}
