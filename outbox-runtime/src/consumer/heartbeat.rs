//! Records in the consumer's database that an instance is running, and in what state.
//!
//! A consumer is expected to run while it has a heartbeat row. A clean stop marks the row instead of deleting it, so
//! only an operator can end the reports.

use std::time::Duration;

use futures_util::future::{BoxFuture, join};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{erasure::scrub_periodically, instance::Instance, poller::MAX_QUOTA_WAIT, retry::with_retry, types::Halt};
use crate::{
    store::inbox::instances::{ConsumerState, Report},
    telemetry::{chain, quiet},
};

/// The maximum time between heartbeats. Two can be missed before the instance counts as stopped.
const INTERVAL: Duration = Duration::from_secs(10);

/// How often the status is checked for a change that is worth an early heartbeat. This needs no query.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

const STALLED_AFTER: Duration = Duration::from_mins(5);

/// How long a heartbeat may delay the shutdown. If the last one is lost, the previous one expires.
const SHUTDOWN_LIMIT: Duration = Duration::from_secs(2);

/// Writes the first heartbeat, from which on the consumer is expected to run.
pub(super) async fn register(instance: &Instance) -> Result<(), Halt> {
    let (db, row, report) = (&instance.db, &instance.store.heartbeat, Heartbeat::new(instance).report(Instant::now()));
    with_retry(instance, || row.write(db, &report)).await?;
    with_retry(instance, || Box::pin(row.delete_old(db))).await
}

pub(super) struct Heartbeat<'a> {
    instance: &'a Instance,
    progress: Progress,
}

impl<'a> Heartbeat<'a> {
    pub(super) fn new(instance: &'a Instance) -> Self {
        Self { instance, progress: Progress::new(Instant::now()) }
    }

    /// Writes heartbeats and clears erased data until `stop` is cancelled.
    pub(super) fn run(&mut self, stop: CancellationToken) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let limit = async {
                stop.cancelled().await;
                sleep(SHUTDOWN_LIMIT).await;
            };
            let scrubs = scrub_periodically(self.instance, &stop);
            tokio::select! {
                ((), ()) = join(self.repeat(&stop), scrubs) => {}
                () = limit => {}
            }
        })
    }

    /// Records that the instance has stopped.
    pub(super) fn finish(mut self, has_failed: bool) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let problem = has_failed.then(|| "stopped by an error".to_owned());
            let report = Report { state: ConsumerState::Stopped, problem, ..self.report(Instant::now()) };
            let _ = timeout(SHUTDOWN_LIMIT.min(self.instance.config.shutdown_timeout), self.write(&report)).await;
        })
    }

    async fn repeat(&mut self, stop: &CancellationToken) {
        let (instance, mut written, mut due_at) = (self.instance, None, Instant::now());
        let started_at = due_at;
        while timeout(CHECK_INTERVAL, stop.cancelled()).await.is_err() {
            let report = self.report(Instant::now());
            let summary =
                Some((report.state, report.problem, report.lag, report.drained_at, instance.status.incidents()));
            if summary == written && Instant::now() < due_at {
                continue;
            }
            let acquiring = timeout(MAX_QUOTA_WAIT, instance.quota.acquire());
            let Some(_connection) = stop.run_until_cancelled(acquiring).await else { return };
            // The interval grows with the instance's age, so that `Peer::has_crashed` detects a crash loop early.
            (written, due_at) = (summary, Instant::now() + INTERVAL.min(3 * started_at.elapsed()));
            let report = self.report(Instant::now());
            self.write(&report).await;
            // Limits the drift of the clock that dates lag measurements.
            if report.drained_at.is_some()
                && let Ok(entry) = Box::pin(quiet(instance.store.registry.load(&instance.db))).await
            {
                instance.status.set_clock(entry.now);
            }
        }
    }

    async fn write(&self, report: &Report) {
        let Instance { name, db, store, .. } = self.instance;
        if let Err(error) = quiet(store.heartbeat.write(db, report)).await {
            tracing::warn!(consumer = &**name, error = chain(&error), "failed to write a heartbeat");
        }
    }

    fn report(&mut self, now: Instant) -> Report {
        let (status, incidents) = (self.instance.status.current(), self.instance.status.incidents());
        let has_work = !status.paused && status.lag.is_some_and(|lag| lag > 0);
        let is_stalled = self.progress.update(status.processed(), has_work, now);
        let problem = status.health().reason;
        let state = if problem.is_some() {
            ConsumerState::NotReady
        } else if status.paused {
            ConsumerState::Paused
        } else if status.waiting || status.stopped_at.is_some() {
            ConsumerState::Waiting
        } else if status.standby {
            ConsumerState::Standby
        } else if status.catching_up {
            ConsumerState::CatchingUp
        } else if is_stalled {
            ConsumerState::Stalled
        } else {
            ConsumerState::Running
        };
        let (error_age, last_error) = incidents.error.map(|(at, error)| (now - at, error)).unzip();
        let (progress_age, loss_age) = (self.progress.made_at.map(|at| now - at), incidents.loss.map(|at| now - at));
        let drained_at = self.instance.status.drained_at();
        Report { state, problem, last_error, lag: status.lag, progress_age, error_age, loss_age, drained_at }
    }
}

/// Derives progress from samples of the counters, so that deliveries do no extra work.
struct Progress {
    processed: u64,
    made_at: Option<Instant>,
    /// When the instance last made progress or had nothing to do.
    waiting_since: Instant,
}

impl Progress {
    fn new(now: Instant) -> Self {
        Self { processed: 0, made_at: None, waiting_since: now }
    }

    /// Returns whether the instance is stalled.
    fn update(&mut self, processed: u64, has_work: bool, now: Instant) -> bool {
        if processed != self.processed {
            *self = Self { processed, made_at: Some(now), waiting_since: now };
        } else if !has_work {
            self.waiting_since = now;
        }
        now - self.waiting_since >= STALLED_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_stalls_only_while_it_has_work() {
        let start = Instant::now();
        let mut progress = Progress::new(start);
        let mut is_stalled =
            |minute, processed, has_work| progress.update(processed, has_work, start + Duration::from_mins(minute));
        assert!(!is_stalled(60, 0, false) && !is_stalled(64, 0, true));
        assert!(is_stalled(65, 0, true));
        assert!(!is_stalled(66, 1, true) && !is_stalled(70, 1, true));
    }
}
