//! The heartbeat of an *instance*, which is one running copy of a consumer.
//!
//! Instances divide work among themselves, such as a projection's lease, shares of the database transport's feed, and
//! running calls to other systems. If one dies, its *peers* must take over. Each instance therefore keeps renewing a
//! row, from its start until its last job has ended, and owns its work for as long as that row has not expired. The row
//! also reports the instance's state to operators.
//!
//! A row that expires without a recorded stop is a crash. A clean stop marks the row instead of deleting it, so the
//! consumer is still expected to run until an operator removes it.
//!
//! A process that restarts after a crash finds a heartbeat that has not expired, and cannot tell whether it belongs to
//! its predecessor or to a live replica. It therefore runs a *liveness probe*, which shortens the other heartbeats to
//! three seconds. Live instances renew theirs in time, and a dead one's expires.
//!
//! An idle instance without peers would write heartbeats that nothing reads. It instead writes one
//! [promise](crate::store::quiet) that lasts for minutes, and its row is then *quiet*. A peer that appears *challenges*
//! that row, which makes it expire unless its owner resumes the heartbeats. Instances notice peers and challenges
//! through the *watch*, a periodic query that all loops of the process share.

use std::{mem, sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, join};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::{retry::with_retry, shared::Instance};
use crate::{
    consumer::base::{status::OutageGuard, types::Abort},
    db::{Reading, ServicePool, StoreError, WatchProbe, is_blocked_by_handler, pool::is_same_pool, tick, with_timeout},
    store::{
        inbox::instances::{ConsumerState, HEARTBEAT_INTERVAL, InstanceRow, Report},
        quiet::{Company, Promise, Quietness},
    },
    telemetry::{chain, without_logging},
};

/// How often the status is checked for a change that is worth an early heartbeat. This needs no query.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before another attempt to write a row that was locked.
const LOCKED_DELAY: Duration = Duration::from_millis(200);
/// How long a write waits for the dedicated connection alone. Exceeds that connection's lock timeout on MySQL.
const FALLBACK_DELAY: Duration = Duration::from_secs(4);
const STALLED_AFTER: Duration = Duration::from_mins(5);
/// How long a heartbeat may delay the shutdown. If the last one is lost, the previous one expires.
pub(crate) const SHUTDOWN_LIMIT: Duration = Duration::from_secs(2);

/// Writes the first heartbeat, from which on the consumer is expected to run.
pub(crate) async fn register(instance: &Instance) -> Result<(), Abort> {
    let Instance { db, store, presence, .. } = instance;
    let report = Heartbeat::new(instance).report(Instant::now());
    with_retry(instance, || store.heartbeat.write(db, &report)).await?;
    presence.record_heartbeat(Instant::now());
    Ok(())
}

/// Challenges the quiet rows for an instance that does not run the liveness probe.
pub(crate) async fn challenge_peers(instance: &Instance) -> Result<(), Abort> {
    with_retry(instance, || Box::pin(instance.store.heartbeat.challenge_peers(&instance.db))).await
}

/// Runs the liveness probe and deletes old rows. An instance of a projection must not call this unless its version owns
/// the tables, or it could make the owner seem gone.
pub(crate) async fn check_peers(instance: &Instance) -> Result<(), Abort> {
    let Instance { db, store, .. } = instance;
    with_retry(instance, || store.heartbeat.probe_liveness(db)).await?;
    with_retry(instance, || store.heartbeat.delete_old(db)).await
}

pub(crate) struct Heartbeat<'a> {
    instance: &'a Instance,
    /// Provides a dedicated connection, so that a busy application pool cannot delay heartbeats. Set by `during`.
    pool: Option<Arc<ServicePool>>,
    progress: ProgressTracker,
    /// Reports an outage in the status for as long as it is held.
    outage: Option<OutageGuard<'a>>,
}

impl<'a> Heartbeat<'a> {
    pub(crate) fn new(instance: &'a Instance) -> Self {
        Self { instance, pool: None, progress: ProgressTracker::new(Instant::now()), outage: None }
    }

    /// Writes heartbeats until `work` completes.
    pub(crate) async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        self.pool = Some(ServicePool::of(&self.instance.db));
        let ended = CancellationToken::new();
        let work = async {
            let _end = ended.clone().drop_guard();
            work.await
        };
        join(work, self.run(&ended)).await.0
    }

    /// Records that the instance has stopped, which frees its lease.
    pub(crate) fn finish(mut self, has_failed: bool) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let limit = self.shutdown_limit();
            let problem = has_failed.then(|| "stopped by an error".to_owned());
            let report =
                Report { state: ConsumerState::Stopped, ttl: Duration::ZERO, problem, ..self.report(Instant::now()) };
            let write = async {
                while !self.write(&report, false).await {
                    sleep(LOCKED_DELAY).await;
                }
            };
            let _ = timeout(limit, write).await;
        })
    }

    fn shutdown_limit(&self) -> Duration {
        SHUTDOWN_LIMIT.min(self.instance.config.shutdown_timeout)
    }

    /// Lets a running write finish after `stop`, because it could otherwise overwrite the last one.
    fn run<'b>(&'b mut self, stop: &'b CancellationToken) -> BoxFuture<'b, ()> {
        let limit = self.shutdown_limit();
        Box::pin(async move {
            let deadline = async {
                stop.cancelled().await;
                sleep(limit).await;
            };
            tokio::select! {
                () = self.repeat(stop) => {}
                () = deadline => {}
            }
        })
    }

    /// Writes a heartbeat whenever one is due or the status has changed, or a promise instead while the instance is
    /// idle.
    async fn repeat(&mut self, stop: &CancellationToken) {
        let Instance { db, config, store, status, presence, feed, .. } = self.instance;
        let interval = HEARTBEAT_INTERVAL.min(config.lease / 5);
        // A quiet instance that dies is noticed only by the events that wait for it. It may therefore become quiet
        // only if its feed and its row are in the same pool's database.
        let shares_feed = feed.get().is_some_and(|feed| is_same_pool(feed, db));
        let mut probe = WatchProbe::new(db, if shares_feed { tick::PERIOD } else { HEARTBEAT_INTERVAL });
        probe.set(store.heartbeat.watch());
        let mut quietness = Quietness::new(config.lease);
        // The summary of the last report. `None` forces a write.
        let mut last_summary = None;
        let mut last_processed = 0;
        let mut must_challenge = false;
        let mut due_at = Instant::now() + tick::align_write(interval);
        loop {
            let wake_at = due_at.min(Instant::now() + CHECK_INTERVAL).min(quietness.renew_at().unwrap_or(due_at));
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = sleep_until(wake_at) => {}
                reading = probe.next() => {
                    must_challenge |= Company::needs_challenge(reading.map(InstanceRow::company));
                    if self.follow_watch(reading, &mut quietness) {
                        last_summary = None;
                    }
                }
            }
            let now = Instant::now();
            let has_work = quietness.has_lasting_work(self.check_pool(), now);
            let report = self.report(now);
            let summary =
                Some((report.state, report.is_withdrawn, report.problem.clone(), report.lag, status.incidents()));
            let has_progressed = mem::replace(&mut last_processed, self.progress.processed) != last_processed;
            let is_at_rest = match report.state {
                ConsumerState::Running => report.lag.is_none_or(|lag| lag == 0),
                state => state == ConsumerState::Paused,
            };
            let has_news = summary != last_summary || has_progressed || report.is_withdrawn;
            quietness.set_idle(shares_feed && is_at_rest && !has_work && !has_news, now);
            if summary == last_summary && now < due_at.min(quietness.renew_at().unwrap_or(due_at)) {
                continue;
            }
            last_summary = summary;
            // A scheduled heartbeat can share a statement with those of the other consumers in this process.
            let is_shared = now >= due_at && interval >= tick::PERIOD;
            due_at = Instant::now() + tick::align_write(interval);
            if let Some(promise) = quietness.next_promise(now) {
                self.promise(promise, &mut quietness, &mut probe).await;
            }
            if quietness.is_quiet() {
                continue;
            }
            // An instance that has long had no connection for its work lets its row expire, so that peers take over.
            if presence.is_cut_off() {
                self.outage = Some(status.outage_guard());
            } else if !self.write(&report, is_shared).await {
                due_at = due_at.min(Instant::now() + LOCKED_DELAY);
            } else if mem::take(&mut must_challenge) {
                // After a failure, the watch shows the quiet row again.
                let _ = with_timeout(interval / 2, without_logging(store.heartbeat.challenge_peers(probe.db()))).await;
            }
        }
    }

    /// Applies the watch's reading of the consumer's rows, or `None` if it has failed. Returns whether the promise has
    /// ended, so that this instance must write a heartbeat at once.
    fn follow_watch(&self, reading: Option<Reading>, quietness: &mut Quietness) -> bool {
        let Instance { status, presence, .. } = self.instance;
        let must_answer = quietness.observe(reading.map(InstanceRow::company));
        if let Some(reading) = reading {
            // This limits the drift of the clock that dates lag measurements.
            status.set_clock(reading.clock);
            if quietness.is_quiet() {
                presence.record_heartbeat(reading.sent_at);
            }
        }
        must_answer
    }

    /// Tries to make the row quiet. After a failure, the ordinary heartbeat that follows reports the error.
    async fn promise(&self, promise: Promise, quietness: &mut Quietness, probe: &mut WatchProbe) {
        let Instance { config, store, presence, .. } = self.instance;
        let write = without_logging(store.heartbeat.promise(probe.db(), promise, config.lease));
        let is_written = with_timeout(CHECK_INTERVAL, write).await.unwrap_or(false);
        quietness.finish_promise(is_written.then(|| Instant::now() + tick::align_write(tick::CHORE_INTERVAL)));
        if is_written {
            presence.record_heartbeat(Instant::now());
        }
        // A reading that is under way could still show the ordinary row.
        probe.clear();
        probe.set(store.heartbeat.watch());
    }

    /// Measures how long the application's pool takes to answer, and returns whether the instance has work.
    ///
    /// Pinging the pool of an idle instance would keep all of its connections open.
    fn check_pool(&self) -> bool {
        let Instance { quota, status, presence, .. } = self.instance;
        let has_work =
            presence.has_work() || quota.is_in_use() || status.current().role == Some(ConsumerState::CatchingUp);
        if let Some(pool) = &self.pool {
            if has_work {
                pool.check_application();
            }
            presence.set_pool_wait(pool.application_wait());
        }
        has_work
    }

    /// Returns `false` if the row is locked, in which case the caller should try again soon.
    ///
    /// Ignores the pool's quota, so that slow handlers cannot make the instance appear dead.
    async fn write(&mut self, report: &Report, is_shared: bool) -> bool {
        let Instance { name, db, status, presence, .. } = self.instance;
        let result = without_logging(store_report(self.instance, self.pool.as_deref(), report, is_shared)).await;
        match &result {
            Ok(true) => presence.record_heartbeat(Instant::now()),
            Err(error) if !is_blocked_by_handler(db) => {
                tracing::warn!(consumer = &**name, error = chain(error), "failed to write a heartbeat");
            }
            _ => {}
        }
        self.outage = presence.has_lapsed(Instant::now()).then(|| status.outage_guard());
        result.unwrap_or(true)
    }

    fn report(&mut self, now: Instant) -> Report {
        let status = self.instance.status.current();
        let incidents = self.instance.status.incidents();
        // A long call keeps its event unacknowledged, but is not stuck until its timeout.
        let is_calling = self.instance.calls.last_active_at(now) >= Some(now);
        let has_work = !status.paused && !is_calling && status.lag.is_some_and(|lag| lag > 0);
        self.instance.status.set_stalled(self.progress.update(status.processed(), has_work, now));
        let status = self.instance.status.current();
        let problem = status.health().reason;
        let is_withdrawn = self.instance.presence.is_withdrawn();
        let state = status.state();
        let (error_age, last_error) = incidents.error.map(|(at, error)| (now - at, error)).unzip();
        let progress_age = self.progress.made_at.map(|at| now - at);
        let loss_age = incidents.loss.map(|at| now - at);
        let drained_at = self.instance.status.drained_at();
        Report {
            state,
            problem,
            refusal: incidents.refusal,
            ttl: self.instance.config.lease,
            is_withdrawn,
            last_error,
            lag: status.lag,
            progress_age,
            error_age,
            loss_age,
            drained_at,
        }
    }
}

/// Returns `false` if the row is locked.
///
/// The dedicated connection can be dropped silently. The error would arrive after the lease has ended, so a slow write
/// is repeated on the other pool.
async fn store_report(
    instance: &Instance,
    pool: Option<&ServicePool>,
    report: &Report,
    is_shared: bool,
) -> Result<bool, StoreError> {
    let Instance { db, store, .. } = instance;
    let dedicated = pool.and_then(ServicePool::usable);
    let write = async {
        let target = dedicated.unwrap_or(db);
        if is_shared && let Some(is_written) = store.heartbeat.write_shared(target, report).await {
            return Ok(is_written);
        }
        store.heartbeat.try_write(target, report).await
    };
    let (Some(pool), Some(_)) = (pool, dedicated) else { return write.await };
    let fallback = async {
        sleep(FALLBACK_DELAY).await;
        store.heartbeat.try_write(pool.alternative().await, report).await
    };
    tokio::select! {
        result = write => result,
        result = fallback => result,
    }
}

/// Derives progress from samples of the counters, so that deliveries do no extra work.
struct ProgressTracker {
    processed: u64,
    made_at: Option<Instant>,
    /// When the instance last made progress or had nothing to do.
    waiting_since: Instant,
}

impl ProgressTracker {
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
        let mut progress = ProgressTracker::new(start);
        let mut is_stalled =
            |minute, processed, has_work| progress.update(processed, has_work, start + Duration::from_mins(minute));
        assert!(!is_stalled(60, 0, false) && !is_stalled(64, 0, true));
        assert!(is_stalled(65, 0, true));
        assert!(!is_stalled(66, 1, true) && !is_stalled(70, 1, true));
    }
}
