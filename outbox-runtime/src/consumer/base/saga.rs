//! The consumer's view of a saga. Only the `sagas` feature implements these traits, so no other code depends on it.

use std::{fmt::Debug, time::Duration};

use futures_util::future::BoxFuture;
use sea_orm::DatabaseConnection;
use tokio_util::sync::CancellationToken;

use super::{
    error::ConsumerError,
    status::StatusReporter,
    types::{Failure, Handling},
};
#[cfg(feature = "testing")]
use crate::event::Reader;
use crate::{
    db::{PoolShare, StoreError, Tx},
    event::{Envelope, ExternalStep},
};

/// The definition of a saga. Its `Debug` output is part of the hash that identifies a release.
pub(crate) trait AnySaga: Debug + Send + Sync {
    fn name(&self) -> &'static str;

    /// Returns the current and former types of all events that the saga reads.
    fn event_types(&self) -> Vec<&'static str>;

    /// Returns the current and former types of the start events.
    fn start_types(&self) -> Vec<String>;

    /// Returns the `external` upcaster steps of the state and of all events that the saga reads.
    fn external_steps(&self) -> &[ExternalStep];

    #[cfg(feature = "testing")]
    fn readers(&self) -> &[Reader];

    #[cfg(feature = "schema-lock")]
    fn emitted_structs(&self) -> &[&'static str];

    /// Returns the runner for one instance of `consumer`, which has the given options.
    fn runner(
        &self,
        db: &DatabaseConnection,
        consumer: &str,
        skips_older_versions: bool,
        upgrade_retry_interval: Duration,
    ) -> Result<Box<dyn AnySagaRunner>, StoreError>;
}

pub(crate) type SortKeys<'a> = dyn Fn(&mut [String]) + Sync + 'a;

/// One saga within one consumer instance.
pub(crate) trait AnySagaRunner: Debug + Send + Sync {
    /// Registers the saga. The inner error means that it conflicts with the saga of another consumer.
    fn initialize<'a>(
        &'a self,
        db: &'a DatabaseConnection,
    ) -> BoxFuture<'a, Result<Result<(), ConsumerError>, StoreError>>;

    fn is_started_by(&self, event: &Envelope) -> bool;

    /// Applies an event in the transaction that records it as processed.
    fn handle<'a>(
        &'a self,
        event: &'a Envelope,
        tx: &'a Tx,
        status: &'a StatusReporter,
    ) -> BoxFuture<'a, Result<Handling, Failure>>;

    /// Handles due deadlines and deletes expired instances until `stop` is cancelled. Failures are logged and retried.
    fn run_timers<'a>(
        &'a self,
        db: &'a DatabaseConnection,
        quota: &'a PoolShare,
        status: &'a StatusReporter,
        stop: &'a CancellationToken,
    ) -> BoxFuture<'a, ()>;

    /// Processes one batch of deadlines and deletions, and returns the number of changed instances.
    ///
    /// `sort` orders the due keys. A test needs the same order in every run, although its deadlines are equal.
    #[cfg_attr(not(feature = "sagas"), allow(dead_code, reason = "used by sagas and tests"))]
    fn poll<'a>(
        &'a self,
        db: &'a DatabaseConnection,
        quota: &'a PoolShare,
        stop: &'a CancellationToken,
        sort: &'a SortKeys<'a>,
    ) -> BoxFuture<'a, Result<u64, StoreError>>;
}
