//! Cleaning the log beside publishing: a task of its own, so that neither waits for the other.

use std::{sync::Arc, time::Duration};

use sea_orm::DatabaseConnection;
use tokio::sync::watch;

use super::{RelayStatus, builder::Settings, handle::Cleaning, wake::Pauses};
use crate::{
    db::StoreError,
    retention::{
        Retention,
        cleanup::{Ended, Failure, Rest as _, Work, next_look, pass},
        policy::is_forever,
    },
    store::cleanup::lease::{Duty, Look, Term},
    telemetry,
    telemetry::metrics,
};

/// What a relay does about old events, as of its last step.
///
/// ```
/// fn line(status: &outbox_runtime::CleanupStatus) -> String {
///     format!("{} events deleted in {} passes", status.deleted, status.passes)
/// }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CleanupStatus {
    /// A pass is under way in this relay. Of all relays on the same tables one at a time makes passes.
    pub running: bool,
    /// Passes that this relay has brought to their end, since its start.
    pub passes: u64,
    /// Events that this relay has deleted from the log, since its start; not those that went with their acknowledgement
    /// ([`Retention::None`]).
    pub deleted: u64,
    /// Events past the horizon that its last pass has left alone: not published, published late, or unreadable.
    pub kept: u64,
    /// How long the last pass took.
    pub last_pass: Option<Duration>,
    /// Another live relay wants the log kept for ever, so nothing is deleted.
    pub is_kept_by_another: bool,
    /// The last failure of the database or of the archive, or an event that cannot be read. It is kept when things
    /// work again.
    pub last_error: Option<Arc<str>>,
}

/// Starts the task, if there is anything to do. It ends when `stop` says so or its sender is gone, and keeps `in_use` until then.
pub(super) fn start(
    db: &DatabaseConnection,
    in_use: watch::Receiver<()>,
    relay_id: &str,
    settings: &Settings,
    stop: watch::Receiver<bool>,
    status: watch::Sender<RelayStatus>,
) -> Result<Option<Cleaning>, StoreError> {
    let Some(retention @ (Retention::None | Retention::For(_))) = settings.retention else { return Ok(None) };
    if is_forever(retention.retention_ms()) {
        return Ok(None);
    }
    let duty = Duty::log(db, relay_id.to_owned(), settings.lease)?;
    let work = Work::Log { retention_ms: retention.retention_ms(), sink: settings.archive.clone() };
    let cleaner =
        Cleaner { duty, work, settings: settings.clone(), pauses: Pauses::until(stop), status, mine: None, looks: 0 };
    let task = tokio::spawn(async move {
        let _in_use = in_use;
        cleaner.run().await;
    });
    Ok(Some(Cleaning { task, patience: settings.lease }))
}

/// A relay that starts has other things to ask of the database.
const FIRST_LOOK: Duration = Duration::from_secs(1);

struct Cleaner {
    duty: Duty,
    work: Work,
    settings: Settings,
    pauses: Pauses,
    status: watch::Sender<RelayStatus>,
    /// The fence of our last term.
    mine: Option<i64>,
    looks: u64,
}

impl Cleaner {
    async fn run(mut self) {
        if self.pauses.rest(FIRST_LOOK.min(self.settings.pace.every)).await {
            return;
        }
        loop {
            let wait = match self.turn().await {
                Ok(Some(wait)) => wait,
                Ok(None) => return,
                Err(error) => {
                    let is_closed = error.is_closed();
                    self.failed("the log could not be cleaned", &error);
                    if is_closed {
                        return;
                    }
                    self.settings.pace.every
                }
            };
            if self.pauses.rest(wait).await {
                return;
            }
        }
    }

    /// Looks whose turn it is, and makes a pass if it is ours. `None`: it is to end.
    async fn turn(&mut self) -> Result<Option<Duration>, StoreError> {
        let every = self.settings.pace.every;
        let look = self.duty.look().await?;
        let is_kept = look.retention_ms.is_some_and(is_forever);
        self.tell(|status| status.is_kept_by_another = is_kept);
        let wait = look.due_in.max(look.held_for);
        if is_kept || !wait.is_zero() {
            return Ok(Some(self.later(&look, wait, is_kept)));
        }
        let Some(term) = self.duty.claim(&look).await? else {
            return Ok(Some(self.later(&look, every, false)));
        };
        self.mine = Some(term.fence);
        let is_to_end = self.clean(&term).await;
        Ok((!is_to_end).then_some(every))
    }

    fn later(&mut self, look: &Look, wait: Duration, is_kept: bool) -> Duration {
        if self.mine == Some(look.fence) && !is_kept {
            // Nobody has taken it since, so it is ours to go on with.
            return wait + Duration::from_millis(1);
        }
        self.looks += 1;
        next_look(wait, self.settings.pace.every, look.live, self.duty.me(), self.looks)
    }

    /// `true`: it is to end.
    async fn clean(&mut self, term: &Term) -> bool {
        let began = tokio::time::Instant::now();
        let before = self.status.borrow().cleanup.deleted;
        self.tell(|status| status.running = true);
        let (status, pace, mut counted) = (self.status.clone(), self.settings.pace, 0);
        let ended = pass(term, &self.work, pace, &mut self.pauses, |progress| {
            metrics::count(metrics::CLEANED, progress.deleted - counted);
            counted = progress.deleted;
            status.send_modify(|status| {
                status.cleanup.deleted = before + progress.deleted;
                status.cleanup.kept = progress.kept;
                if let Some(problem) = &progress.problem {
                    status.cleanup.last_error = Some(problem.as_str().into());
                }
            });
        })
        .await;
        // Somebody else may go on at once if this one was interrupted.
        let pause = if matches!(ended, Ok(Ended::Stopped)) { Duration::ZERO } else { pace.every };
        if !matches!(ended, Ok(Ended::Lost))
            && let Err(error) = term.finish(pause).await
        {
            self.failed("the duty to clean could not be given back; it is free when its lease ends", &error);
        }
        match &ended {
            Ok(_) => {}
            Err(Failure::Store(error)) => self.failed("the log could not be cleaned", error),
            Err(Failure::Sink(error)) => {
                self.failed("the archive refused a batch, so nothing of it was deleted", &**error);
            }
        }
        self.tell(|status| {
            status.running = false;
            if matches!(ended, Ok(Ended::Done)) {
                status.passes += 1;
                status.last_pass = Some(began.elapsed());
            }
        });
        matches!(ended, Ok(Ended::Stopped))
    }

    fn failed(&self, what: &str, error: &(dyn std::error::Error + 'static)) {
        let text = format!("{what}: {}", telemetry::chain(error));
        telemetry::warning!(relay = %self.duty.me(), "{text}");
        metrics::count(metrics::CLEANUP_FAILURES, 1);
        self.tell(|status| status.last_error = Some(text.into()));
    }

    fn tell(&self, change: impl FnOnce(&mut CleanupStatus)) {
        self.status.send_if_modified(|status| {
            let mut changed = status.cleanup.clone();
            change(&mut changed);
            let is_news = changed != status.cleanup;
            status.cleanup = changed;
            is_news
        });
    }
}
