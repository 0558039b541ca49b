//! Waits until a reader has applied everything that was committed or due before a call.
//!
//! The caller may be in another process than the reader. The wait therefore only reads stored state, which also means
//! that it costs a consumer nothing while no caller waits.
//!
//! An event only moves forwards: from its timer to the queue, to the feed, and to the inbox, where it may be parked.
//! The wait checks those places in the same order, so it cannot overlook an event that moves between two queries. Each
//! goal is fixed once the previous one is reached, so continuous traffic cannot postpone it.
//!
//! The instances of a projection or index take the steps after the timers themselves, on any transport, and store the result.

use std::time::Duration;

use chrono::{DateTime, Utc};
use futures_util::future::BoxFuture;
use sea_orm::DatabaseConnection;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::{
    backoff::Backoff,
    db::{ConnectionRef, StoreError, with_timeout},
    store::{
        inbox::{
            documents::Documents,
            halts, lookup,
            record::{ConsumerProgress, Record},
            registry::{self, Entry},
            versions::{Fleet, Mismatch},
        },
        migrations::has_outbox,
        outbox::firing,
        parked_event::Reason,
        stats::{
            marks::{MarkOutcome, Marks, TransportState},
            progress::{self, FeedProgress},
            verify::now,
        },
    },
    telemetry::without_logging,
};

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time that the queries of a poll get even if the deadline is closer.
const MIN_QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Why [`wait_until_caught_up`] has failed. Except for `Store`, this describes the reader at the timeout.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WaitError {
    /// The reader has parked events. A consumer has applied all others, but a projection or index may not have. Wait
    /// for the event's retry, or repair it.
    #[error("`{name}` has not caught up: event {event_id} is parked as `{}` ({count} parked in total)", reason.as_str())]
    #[non_exhaustive]
    Parked {
        /// The reader's name.
        name: String,
        /// The number of parked events, including those that only follow another one.
        count: u64,
        /// The oldest event that has failed, or else the oldest that follows a gap.
        event_id: Uuid,
        /// Why that event is parked.
        reason: Reason,
    },
    /// The index has unsent documents, and calls have failed.
    #[error(
        "`{name}` has not caught up: it has unsent documents, and {count} are failing; see \
         `outbox consumers documents NAME`. If the index rejects a document, return `permanent` from `send`"
    )]
    #[non_exhaustive]
    FailingDocuments {
        /// The index's name.
        name: String,
        /// The number of failing documents.
        count: u64,
    },
    /// The reader needs a start, a table, or events that its logs lack, or another version owns its tables.
    #[error("`{name}` has not caught up, because it is waiting: {reason}")]
    #[non_exhaustive]
    Waiting {
        /// The reader's name.
        name: String,
        /// The problem and its remedy.
        reason: String,
    },
    /// The reader is paused.
    #[error("`{name}` has not caught up, because it is paused; run `outbox consumers resume NAME --reason TEXT`")]
    #[non_exhaustive]
    Paused {
        /// The reader's name.
        name: String,
    },
    /// The projection needs a rebuild, the fill of the index fails, or the reader cannot
    /// establish that it has all earlier events.
    #[error("`{name}` has not caught up, because it may lack earlier events: {reason}")]
    #[non_exhaustive]
    Incomplete {
        /// The reader's name.
        name: String,
        /// Which events it may lack.
        reason: String,
    },
    /// A timer or recurring event that was due before the call has not fired. Check its error, and that a service fires
    /// it. Cancel the timer of a removed schedule.
    #[error("`{name}` has not caught up, because a timer for `{event_type}` has not fired; see `outbox timers list`")]
    #[non_exhaustive]
    TimerDue {
        /// The reader's name.
        name: String,
        /// The type of the timer's event.
        event_type: String,
    },
    /// No reader with this name has started, or it is a consumer that does not read the feed of the given database.
    /// Check the name. If the feed is in another database, call `wait_until_caught_up_with`.
    #[error(
        "cannot wait for `{name}`: it has never started, or does not read the feed of this database; for a consumer on \
         a broker, call `wait_for_consumer` with each event"
    )]
    #[non_exhaustive]
    NotSubscribed {
        /// The requested name.
        name: String,
    },
    /// The reader needs more time, or has no running instance.
    #[error("`{name}` has not caught up in time; check that it is running, or raise the timeout")]
    #[non_exhaustive]
    Behind {
        /// The reader's name.
        name: String,
    },
    /// A query failed, or outlasted both the timeout and five seconds.
    #[error("failed to check whether a reader has caught up")]
    Store(#[from] StoreError),
}

/// Waits until the consumer, projection or index `name` has applied every event that was committed before this call,
/// and the event of every timer that was due by then. Cancel safe.
///
/// `db` contains the outbox and the reader's inbox; otherwise use [`wait_until_caught_up_with`]. The reader can run in
/// any processes, and can start after the call. A consumer must read the
/// [database transport](crate::transport::DatabaseTransport), but a projection or index can also read a broker.
///
/// The wait does not cover:
///
/// - Events that the reader does not need, because they precede its start, have no handler or were skipped.
/// - Documents that an index has rejected as [`permanent`](crate::consumer::permanent). It does cover the fill.
/// - Events that handlers emit during the wait. For a chain of readers, wait for each in turn.
/// - The deadlines of sagas, and recurring events whose type none of the reader's event sets lists.
///
/// Readers store their progress periodically, so this can take a few seconds without a backlog, and five more with a due
/// timer. For a single event, [`wait_for_consumer`](super::wait_for_consumer) is faster.
///
/// The role needs `SELECT` on `outbox_consumer_registry`, `outbox_consumer_parked` and `outbox_meta`, and on the
/// columns `event_type`, `due_at`, `fire_at` and `recurs_after` of `outbox_timers`. For a consumer, the wait also reads
/// `outbox_pending`, `outbox_feed` and `outbox_subscriptions`. For an index, it reads `outbox_consumer_documents`.
///
/// ```
/// use std::time::Duration;
/// use outbox_runtime::{ServiceBuilder, admin};
///
/// async fn run_once(db: &sea_orm::DatabaseConnection, service: ServiceBuilder) -> anyhow::Result<()> {
///     let service = service.start().await?;
///     service.run_until(admin::wait_until_caught_up(db, "billing", Duration::from_secs(60))).await??;
///     Ok(())
/// }
/// ```
///
/// Under a `testing::TestService`, a wait with a non-zero timeout runs the reader and then checks once.
///
/// # Errors
/// After `timeout`, returns the reason that the reader has not caught up. Only a failed query ends the wait earlier,
/// because a retry, an operator or a new release can resolve the other problems. An event that is committed and parked
/// during the wait can also make it fail.
///
/// The exception is a projection whose [version](crate::consumer::ConsumerBuilder::version) in this process neither
/// owns the tables nor is about to rebuild them. The wait then returns [`WaitError::Waiting`] at once. It also does so
/// after a rollback, until the lower version has rebuilt the tables.
#[doc(alias("drain", "flush", "short-lived job"))]
pub async fn wait_until_caught_up(db: &DatabaseConnection, name: &str, timeout: Duration) -> Result<(), WaitError> {
    run(db, db, name, timeout).await
}

/// Like [`wait_until_caught_up`], for a reader whose inbox is in `db` while the feed and the timers are in `outbox`.
///
/// # Errors
/// Fails like [`wait_until_caught_up`].
pub async fn wait_until_caught_up_with(
    db: &DatabaseConnection,
    name: &str,
    outbox: &DatabaseConnection,
    timeout: Duration,
) -> Result<(), WaitError> {
    run(db, outbox, name, timeout).await
}

fn run<'a>(
    db: &'a DatabaseConnection,
    outbox: &'a DatabaseConnection,
    name: &'a str,
    timeout: Duration,
) -> BoxFuture<'a, Result<(), WaitError>> {
    Box::pin(async move {
        #[cfg(feature = "testing")]
        let timeout = crate::consumer::stepping::waits::run_reader(db, name, None, timeout).await?;
        let started = Instant::now();
        let remaining = || timeout.saturating_sub(started.elapsed());
        let limit = || remaining().max(MIN_QUERY_TIMEOUT);
        let mut delays = Backoff::new(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
        let mut wait = with_timeout(limit(), without_logging(Wait::start(db, outbox, name))).await?;
        while !with_timeout(limit(), without_logging(wait.advance())).await? {
            if let Some(mismatch) = wait.mismatch.take().filter(|found| found.is_stuck() || found.awaited.is_some()) {
                return Err(WaitError::Waiting { name: name.to_owned(), reason: mismatch.describe(name) });
            }
            if remaining().is_zero() {
                return Err(with_timeout(limit(), without_logging(wait.explain())).await?);
            }
            sleep(delays.next().min(remaining())).await;
        }
        Ok(())
    })
}

/// The next condition that a wait needs.
#[derive(Clone, Copy)]
enum Goal {
    /// The timers that were due at the call have fired.
    Fired,
    /// The projection's stored progress has passed this time.
    Applied(DateTime<Utc>),
    /// The consumer has passed a [mark](crate::store::stats::marks) in the feed.
    Read,
    /// None of the events that the consumer had parked by this time is still parked.
    Unparked(DateTime<Utc>),
}

struct Wait<'a> {
    db: &'a DatabaseConnection,
    outbox: &'a DatabaseConnection,
    name: &'a str,
    /// A projection of another service's events may have only an inbox.
    has_outbox: bool,
    /// By the clock of `outbox`.
    called_at: DateTime<Utc>,
    goal: Goal,
    marks: Marks<()>,
    /// The record of the previous poll.
    seen: Option<Record>,
    /// Set if the previous poll found that this process runs a version that does not own the tables.
    mismatch: Option<Mismatch>,
}

impl<'a> Wait<'a> {
    async fn start(
        db: &'a DatabaseConnection,
        outbox: &'a DatabaseConnection,
        name: &'a str,
    ) -> Result<Self, StoreError> {
        let called_at = now(outbox).await?;
        Ok(Self {
            db,
            outbox,
            name,
            has_outbox: has_outbox(outbox).await?,
            called_at,
            goal: Goal::Fired,
            marks: Marks::new(),
            seen: None,
            mismatch: None,
        })
    }

    /// Passes the goals that have been reached. Returns whether that includes the last one.
    async fn advance(&mut self) -> Result<bool, StoreError> {
        let Some(entry) = self.entry().await? else { return Ok(false) };
        self.mismatch = self.fleet(&entry).await?.local_mismatch(entry.record.projection.version());
        // A new subscription begins at the end of the feed, so its position proves nothing before the catch-up has ended.
        if !is_live(&entry) || self.mismatch.is_some() {
            return Ok(false);
        }
        // A failover or a new subscription can undo progress that an earlier poll has seen.
        if self.seen.replace(entry.record.clone()).is_some_and(|seen| !seen.is_same_turn(&entry.record)) {
            (self.goal, self.marks) = (Goal::Fired, Marks::new());
        }
        loop {
            let next = match self.goal {
                Goal::Fired => self.after_firing(&entry).await?,
                Goal::Applied(time) => return Ok(entry.has_applied_until(time)),
                Goal::Read => self.after_reading(&entry).await?,
                Goal::Unparked(time) => return Ok(!lookup::has_parked(self.db, &entry.name, Some(time)).await?),
            };
            let Some(next) = next else { return Ok(false) };
            self.goal = next;
        }
    }

    async fn after_firing(&self, entry: &Entry) -> Result<Option<Goal>, StoreError> {
        Ok(if self.due_timer(entry).await?.is_some() {
            None
        } else if entry.record.is_read_model() {
            Some(Goal::Applied(now(self.db).await?))
        } else {
            Some(Goal::Read)
        })
    }

    async fn after_reading(&mut self, entry: &Entry) -> Result<Option<Goal>, StoreError> {
        let Some(feed) = self.feed(entry).await? else { return Ok(None) };
        let state = TransportState::of_feed(self.outbox, feed);
        Ok(match self.marks.update((), &state).await? {
            MarkOutcome::Passed(()) => Some(Goal::Unparked(now(self.db).await?)),
            MarkOutcome::Pending => None,
            // The database may also have lost the firing of a timer.
            MarkOutcome::Discarded => Some(Goal::Fired),
        })
    }

    /// Returns no instances for a consumer, or without access to the heartbeats.
    async fn fleet(&self, entry: &Entry) -> Result<Fleet, StoreError> {
        if !entry.record.is_projection() {
            return Ok(Fleet::default());
        }
        Ok(StoreError::unless_denied(Fleet::load(&ConnectionRef::pool(self.db), &entry.name).await)?
            .unwrap_or_default())
    }

    async fn entry(&self) -> Result<Option<Entry>, StoreError> {
        registry::find_in(&ConnectionRef::pool(self.db), self.name).await
    }

    /// Returns `None` unless the reader subscribes to the feed of `outbox`.
    async fn feed(&self, entry: &Entry) -> Result<Option<FeedProgress>, StoreError> {
        if self.has_outbox {
            progress::of_feed(self.outbox, entry.record.input().subscription()).await
        } else {
            Ok(None)
        }
    }

    /// Returns the event type of a timer that must still fire.
    async fn due_timer(&self, entry: &Entry) -> Result<Option<String>, StoreError> {
        if !self.has_outbox {
            return Ok(None);
        }
        // The timer of a removed schedule stays due until it is cancelled, which must not block unrelated readers.
        let mut types = firing::due_types(self.outbox, self.called_at).await?.into_iter();
        Ok(types
            .find(|due| due.not_recurring > 0 || entry.record.coverage.handles(&due.event_type))
            .map(|due| due.event_type))
    }

    /// Finds the reason that the current goal has not been reached.
    async fn explain(&self) -> Result<WaitError, StoreError> {
        let name = self.name.to_owned();
        let Some(entry) = self.entry().await? else { return Ok(WaitError::NotSubscribed { name }) };
        let mismatch = self.fleet(&entry).await?.mismatch(entry.record.projection.version());
        if let Some(mismatch) = mismatch.filter(|found| !found.is_owner_running && !entry.is_paused) {
            return Ok(WaitError::Waiting { name, reason: mismatch.describe(self.name) });
        }
        match entry.progress() {
            _ if entry.is_paused => return Ok(WaitError::Paused { name }),
            ConsumerProgress::Waiting { reason } => return Ok(WaitError::Waiting { name, reason }),
            ConsumerProgress::NeedsRebuild { reason } | ConsumerProgress::Unknown { reason } => {
                return Ok(WaitError::Incomplete { name, reason });
            }
            progress @ ConsumerProgress::Filling { error: Some(_), .. } => {
                return Ok(WaitError::Incomplete { name, reason: progress.to_string() });
            }
            _ => {}
        }
        if entry.record.is_index() {
            let documents = Documents::of(self.db, &entry.name)?;
            let count = documents.failures(self.db).await?.documents;
            if count > 0 && documents.has_stale(self.db, None).await? {
                return Ok(WaitError::FailingDocuments { name, count });
            }
        }
        if entry.record.is_read_model() || matches!(self.goal, Goal::Unparked(_)) {
            let failure = halts::first_failure(self.db, &entry.name).await?;
            if let Some(first) = failure.or(halts::first_gap(self.db, &entry.name).await?) {
                let count = lookup::count_parked(self.db, &entry.name).await?;
                return Ok(WaitError::Parked { name, count, event_id: first.event_id, reason: first.reason });
            }
        } else if is_live(&entry) && self.feed(&entry).await?.is_none() {
            return Ok(WaitError::NotSubscribed { name });
        }
        Ok(match self.due_timer(&entry).await? {
            Some(event_type) => WaitError::TimerDue { name, event_type },
            None => WaitError::Behind { name },
        })
    }
}

fn is_live(entry: &Entry) -> bool {
    matches!(entry.progress(), ConsumerProgress::Live { .. })
}
