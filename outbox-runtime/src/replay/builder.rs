//! The public API for configuring, running and stopping a replay.

use std::time::Duration;

use futures_util::future::BoxFuture;
use sea_orm::DatabaseConnection;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{
    config::ReplayConfig, error::ReplayError, point::ResumePoint, report::ReplayReport, runner::Runner,
    selection::Selection,
};
use crate::{
    db::copy,
    event::{SHARED_SEQUENCE_ID, is_shared_sequence},
    store::{
        migrations::{Schema, check_outbox},
        outbox::{history::Range, local_types, replays},
    },
    transport::{BoxPublisher, Publisher},
};

enum Start {
    New(Box<Selection>),
    Resume(String),
}

/// Configures and runs a replay. See the [module documentation](crate::replay) for its guarantees.
#[must_use = "a replay does nothing until `run` is called"]
#[doc(alias("backfill", "republish", "reprocess"))]
#[derive(derive_more::Debug)]
#[debug("Replay {{ id: {id}, .. }}")]
pub struct Replay {
    db: DatabaseConnection,
    id: Uuid,
    start: Start,
    publisher: BoxPublisher,
    config: ReplayConfig,
}

impl Replay {
    /// Creates a replay that publishes the selected events, each with a
    /// [`REPLAY_HEADER`](crate::event::REPLAY_HEADER).
    ///
    /// A consumer processes the events after its start that it has missed, including their external effects. Use
    /// [`Selection::recipient`] to address only one consumer.
    pub fn publish(db: DatabaseConnection, selection: Selection, publisher: impl Publisher) -> Self {
        let start = Start::New(Box::new(selection));
        Self { db, id: Uuid::now_v7(), start, publisher: publisher.boxed(), config: ReplayConfig::default() }
    }

    /// Continues a replay of the same database from any [`ReplayReport::resume_point`] that it has reported.
    ///
    /// Only the selection and the progress are restored. Set all other options again.
    ///
    /// Events that were deleted in the meantime are [gaps](Self::accept_gaps).
    pub fn resume(db: DatabaseConnection, resume_point: impl Into<String>, publisher: impl Publisher) -> Self {
        let start = Start::Resume(resume_point.into());
        Self { db, id: Uuid::now_v7(), start, publisher: publisher.boxed(), config: ReplayConfig::default() }
    }

    /// Sets the timeout for one publish attempt. Defaults to 10 seconds.
    pub fn publish_timeout(mut self, timeout: Duration) -> Self {
        self.config.publish_timeout = timeout;
        self
    }

    /// Sets the initial and maximum delay between publish attempts. Defaults to 100 ms and 30 seconds.
    ///
    /// An unavailable publisher is retried indefinitely. An event counts as [rejected](Self::skip_rejected) after eight
    /// retryable rejections. A longer [`retry_after`](crate::transport::PublishError::retry_after) is respected, up to
    /// one hour.
    pub fn backoff(mut self, initial: Duration, max: Duration) -> Self {
        self.config.initial_backoff = initial;
        self.config.max_backoff = max.max(initial).max(Duration::from_millis(1));
        self
    }

    /// Returns the ID in the replay header of this run. A resumed replay has a new ID.
    pub fn id(&self) -> Uuid {
        self.id
    }

    /// Replays the remaining events if some have been deleted from the log. By default, the replay then fails with
    /// [`ReplayError::HistoryGap`].
    ///
    /// The selected sequences are checked when the replay starts or resumes, and whenever cleanup has reached its
    /// position. The check includes the events that were already sent. With a start time, each sequence is checked from
    /// its first selected event that is in the log.
    pub fn accept_gaps(mut self) -> Self {
        self.config.accepts_gaps = true;
        self
    }

    /// Skips the events that the publisher rejects, and lists them in [`ReplayReport::rejected_events`]. By default,
    /// the replay fails with [`ReplayError::Rejected`], and resuming it retries that event.
    pub fn skip_rejected(mut self) -> Self {
        self.config.skips_rejected = true;
        self
    }

    /// Limits the number of events per second, spacing them evenly. Unlimited by default; 0 is treated as 1.
    pub fn rate_limit(mut self, events_per_second: u32) -> Self {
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

    /// Sets a callback that runs before and after the first event, after each page of up to 200 events, while waiting
    /// for the relay, when [`ReplayReport::publisher_error`] changes, and when sending ends or fails. It must not
    /// block.
    pub fn on_progress(mut self, callback: impl Fn(&ReplayReport) + Send + Sync + 'static) -> Self {
        self.config.on_progress = Some(Box::new(callback));
        self
    }

    /// Runs the replay until it completes or fails.
    ///
    /// # Cancellation
    /// On MySQL and MariaDB, do not drop the future: use [`run_until`](Self::run_until).
    ///
    /// # Errors
    /// After a [`ReplayError`], resume from the last point that [`on_progress`](Self::on_progress) received. If it
    /// received none, this run has sent nothing.
    pub async fn run(self) -> Result<ReplayReport, ReplayError> {
        self.run_inner(CancellationToken::new()).await
    }

    /// Like [`run`](Self::run), but stops after the current event once `shutdown` completes. The replay can then be
    /// resumed, and [`ReplayReport::was_stopped`] is set. If the replay ends first, `shutdown` is dropped.
    ///
    /// # Errors
    /// Fails like [`run`](Self::run).
    #[doc(alias("graceful shutdown", "stop"))]
    pub async fn run_until<F: IntoFuture>(self, shutdown: F) -> Result<ReplayReport, ReplayError> {
        let stop = CancellationToken::new();
        let mut running = self.run_inner(stop.clone());
        tokio::select! {
            biased;
            _ = shutdown.into_future() => stop.cancel(),
            result = &mut running => return result,
        }
        running.await
    }

    fn run_inner(self, shutdown: CancellationToken) -> BoxFuture<'static, Result<ReplayReport, ReplayError>> {
        Box::pin(async move {
            let Self { db, id, start, publisher, config } = self;
            if config.publish_timeout.is_zero() {
                return Err(ReplayError::InvalidConfig("the publish timeout must be greater than zero".into()));
            }
            check_outbox(&db).await?;
            if !publisher.destination().is_database() {
                copy::check_transport(publisher.destination().is_broker())?;
                local_types::declare(&db).await?;
            }
            Schema::Outbox.check_settings(&db).await?;
            let is_for_feed = publisher.destination().is_database();
            let mut point = match start {
                Start::Resume(text) => ResumePoint::decode(&text)?,
                Start::New(mut selection) => {
                    selection.0.is_for_feed = is_for_feed;
                    let spec = replays::resolve(&db, selection.0).await?;
                    if spec.sequence_name.as_deref().is_some_and(is_shared_sequence)
                        && spec.sequence_id.as_ref().is_some_and(|id| id != SHARED_SEQUENCE_ID)
                    {
                        let problem = "cannot select one aggregate of a shared sequence; omit the aggregate ID";
                        return Err(ReplayError::InvalidConfig(problem.into()));
                    }
                    let range = Range::since(&db, spec.recorded_from.unwrap_or_default()).await?;
                    ResumePoint { spec, range }
                }
            };
            point.spec.is_for_feed = is_for_feed;
            Runner::new(db, publisher, config, id, point, shutdown).run().await
        })
    }
}
