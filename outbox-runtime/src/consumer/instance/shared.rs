//! The settings and handles shared by all parts of a running consumer.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};

use chrono::{DateTime, Utc};
use sea_orm::{DatabaseConnection, DbBackend};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::presence::Presence;
use crate::{
    consumer::base::{
        arrival::{ArrivalKind, Joining},
        calls::Calls,
        config::Config,
        default_batches::DefaultBatches,
        delivery::Delivery,
        memory::MemoryBudget,
        saga::AnySagaRunner,
        status::StatusReporter,
        suspects::Suspects,
        types::Abort,
    },
    db::{PoolShare, Schemas, StoreError, autocommit},
    event::{Envelope, MISSED_HEADER, OrderingKey, RECIPIENT_HEADER, REPLAY_HEADER, job::JOB_CONSUMER, secret},
    store::inbox::{
        Inbox,
        record::{BEGINNING, Record, Stage},
        registry::Entry,
        versions::Mismatch,
    },
};

/// The part of the consumer's record that deliveries need. It changes only while none is running.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Turn {
    pub(crate) generation: i64,
    /// `None` for the beginning.
    pub(crate) start: Option<DateTime<Utc>>,
    pub(crate) joining: Joining,
    /// Whether the consumer filters out the sequence, or once did. Only [`Instance::turn_for`] sets this.
    pub(crate) was_filtered: bool,
    pub(crate) is_catch_up: bool,
    /// See [`Record::repairs_since`].
    pub(crate) repairs_since: DateTime<Utc>,

    /// The only server on which deliveries may commit, if they come from a database.
    pub(crate) server: Option<i64>,
    /// Events that occurred before this time may come from both a log and the source.
    overlap_until: Option<DateTime<Utc>>,
}

impl Turn {
    pub(crate) fn precedes_start(&self, event: &Envelope) -> bool {
        self.start.is_some_and(|start| event.context.occurred_at < start) && !event.context.is_foreign()
    }

    pub(crate) fn arrival_kind(&self, event: &Envelope) -> ArrivalKind {
        let context = &event.context;
        if self.is_catch_up {
            ArrivalKind::CatchUp
        } else if context.headers.contains_key(REPLAY_HEADER) || Some(context.occurred_at) < self.overlap_until {
            ArrivalKind::Repeated
        } else {
            ArrivalKind::Live
        }
    }
}

/// One instance of a consumer, without its handlers. Several instances may have the same name.
#[derive(Debug)]
pub(crate) struct Instance {
    pub(crate) name: Arc<str>,
    pub(crate) config: Config,
    pub(crate) db: DatabaseConnection,
    /// This instance's share of the connections of `db`.
    pub(crate) quota: PoolShare,
    pub(crate) memory: Arc<MemoryBudget>,
    pub(crate) calls: Arc<Calls>,
    /// Keeps the schemas of `db` pinned after startup.
    pub(crate) schemas: OnceLock<Option<Arc<Schemas>>>,
    pub(crate) store: Inbox,
    /// The database of the source, if that is the database transport. Set at startup.
    pub(crate) feed: OnceLock<DatabaseConnection>,
    /// By ordering key and aggregate ID, the newest occurrence that was found in the log, until it is attempted.
    pub(crate) newest_occurrences: Mutex<HashMap<(String, String), i64>>,
    pub(crate) turn: Mutex<(Turn, Record)>,
    /// The latest event that this instance could not apply, and whether it needs a newer release for that.
    pub(crate) last_failed: Mutex<Option<(Uuid, bool)>>,
    /// The latest event at which a lost connection has ended a turn.
    pub(crate) last_disconnected: Mutex<Option<Uuid>>,
    pub(crate) default_batches: Mutex<DefaultBatches>,
    pub(crate) suspects: Mutex<Suspects>,
    /// The stored version of the running events. Locked during a write, so that an older list cannot arrive last.
    pub(crate) tracked_version: tokio::sync::Mutex<u64>,
    pub(crate) presence: Presence,
    #[cfg(feature = "testing")]
    pub(crate) probe: crate::consumer::base::probe::ExplorationProbe,
    pub(crate) sagas: Vec<Box<dyn AnySagaRunner>>,
    pub(crate) status: StatusReporter,
    /// Interrupts the delays between attempts, but never a statement or a handler.
    pub(crate) shutdown: CancellationToken,
}

impl Instance {
    /// Returns what application code receives of `event`.
    pub(crate) fn delivery(&self, event: Arc<Envelope>, attempt: u32) -> Delivery {
        let is_hidden = secret::is_secret(&event) && self.config.hides_secrets(&event);
        let delivery = Delivery::new(event, Arc::clone(&self.name), attempt);
        if is_hidden { delivery.without_secrets() } else { delivery }
    }

    pub(crate) fn suspects(&self) -> MutexGuard<'_, Suspects> {
        self.suspects.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn default_batches(&self) -> MutexGuard<'_, DefaultBatches> {
        self.default_batches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns this instance's reason not to use default batches.
    pub(crate) fn unbatched_reason(&self) -> Option<String> {
        let batches = self.default_batches();
        self.config.batching_obstacle().or_else(|| batches.obstacle()).map(str::to_owned)
    }

    pub(crate) fn last_failed(&self) -> MutexGuard<'_, Option<(Uuid, bool)>> {
        self.last_failed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn newest_occurrences(&self) -> MutexGuard<'_, HashMap<(String, String), i64>> {
        self.newest_occurrences.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether a newer occurrence of a recurring event supersedes this event.
    pub(crate) fn is_supersedable(&self, event: &Envelope) -> bool {
        self.feed.get().is_some() && self.config.needs_only_last(event)
    }

    /// Returns whether the event's arrival makes earlier occurrences due. Another instance may have a job that this lacks.
    pub(crate) fn outdates_others(&self, event: &Envelope) -> bool {
        self.is_supersedable(event)
            || (&*self.name == JOB_CONSUMER && event.context.headers.contains_key(MISSED_HEADER))
    }

    /// Describes why this instance stands by, if another version owns the tables.
    pub(crate) fn version_problem(&self, record: &Record) -> Option<String> {
        if self.config.has_version_of(record) {
            return None;
        }
        let mismatch = Mismatch {
            version: self.config.version(),
            stored: record.projection.version(),
            refusal: self.status.incidents().refusal,
            awaited: Some(record.projection.version()),
            ..Mismatch::default()
        };
        Some(mismatch.describe(&self.name))
    }

    /// Records the declared tables that a migration has recreated. Returns the row if it has changed.
    pub(crate) async fn find_recreated_tables(&self) -> Result<Option<Entry>, StoreError> {
        self.store.tables.find_recreated(&self.db, &self.store.registry, self.config.tables()).await
    }

    /// Makes the failed documents of an index due, because this release may be able to send them.
    pub(crate) async fn reschedule_documents(&self) -> Result<(), StoreError> {
        if self.config.is_index() {
            autocommit::execute(&self.db, &self.store.documents.reschedule()).await?;
        }
        Ok(())
    }

    /// Ends the live turn of a default projection that has lost its connection at `event`. A crash of the server may
    /// have lost the end of the feed, whose events are then published again in another order.
    ///
    /// This happens once per event. A handler that breaks its own connection would otherwise never be parked.
    pub(crate) fn return_to_cursor(&self, event: &Envelope) -> Result<(), Abort> {
        if !self.config.keeps_feed_order() || self.turn().is_catch_up || self.shutdown.is_cancelled() {
            return Ok(());
        }
        let event_id = event.context.event_id;
        if self.last_disconnected.lock().unwrap_or_else(PoisonError::into_inner).replace(event_id) == Some(event_id) {
            return Ok(());
        }
        tracing::warn!(consumer = &*self.name, %event_id, "lost a connection; returning to the stored cursor");
        Err(Abort::Superseded)
    }

    pub(crate) fn turn(&self) -> Turn {
        self.turn.lock().unwrap_or_else(PoisonError::into_inner).0
    }

    /// Returns the turn as it applies to this sequence.
    pub(crate) fn turn_for(&self, key: OrderingKey<'_>) -> Turn {
        let (turn, record) = &*self.turn.lock().unwrap_or_else(PoisonError::into_inner);
        let was_filtered = !record.coverage.has_always_read(key.name);
        // Neither a second catch-up nor another transport may run a handler on the events from before it was added.
        let added_at = record.coverage.reads_since(key.name).filter(|since| {
            was_filtered && record.catch_up.is_repeated() && (turn.is_catch_up || Some(*since) <= turn.overlap_until)
        });
        Turn {
            start: turn.start.max(added_at),
            joining: if was_filtered || record.projection.is_unneeded(key) {
                Joining::AfterFiltering
            } else {
                turn.joining
            },
            was_filtered,
            ..*turn
        }
    }

    pub(crate) fn begin_turn(&self, record: &Record, reads_database: bool) {
        // A failover may have lost these occurrences.
        self.newest_occurrences().clear();
        if record.stage() == Stage::Reading {
            // A rebuild often follows a migration.
            self.default_batches().expire_check();
        }
        // A save that began before an index's start can commit after the fill has read its row.
        let start = record.start().filter(|start| *start > BEGINNING && !record.is_index());
        let joining = match start {
            _ if !self.config.joins_mid_stream(record) => Joining::Never,
            None => Joining::Anywhere,
            Some(_) if reads_database || self.config.logs.is_empty() || self.config.join_mid_stream().is_some() => {
                Joining::AtStart
            }
            Some(_) => Joining::AtStartInLog,
        };
        let turn = Turn {
            server: reads_database.then_some(record.server()),
            generation: record.generation(),
            start,
            joining,
            was_filtered: false,
            is_catch_up: record.stage() == Stage::Reading,
            repairs_since: record.repairs_since(),
            overlap_until: record.catch_up.finished_at(),
        };
        *self.turn.lock().unwrap_or_else(PoisonError::into_inner) = (turn, record.clone());
    }

    /// Returns whether the consumer's catch-up has covered the log of this producer.
    pub(crate) fn has_read_log(&self, producer_id: &str) -> bool {
        self.turn.lock().unwrap_or_else(PoisonError::into_inner).1.catch_up.has_log(producer_id)
    }

    pub(crate) fn lacks_unlogged_type(&self, event: &Envelope) -> bool {
        self.config.is_projection()
            && self.turn.lock().unwrap_or_else(PoisonError::into_inner).1.lacks_unlogged_type(event)
    }

    /// Adds to the record's unlogged types. The caller must have no transaction or connection permit.
    pub(crate) async fn store_unlogged_type(&self, event: &Envelope) -> Result<(), StoreError> {
        let _connection = self.quota.acquire().await;
        let add = |entry: &mut Entry| entry.record.projection.add_unlogged_type(event);
        self.store.registry.update(&self.db, &add).await?;
        self.turn.lock().unwrap_or_else(PoisonError::into_inner).1.projection.add_unlogged_type(event);
        Ok(())
    }

    /// Returns how many transactions can make progress at the same time.
    pub(crate) fn parallelism(&self) -> usize {
        if self.db.get_database_backend() == DbBackend::Sqlite {
            return 1;
        }
        self.config.max_concurrency().min(self.quota.limit())
    }

    /// Returns whether this copy of an event is addressed to another consumer.
    pub(crate) fn is_for_another(&self, event: &Envelope) -> bool {
        let recipient = event.context.headers.get(RECIPIENT_HEADER);
        recipient.is_some_and(|name| **name != *self.name) && recipient != self.config.alias.as_ref()
    }

    /// Runs `future`, but for at most `limit` once shutdown is requested. A statement that is cancelled at once would
    /// keep its connection after the consumer has stopped.
    pub(crate) async fn finish_within<F: Future>(&self, limit: Duration, future: F) -> Option<F::Output> {
        let deadline = async {
            self.shutdown.cancelled().await;
            tokio::time::sleep(limit).await;
        };
        tokio::select! {
            biased;
            output = future => Some(output),
            () = deadline => None,
        }
    }

    /// Waits for `delay`, or fails as soon as shutdown is requested.
    pub(crate) async fn sleep(&self, delay: Duration) -> Result<(), Abort> {
        tokio::select! {
            () = tokio::time::sleep(delay) => Ok(()),
            () = self.shutdown.cancelled() => Err(Abort::Shutdown),
        }
    }
}
