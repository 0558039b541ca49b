//! Saves a replay's progress and renews its lease. One write per log does both.

use std::{mem, pin::pin, slice, time::Duration};

use sea_orm::DatabaseConnection;
use tokio::{
    task::coop::consume_budget,
    time::{Instant, sleep_until, timeout_at},
};
use tokio_util::sync::CancellationToken;

use super::{
    config::ReplayConfig,
    error::{Interrupt, ReplayError},
    outcome::ReplayProgress,
};
use crate::{
    db::StoreError,
    fault::{FaultPoint, reach},
    store::outbox::replays::{self, Checkpoint, ReplayState},
};

pub(super) type ProgressCallback = Box<dyn Fn(&ReplayProgress) + Send + Sync>;

/// A log and the replay's progress in it.
#[derive(Default)]
pub(super) struct Log {
    pub(super) db: DatabaseConnection,
    pub(super) checkpoint: Checkpoint,
}

/// Writes every checkpoint, even if one fails, so that an unreachable log does not keep the others leased. Returns
/// `false` if another owner has claimed any of them.
pub(super) async fn save_all(logs: &mut [Log], state: ReplayState, lease: Duration) -> Result<bool, StoreError> {
    let mut result: Result<bool, StoreError> = Ok(true);
    for log in logs {
        let saved = replays::save(&log.db, &mut log.checkpoint, state, lease).await;
        result = result.and_then(|is_owner| Ok(saved? && is_owner));
    }
    result
}

/// Exclusive ownership of a replay and its checkpoints.
pub(super) struct ReplayLease {
    /// The log that is being read.
    current: Log,
    /// Leased all along, so that cleanup keeps their events.
    others: Vec<Log>,
    duration: Duration,
    /// Measured from before the request, so it is never later than the expiry in the database.
    expires_at: Instant,
    publish_timeout: Duration,
    on_progress: Option<ProgressCallback>,
    publisher_error: Option<String>,
    shutdown: CancellationToken,
}

impl ReplayLease {
    /// Wraps leased checkpoints. `requested_at` must precede the statement that acquired the first lease.
    pub(super) fn new(
        current: Log,
        others: Vec<Log>,
        requested_at: Instant,
        config: &ReplayConfig,
        on_progress: Option<ProgressCallback>,
        shutdown: CancellationToken,
    ) -> Self {
        let (duration, publish_timeout) = (config.lease, config.publish_timeout);
        Self {
            current,
            others,
            duration,
            expires_at: requested_at + duration,
            publish_timeout,
            on_progress,
            publisher_error: None,
            shutdown,
        }
    }

    pub(super) fn db(&self) -> &DatabaseConnection {
        &self.current.db
    }

    pub(super) fn other_dbs(&self) -> Vec<DatabaseConnection> {
        self.others.iter().map(|log| log.db.clone()).collect()
    }

    /// Makes the next log current. The first one follows the last.
    pub(super) fn next_log(&mut self) {
        if let Some(next) = self.others.first_mut() {
            mem::swap(&mut self.current, next);
            self.others.rotate_left(1);
        }
    }

    fn checkpoints(&self) -> impl Iterator<Item = &Checkpoint> {
        self.others.iter().map(|log| &log.checkpoint).chain([&self.current.checkpoint])
    }

    /// Returns whether any run has sent events or finished the initial scan of a log.
    pub(super) fn has_progress(&self) -> bool {
        self.checkpoints().any(|checkpoint| checkpoint.sent > 0 || checkpoint.pass > 0)
    }

    pub(super) fn checkpoint(&self) -> &Checkpoint {
        &self.current.checkpoint
    }

    /// Returns the checkpoint for modification. The next save or renewal writes the changes.
    pub(super) fn checkpoint_mut(&mut self) -> &mut Checkpoint {
        &mut self.current.checkpoint
    }

    async fn write(&mut self, state: ReplayState) -> Result<bool, StoreError> {
        let current = save_all(slice::from_mut(&mut self.current), state, self.duration).await;
        let others = save_all(&mut self.others, state, self.duration).await;
        Ok(current? && others?)
    }

    /// Writes the checkpoint, renews the lease and reports progress.
    pub(super) async fn save(&mut self, state: ReplayState) -> Result<(), ReplayError> {
        let expires_at = Instant::now() + self.duration;
        reach(FaultPoint::DuringReplay).await.map_err(StoreError::from)?;
        if !self.write(state).await? {
            return Err(ReplayError::TakenOver(self.checkpoint().id));
        }
        self.expires_at = expires_at;
        self.report_progress();
        Ok(())
    }

    /// Runs `future` to completion while renewing the lease. Failed renewals are retried and do not cancel `future`.
    pub(super) async fn renew_during<O>(&mut self, future: impl Future<Output = O>) -> O {
        let mut future = pin!(future);
        let duration = self.duration;
        let mut renew_at = self.expires_at.checked_sub(duration / 2).unwrap_or(self.expires_at);
        loop {
            if let Ok(output) = timeout_at(renew_at, future.as_mut()).await {
                return output;
            }
            let expires_at = Instant::now() + duration;
            // Keep polling `future`, since it may hold the pool's only connection.
            let (output, result) = {
                let mut renewal = pin!(self.write(ReplayState::Running));
                tokio::select! {
                    biased;
                    output = future.as_mut() => (Some(output), renewal.await),
                    result = renewal.as_mut() => (None, result),
                }
            };
            let is_renewed = matches!(result, Ok(true));
            if is_renewed {
                self.expires_at = expires_at;
            }
            if let Some(output) = output {
                return output;
            }
            renew_at = Instant::now() + if is_renewed { duration / 2 } else { duration / 8 };
        }
    }

    /// Waits until `deadline` while renewing the lease. On success, the remaining lease outlasts one publish attempt.
    ///
    /// Returns [`Interrupt::Stopped`] if a stop was requested, even if `deadline` has already passed.
    pub(super) async fn wait_until(&mut self, deadline: Instant) -> Result<(), Interrupt> {
        let margin = self.publish_timeout + self.publish_timeout / 2;
        loop {
            if self.expires_at < Instant::now() + margin {
                self.save(ReplayState::Running).await?;
            }
            let renew_at = self.expires_at.checked_sub(margin).unwrap_or(deadline);
            tokio::select! {
                biased;
                () = self.shutdown.cancelled() => return Err(Interrupt::Stopped),
                // A timer rounds even an elapsed deadline up to the next millisecond, which would limit the event rate.
                () = consume_budget(), if deadline <= Instant::now() => {}
                () = sleep_until(deadline.min(renew_at)) => {}
            }
            let now = Instant::now();
            if deadline <= now && self.expires_at > now + self.publish_timeout {
                return Ok(());
            }
        }
    }

    /// Sets or clears the reason that the publisher is unavailable, and reports a change.
    pub(super) fn set_publisher_error(&mut self, error: Option<String>) {
        if self.publisher_error == error {
            return;
        }
        if let Some(error) = error.as_deref() {
            tracing::warn!(replay = %self.checkpoint().id, error, "replay target unavailable; retrying");
        }
        self.publisher_error = error;
        self.report_progress();
    }

    pub(super) fn report_progress(&self) {
        if let Some(callback) = &self.on_progress {
            callback(&self.progress());
        }
    }

    pub(super) fn progress(&self) -> ReplayProgress {
        let unsigned = |count: i64| u64::try_from(count).unwrap_or(0);
        ReplayProgress {
            replay_id: self.checkpoint().id,
            sent: unsigned(self.checkpoints().map(|checkpoint| checkpoint.sent).sum()),
            undecodable: unsigned(self.checkpoints().map(|checkpoint| checkpoint.undecodable).sum()),
            rejected: unsigned(self.checkpoints().map(|checkpoint| checkpoint.rejected).sum()),
            pass: unsigned(self.checkpoint().pass),
            publisher_error: self.publisher_error.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn elapsed_deadline_does_not_wait_for_a_timer() {
        let (config, shutdown) = (ReplayConfig::default(), CancellationToken::new());
        let mut lease = ReplayLease::new(Log::default(), Vec::new(), Instant::now(), &config, None, shutdown.clone());
        assert!(matches!(lease.wait_until(Instant::now()).now_or_never(), Some(Ok(()))));
        shutdown.cancel();
        assert!(matches!(lease.wait_until(Instant::now()).now_or_never(), Some(Err(Interrupt::Stopped))));
    }
}
