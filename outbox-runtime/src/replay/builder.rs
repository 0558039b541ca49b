//! The public API for configuring, running and stopping a replay.

use std::{fmt, time::Duration};

use sea_orm::DatabaseConnection;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{
    config::{Gaps, OnBadEvent, ReplayConfig},
    error::ReplayError,
    lease::{ProgressCallback, ReplayLease},
    outcome::{Outcome, ReplayProgress},
    rebuild::{Rebuild, Redelivery},
    runner::Runner,
    selection::Selection,
    start,
    target::ReplayTarget,
};
use crate::{
    consumer::{ConsumerBuilder, HandlerError},
    db::Tx,
    store::{migrations::Schema, outbox::replays::ReplaySpec},
    transport::Publisher,
};

/// Limits how long a crashed replay can remain impossible to resume.
const MAX_LEASE: Duration = Duration::from_hours(24);

enum StartMode {
    New(Box<Selection>),
    Resume(Uuid),
}

/// Configures and runs a replay. See the [module documentation](crate::replay) for its guarantees.
#[must_use = "a replay does nothing until `run` is called"]
#[doc(alias("backfill", "republish", "reprocess"))]
pub struct Replay<T> {
    /// Not empty. Only a rebuild can have several.
    logs: Vec<DatabaseConnection>,
    id: Uuid,
    /// `None` when resuming, which uses the stored selection.
    selection: Option<Selection>,
    target: T,
    config: ReplayConfig,
    on_progress: Option<ProgressCallback>,
    shutdown: CancellationToken,
}

impl<P: Publisher> Replay<P> {
    /// Creates a replay that publishes the selected events as [history](crate::Delivery::is_replay), for example to
    /// backfill a new topic. Each event has a [`REPLAY_HEADER`](crate::event::REPLAY_HEADER).
    pub fn publish_history(db: DatabaseConnection, selection: Selection, publisher: P) -> Self {
        Self::new(db, StartMode::New(selection.into()), |_| publisher)
    }

    /// Creates a replay that publishes the selected events in place of messages that were lost. Each event has a
    /// [`REDELIVERY_HEADER`](crate::event::REDELIVERY_HEADER).
    ///
    /// The selection must name a [recipient](Selection::recipient), or the replay fails with
    /// [`ReplayError::InvalidConfig`]. That consumer runs the external effects of each event that it has not received
    /// live before, so select no more than it has lost, with [`Selection::published_since`].
    pub fn publish_redelivery(db: DatabaseConnection, selection: Selection, publisher: P) -> Self {
        let selection = Selection(ReplaySpec { is_redelivery: true, ..selection.0 });
        Self::new(db, StartMode::New(selection.into()), |_| publisher)
    }

    /// Resumes a replay that was stopped or failed. After a crash, its [lease](Self::lease) must expire first.
    ///
    /// Only the selection, the progress and whether it is history are restored. Set all other options again.
    ///
    /// Cleanup retains events only for running replays. Events deleted in the meantime are [gaps](Self::gaps).
    pub fn resume(db: DatabaseConnection, replay_id: Uuid, publisher: P) -> Self {
        Self::new(db, StartMode::Resume(replay_id), |_| publisher)
    }

    /// Sets the timeout for one publish attempt. Defaults to 10 seconds.
    pub fn publish_timeout(mut self, timeout: Duration) -> Self {
        self.config.publish_timeout = timeout;
        self
    }

    /// Sets the initial and maximum delay between publish attempts. Defaults to 100 ms and 30 seconds.
    ///
    /// An unavailable publisher is retried indefinitely. An event counts as [rejected](Self::on_rejected) after eight
    /// retryable rejections. A longer [`retry_after`](crate::transport::PublishError::retry_after) is respected, up to
    /// one hour.
    pub fn backoff(mut self, initial: Duration, max: Duration) -> Self {
        self.config.initial_backoff = initial;
        self.config.max_backoff = max.max(initial).max(Duration::from_millis(1));
        self
    }
}

impl Replay<Redelivery> {
    /// Creates a replay that delivers the selected events directly to a consumer, keeping its inbox.
    ///
    /// `db` is the database of the log, which may differ from the consumer's. Other instances of the consumer can keep
    /// running. Events are processed like normal deliveries:
    ///
    /// - Events already in the inbox are ignored as duplicates. If an ordered consumer has only applied one as
    ///   [history](crate::Delivery::is_replay), its effects run and the events that its handlers emitted are stored.
    /// - Missed events are applied in sequence order, including their external effects.
    ///   [`Delivery::is_replay`](crate::Delivery::is_replay) returns `false`.
    /// - An event whose predecessor is missing is parked. An aggregate that is new to the consumer must start at
    ///   sequence 1, unless [gaps](Self::gaps) are accepted.
    /// - An event at or below the consumer's position that is not in the inbox, because its row expired or it was
    ///   accepted as a gap, is not applied. It is listed in [`Outcome::stale_events`].
    ///
    /// ```
    /// use outbox_runtime::{
    ///     consumer::ConsumerBuilder,
    ///     replay::{Replay, ReplayError, Selection},
    /// };
    /// use sea_orm::DatabaseConnection;
    ///
    /// async fn catch_up(log: DatabaseConnection, billing: ConsumerBuilder) -> Result<u64, ReplayError> {
    ///     Ok(Replay::redeliver(log, Selection::of("order"), billing).run().await?.sent)
    /// }
    /// ```
    pub fn redeliver(db: DatabaseConnection, selection: Selection, consumer: ConsumerBuilder) -> Self {
        Self::for_consumer(db, StartMode::New(selection.into()), |shutdown| Redelivery::new(consumer, shutdown))
    }

    /// Resumes an interrupted redelivery. See [`Replay::resume`].
    pub fn resume_redelivery(db: DatabaseConnection, replay_id: Uuid, consumer: ConsumerBuilder) -> Self {
        Self::for_consumer(db, StartMode::Resume(replay_id), |shutdown| Redelivery::new(consumer, shutdown))
    }
}

impl<R> Replay<Rebuild<R>>
where
    R: for<'t> AsyncFnOnce(&'t Tx) -> Result<(), HandlerError> + Clone,
{
    /// Creates a replay that rebuilds a consumer's state from the log.
    ///
    /// One transaction clears the consumer's inbox and positions and calls `reset`, which must delete the data that
    /// the handlers wrote. The log is then applied from the start, including any
    /// [repairs of parked events](crate::admin::repair). `db` is the database of the log, which may differ from the
    /// consumer's.
    ///
    /// `selection` must include everything that the consumer processes: use [`Selection::all`], or [`Selection::of`]
    /// if it processes one aggregate type. Other filters are rejected. If the consumer has applied events that are not
    /// in the log, the rebuild fails before it clears anything: see [`add_log`](Replay::add_log) and
    /// [`accept_lost_events`](Replay::accept_lost_events).
    ///
    /// ```
    /// use outbox_runtime::{
    ///     Tx,
    ///     consumer::ConsumerBuilder,
    ///     replay::{Outcome, Replay, ReplayError, Selection},
    /// };
    /// use sea_orm::{ConnectionTrait as _, DatabaseConnection};
    ///
    /// async fn rebuild(log: DatabaseConnection, billing: ConsumerBuilder) -> Result<Outcome, ReplayError> {
    ///     let reset = async |tx: &Tx| {
    ///         tx.execute_unprepared("DELETE FROM bills").await?;
    ///         Ok(())
    ///     };
    ///     Replay::rebuild(log, Selection::of("order"), billing, reset).run().await
    /// }
    /// ```
    ///
    /// On PostgreSQL, `reset` runs with `row_security = off`, so a statement that a policy applies to fails instead of
    /// missing rows. It can enable the setting again with `SET LOCAL`.
    ///
    /// # Live events
    ///
    /// Other instances of the consumer can keep running. They park incoming events and apply them in order after the
    /// rebuild. A relay must be running, because the rebuild waits for pending events.
    ///
    /// If the rebuild is stopped or fails, the state remains incomplete and live events remain parked until the
    /// rebuild is [resumed](Replay::resume_rebuild) or [replaced](Replay::replaces).
    ///
    /// # History
    ///
    /// A rebuild applies events as [history](crate::Delivery::is_replay), so it runs no effects and stores no emitted
    /// events. If an event's first live delivery is parked, the rebuild leaves it, and the rest of its aggregate, to
    /// the running consumer.
    ///
    /// Aggregates are not applied in their original order. An event whose handler fails is therefore parked and retried
    /// after the others, unless the consumer would quarantine it at once. Only if it still fails does
    /// [`on_rejected`](Replay::on_rejected) apply.
    #[doc(alias("projection", "read model"))]
    pub fn rebuild(db: DatabaseConnection, selection: Selection, consumer: ConsumerBuilder, reset: R) -> Self {
        Self::for_consumer(db, StartMode::New(selection.into()), |shutdown| Rebuild::new(consumer, reset, shutdown))
    }

    /// Resumes an interrupted rebuild. See [`Replay::resume`].
    ///
    /// Clears the state and calls `reset` only if no earlier run has done so.
    pub fn resume_rebuild(db: DatabaseConnection, replay_id: Uuid, consumer: ConsumerBuilder, reset: R) -> Self {
        Self::for_consumer(db, StartMode::Resume(replay_id), |shutdown| Rebuild::new(consumer, reset, shutdown))
    }

    /// Replaces an unfinished rebuild, which can then no longer be resumed, and discards the state that it built.
    ///
    /// The old rebuild must not be running, and the new selection must include the old one.
    pub fn replaces(mut self, replay_id: Uuid) -> Self {
        self.config.replaces = Some(replay_id);
        self
    }

    /// Adds the log of another shard or service that the consumer reads. Each log needs a running relay.
    ///
    /// The logs are applied one after another. An aggregate's events may be split over several of them, or be copied
    /// in several: each sequence number is applied once, in order. Such events can be counted more than once in the
    /// [`Outcome`]. If two logs have different events with the same ordering key and number, only one is applied.
    ///
    /// Each log stores its own progress. To resume the rebuild, pass the same logs in any order.
    #[doc(alias("shard", "producers"))]
    pub fn add_log(mut self, db: DatabaseConnection) -> Self {
        self.logs.push(db);
        self
    }

    /// Sets whether to rebuild without events whose commits were lost in a failover or restore. Defaults to `false`,
    /// which fails with [`ReplayError::ConsumerAhead`] if the consumer has applied such an event.
    ///
    /// The rebuild then also discards the parked events that were lost, and records them in `consumer_repairs`. It
    /// cannot see those that are still in the broker, so let the consumer catch up first. External effects and emitted
    /// events are not undone.
    ///
    /// An aggregate that has moved to an omitted shard causes [`ReplayError::Moved`] instead. This also covers a
    /// database that was split as the guide describes, but not a copy whose sequences were never marked as moved.
    #[doc(alias("failover", "force"))]
    pub fn accept_lost_events(mut self, accept: bool) -> Self {
        self.config.accepts_lost_events = accept;
        self
    }
}

impl<T: ReplayTarget> Replay<T> {
    fn new(db: DatabaseConnection, mode: StartMode, make_target: impl FnOnce(CancellationToken) -> T) -> Self {
        let (id, selection) = match mode {
            StartMode::New(selection) => (Uuid::now_v7(), Some(*selection)),
            StartMode::Resume(id) => (id, None),
        };
        let shutdown = CancellationToken::new();
        let target = make_target(shutdown.clone());
        Self { logs: vec![db], id, selection, target, config: ReplayConfig::default(), on_progress: None, shutdown }
    }

    fn for_consumer(db: DatabaseConnection, mode: StartMode, make_target: impl FnOnce(CancellationToken) -> T) -> Self {
        let mut replay = Self::new(db, mode, make_target);
        // Nothing is published, so the timeout only determines how much of the lease must remain before each event.
        replay.config.publish_timeout = Duration::from_secs(1);
        replay
    }

    /// Returns the ID that is needed to [resume](Self::resume) this replay.
    pub fn id(&self) -> Uuid {
        self.id
    }

    /// Sets the policy for events that have been deleted from the log. Defaults to [`Gaps::Reject`].
    pub fn gaps(mut self, gaps: Gaps) -> Self {
        self.config.gaps = gaps;
        self
    }

    /// Sets the policy for events that cannot be decoded. Defaults to [`OnBadEvent::Stop`].
    ///
    /// Only event types linked into this binary are checked. Unknown types and newer versions are sent unchanged.
    pub fn on_undecodable(mut self, policy: OnBadEvent) -> Self {
        self.config.on_undecodable = policy;
        self
    }

    /// Sets the policy for events that the publisher rejects or a handler fails on. Defaults to [`OnBadEvent::Stop`].
    ///
    /// With [`OnBadEvent::Continue`], a consumer parks the event like any failed delivery, which blocks later events
    /// of its aggregate. A running consumer retries it once any rebuild has completed.
    pub fn on_rejected(mut self, policy: OnBadEvent) -> Self {
        self.config.on_rejected = policy;
        self
    }

    /// Limits the number of events per second, spacing them evenly. Unlimited by default; 0 is treated as 1.
    pub fn rate(mut self, events_per_second: u32) -> Self {
        self.config.events_per_second = Some(events_per_second);
        self
    }

    /// Limits the estimated memory, in bytes, of each page of events that is read from the log. Defaults to 16 MiB.
    ///
    /// The limit is approximate. A page has at least one event, so an event of any size is replayed.
    pub fn max_buffer_bytes(mut self, bytes: usize) -> Self {
        self.config.max_buffer_bytes = bytes;
        self
    }

    /// Sets the lease duration. Another process can resume the replay once the lease has not been renewed this long.
    ///
    /// Must exceed twice the publish timeout, or two seconds if the target is a consumer. Defaults to one minute and
    /// is capped at one day.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.config.lease = lease.min(MAX_LEASE);
        self
    }

    /// Sets a callback that runs after the first event, after each page of up to 200 events, and when
    /// [`ReplayProgress::publisher_error`] changes. It must not block.
    pub fn on_progress(mut self, callback: impl Fn(&ReplayProgress) + Send + Sync + 'static) -> Self {
        self.on_progress = Some(Box::new(callback));
        self
    }

    /// Runs the replay until it completes or fails.
    ///
    /// # Cancellation
    /// If the future is dropped, the replay can be resumed once its lease expires. On MariaDB, do not drop the future:
    /// use [`run_until`](Self::run_until).
    ///
    /// # Errors
    /// After most errors the replay can be resumed. The exceptions are [`ReplayError::NotFound`],
    /// [`ReplayError::AlreadyCompleted`], and errors that prevent a new replay from starting:
    /// [`ReplayError::LeaseTooShort`], [`ReplayError::PartialRebuild`], an unmet requirement of
    /// [`replaces`](Replay::replaces), and a [`ReplayError::HistoryGap`] found by the initial check.
    pub async fn run(self) -> Result<Outcome, ReplayError> {
        // Box the large future so that it does not inflate the caller's.
        Box::pin(self.run_inner()).await
    }

    /// Like [`run`](Self::run), but stops after the current event once `shutdown` completes. The replay can then be
    /// resumed, and [`Outcome::was_stopped`] is set. If the replay ends first, `shutdown` is dropped.
    ///
    /// # Errors
    /// Fails like [`run`](Self::run).
    #[doc(alias("graceful shutdown", "stop"))]
    pub async fn run_until<F: IntoFuture>(self, shutdown: F) -> Result<Outcome, ReplayError> {
        let stop = self.shutdown.clone();
        let mut running = Box::pin(self.run_inner());
        tokio::select! {
            biased;
            _ = shutdown.into_future() => stop.cancel(),
            result = &mut running => return result,
        }
        running.await
    }

    async fn run_inner(self) -> Result<Outcome, ReplayError> {
        let Self { logs, id, selection, target, config, on_progress, shutdown } = self;
        if config.lease <= config.publish_timeout.saturating_mul(2) {
            return Err(ReplayError::LeaseTooShort);
        }
        if config.publish_timeout.is_zero() {
            return Err(ReplayError::InvalidConfig("the publish timeout must be greater than zero".into()));
        }
        for db in &logs {
            Schema::Outbox.check(db).await?;
            Schema::Outbox.check_settings(db).await?;
        }
        let requested_at = Instant::now();
        let mut others = if let Some(selection) = selection {
            if let Some(filter) = target.unsupported_filter(&selection) {
                return Err(ReplayError::PartialRebuild(filter));
            }
            // A consumer that joined later would run the effects of events that predate it.
            if selection.0.is_redelivery && selection.0.recipient.is_none() {
                return Err(ReplayError::InvalidConfig(
                    "a redelivery has no recipient; name the consumer with `Selection::recipient`".into(),
                ));
            }
            start::create(&logs, id, ReplaySpec { target: target.name(), ..selection.0 }, &config).await?
        } else {
            start::resume(&logs, id, target.name(), &config).await?
        };
        let first = others.remove(0);
        let lease = ReplayLease::new(first, others, requested_at, &config, on_progress, shutdown);
        Runner::new(logs, target, config, lease).run().await
    }
}

impl<T> fmt::Debug for Replay<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replay").field("id", &self.id).finish_non_exhaustive()
    }
}
