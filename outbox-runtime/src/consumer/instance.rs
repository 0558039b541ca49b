//! The settings and handles shared by all parts of a running consumer.

use std::{
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, atomic::AtomicBool},
    time::Duration,
};

use chrono::{DateTime, Utc};
use sea_orm::DatabaseConnection;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{
    config::Config, memory::MemoryBudget, saga::SagaRunner, status::StatusReporter, suspects::Suspects, types::Halt,
};
use crate::{
    db::{PoolShare, Schemas},
    event::{Envelope, RECIPIENT_HEADER, REDELIVERY_HEADER},
    store::inbox::{
        Inbox,
        record::{BEGINNING, Record, Stage},
    },
};

/// What deliveries need from the consumer's record. It changes only while none is running.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Turn {
    pub(super) generation: i64,
    /// `None` for the beginning.
    pub(super) start: Option<DateTime<Utc>>,
    pub(super) joins_mid_stream: bool,
    pub(super) is_catch_up: bool,
    /// See [`Record::repairs_since`].
    pub(super) repairs_since: DateTime<Utc>,
    /// Whether the consumer has omitted earlier events of the aggregate. Set by [`Instance::turn_for`].
    pub(super) was_omitted: bool,
    /// The only server on which deliveries may commit, if they come from a database.
    pub(super) server: Option<i64>,
    /// Events that occurred before this time may come from both a log and the source.
    overlap_until: Option<DateTime<Utc>>,
}

impl Turn {
    pub(super) fn precedes_start(&self, event: &Envelope) -> bool {
        self.start.is_some_and(|start| event.context.occurred_at < start) && !event.context.is_foreign()
    }

    /// Returns whether the event is sent on purpose although the consumer may have passed it long ago.
    pub(super) fn is_repeated(&self, event: &Envelope) -> bool {
        self.is_catch_up
            || event.context.headers.contains_key(REDELIVERY_HEADER)
            || Some(event.context.occurred_at) < self.overlap_until
    }
}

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
    pub(super) turn: Mutex<(Turn, Record)>,
    /// The latest event that this instance could not apply, and whether it needs a newer release for that.
    pub(super) last_failed: Mutex<Option<(Uuid, bool)>>,
    pub(super) suspects: Mutex<Suspects>,
    /// Whether the loop has given up its share of the events, so that the lease must not be renewed.
    pub(super) is_withdrawn: AtomicBool,
    pub(super) sagas: Vec<SagaRunner>,
    pub(super) status: StatusReporter,
    /// Interrupts the delays between attempts, but never a statement or a handler.
    pub(super) shutdown: CancellationToken,
}

impl Instance {
    pub(super) fn suspects(&self) -> MutexGuard<'_, Suspects> {
        self.suspects.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn last_failed(&self) -> MutexGuard<'_, Option<(Uuid, bool)>> {
        self.last_failed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn turn(&self) -> Turn {
        self.turn.lock().unwrap_or_else(PoisonError::into_inner).0
    }

    /// Returns the turn as it applies to the sequences with this name.
    pub(super) fn turn_for(&self, sequence_name: &str) -> Turn {
        let (turn, record) = &*self.turn.lock().unwrap_or_else(PoisonError::into_inner);
        let was_omitted = !record.has_always_read(sequence_name);
        // A second catch-up must not run a handler on the events from before it was added.
        let added_at = record
            .reads_since(sequence_name)
            .filter(|_| was_omitted && turn.is_catch_up && record.catch_up.is_repeated);
        Turn {
            start: turn.start.max(added_at),
            was_omitted,
            joins_mid_stream: turn.joins_mid_stream || was_omitted,
            ..*turn
        }
    }

    pub(super) fn begin_turn(&self, record: &Record, reads_database: bool) {
        let turn = Turn {
            was_omitted: false,
            server: reads_database.then_some(record.server),
            generation: record.generation,
            start: record.start.filter(|start| *start > BEGINNING),
            joins_mid_stream: self.config.joins_mid_stream(record),
            is_catch_up: record.stage == Stage::Reading,
            repairs_since: record.repairs_since(),
            overlap_until: record.catch_up.finished_at,
        };
        *self.turn.lock().unwrap_or_else(PoisonError::into_inner) = (turn, record.clone());
    }

    /// Returns whether this copy of an event is addressed to another consumer.
    pub(super) fn is_for_another(&self, event: &Envelope) -> bool {
        let recipient = event.context.headers.get(RECIPIENT_HEADER);
        recipient.is_some_and(|name| **name != *self.name) && recipient != self.config.alias.as_ref()
    }

    /// Runs `future`, but for at most `limit` once shutdown is requested. A statement that is cancelled at once would
    /// keep its connection after the consumer has stopped.
    pub(super) async fn finish_within<F: Future>(&self, limit: Duration, future: F) -> Option<F::Output> {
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
    pub(super) async fn sleep(&self, delay: Duration) -> Result<(), Halt> {
        tokio::select! {
            () = tokio::time::sleep(delay) => Ok(()),
            () = self.shutdown.cancelled() => Err(Halt::Shutdown),
        }
    }
}
