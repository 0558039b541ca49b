//! Cleaning the log by hand, or from cron.

use std::{fmt, sync::Arc, time::Duration};

use chrono::{TimeDelta, Utc};
use sea_orm::DatabaseConnection;
use uuid::Uuid;

use crate::{
    db::StoreError,
    event::BoxError,
    relay::Pauses,
    retention::{
        ArchiveSink, CleanupConfig,
        archive::Sink,
        cleanup::{Ended, Failure, Progress, Work, pass},
        policy::{is_forever, retention_millis},
    },
    store::{cleanup::lease::Duty, outbox::log, stats::doctor},
};

/// Why the log was not cleaned to the end. What was deleted by then stays deleted.
///
/// ```
/// use outbox_runtime::admin::CleanupError;
///
/// assert!(CleanupError::Busy.to_string().contains("later"));
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CleanupError {
    /// A relay, or somebody else, is at it.
    #[error("somebody else cleans the log at this moment: let it, or try later")]
    Busy,
    /// A live relay wants the log kept for ever.
    #[error("a relay that runs was told `Retention::Forever`: stop it, or give it another retention")]
    Kept,
    /// The duty went to somebody else while this one was held up.
    #[error("cleaning took so long that somebody else went on with it")]
    Lost,
    /// The archive refused a batch. Nothing of it was deleted.
    #[error("the archive refused a batch, so nothing of it was deleted")]
    Archive(#[source] BoxError),
    /// An event cannot be read, so it was neither archived nor deleted. Others were.
    #[error("some events stay, since they cannot be archived: {0}")]
    Unreadable(String),
    /// The database refused.
    #[error("the log could not be cleaned")]
    Store(#[from] StoreError),
}

/// What a pass has done.
///
/// ```
/// fn line(cleaned: outbox_runtime::admin::Cleaned) -> String {
///     format!("{} deleted, {} kept", cleaned.deleted, cleaned.kept)
/// }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cleaned {
    /// Events that were deleted.
    pub deleted: u64,
    /// Events old enough that stay: not published, or published late.
    pub kept: u64,
}

/// One pass over the log.
///
/// ```
/// use std::time::Duration;
/// use outbox_runtime::admin::{Cleanup, CleanupError};
///
/// # async fn run(db: sea_orm::DatabaseConnection) -> Result<(), CleanupError> {
/// let month = Duration::from_secs(30 * 24 * 3_600);
/// let cleaned = Cleanup::older_than(month).run(&db).await?;
/// println!("{} events deleted, {} not published yet", cleaned.deleted, cleaned.kept);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing is deleted before `run`"]
pub struct Cleanup {
    keeps: Duration,
    sink: Option<Sink>,
    pace: CleanupConfig,
    listener: Option<Listener>,
}

#[derive(Clone)]
struct Listener(Arc<dyn Fn(Cleaned) + Send + Sync>);

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Listener")
    }
}

impl Cleanup {
    /// Deletes events that were recorded longer ago, by the database's clock, and are published. Where a relay that runs
    /// wants them kept longer, its time counts.
    pub fn older_than(age: Duration) -> Self {
        Self { keeps: age, sink: None, pace: CleanupConfig::default(), listener: None }
    }

    /// Where events go before they are deleted.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use outbox_runtime::{ArchiveSink, admin::{Cleanup, CleanupError}};
    /// # async fn run(db: sea_orm::DatabaseConnection, sink: impl ArchiveSink) -> Result<(), CleanupError> {
    /// Cleanup::older_than(Duration::from_secs(86_400)).archive(sink).run(&db).await?;
    /// # Ok(()) }
    /// ```
    pub fn archive(mut self, sink: impl ArchiveSink) -> Self {
        self.sink = Some(Sink::new(sink));
        self
    }

    /// Size of the batches and pauses between them.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use outbox_runtime::{CleanupConfig, admin::Cleanup};
    /// let in_a_hurry = Cleanup::older_than(Duration::from_secs(86_400)).pace(CleanupConfig::default().rest(0));
    /// # let _ = in_a_hurry;
    /// ```
    pub fn pace(mut self, pace: CleanupConfig) -> Self {
        self.pace = pace;
        self
    }

    /// Is told how far the pass has come, after each batch.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use outbox_runtime::admin::Cleanup;
    /// let told = Cleanup::older_than(Duration::from_secs(86_400)).on_progress(|done| println!("{}", done.deleted));
    /// # let _ = told;
    /// ```
    pub fn on_progress(mut self, listener: impl Fn(Cleaned) + Send + Sync + 'static) -> Self {
        self.listener = Some(Listener(Arc::new(listener)));
        self
    }

    /// How many events the pass would look at and probably delete: published, and old enough by the database's clock. It counts
    /// them one by one.
    ///
    /// # Errors
    /// [`CleanupError::Kept`], [`CleanupError::Store`].
    pub async fn count(&self, db: &DatabaseConnection) -> Result<u64, CleanupError> {
        let (ahead, _) = doctor::clock(db).await?;
        let wanted = Duty::log(db, Uuid::now_v7().to_string(), LEASE)?.look().await?.retention_ms;
        if wanted.is_some_and(is_forever) {
            return Err(CleanupError::Kept);
        }
        let keeps = TimeDelta::milliseconds(retention_millis(self.keeps).max(wanted.unwrap_or(0)));
        Ok(log::published_before(db, Utc::now() + ahead - keeps).await?)
    }

    /// Makes the pass, whether or not one is due. Dropping the future loses nothing; others may go on after 30 s then. On
    /// `MariaDB` run it in a task of its own and let it come to its end.
    ///
    /// # Errors
    /// [`CleanupError`].
    pub async fn run(&self, db: &DatabaseConnection) -> Result<Cleaned, CleanupError> {
        let duty = Duty::log(db, Uuid::now_v7().to_string(), LEASE)?;
        let look = duty.look().await?;
        if look.retention_ms.is_some_and(is_forever) {
            return Err(CleanupError::Kept);
        }
        if !look.held_for.is_zero() {
            return Err(CleanupError::Busy);
        }
        let Some(term) = duty.claim(&look).await? else { return Err(CleanupError::Busy) };
        let work = Work::Log { retention_ms: retention_millis(self.keeps), sink: self.sink.clone() };
        let mut done = Progress::default();
        let tell = |progress: &Progress| {
            done.clone_from(progress);
            if let Some(Listener(listener)) = &self.listener {
                listener(Cleaned { deleted: progress.deleted, kept: progress.kept });
            }
        };
        let ended = pass(&term, &work, self.pace, &mut Pauses::to_the_end(), tell).await;
        if !matches!(ended, Ok(Ended::Lost)) {
            term.finish(look.due_in).await?;
        }
        match ended {
            Ok(Ended::Done | Ended::Stopped) => {}
            Ok(Ended::Lost) => return Err(CleanupError::Lost),
            Err(Failure::Sink(error)) => return Err(CleanupError::Archive(error)),
            Err(Failure::Store(error)) => return Err(error.into()),
        }
        match done.problem {
            Some(problem) => Err(CleanupError::Unreadable(problem)),
            None => Ok(Cleaned { deleted: done.deleted, kept: done.kept }),
        }
    }
}

/// As long as nobody can tell whether this one still lives.
const LEASE: Duration = Duration::from_secs(30);
