//! Finds aggregates whose parked events are due, and notices when the consumer is paused or resumed.
//!
//! The poll for due retries also reads the pause, so deliveries do not check it. While the instance is idle, the
//! watch answers the polls.

use std::{pin::pin, time::Duration};

use futures_util::FutureExt as _;
use tokio::{
    sync::Mutex,
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;

use super::state::Polled;
use crate::{
    consumer::{
        base::{status::OutageGuard, types::AggregateKey},
        instance::{retry::UNRESPONSIVE_AFTER, shared::Instance},
    },
    db::{StoreError, WatchProbe, tick},
    telemetry::without_logging,
};

/// The delay between polls while no retry is scheduled. Other instances and repairs schedule retries without waking
/// this one.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
const INTERVAL: Duration = Duration::from_secs(1);
/// The delay after a retry was reported as due but no aggregate was found. Prevents a busy loop.
const EMPTY_POLL_DELAY: Duration = Duration::from_millis(20);
/// How long a poll waits for the pool's quota before it uses the spare connection. Without a query, it could not
/// distinguish slow handlers from an unresponsive database.
const MAX_QUOTA_WAIT: Duration = Duration::from_secs(5);
/// The number of aggregates to fetch, in addition to those that may already be running.
const POLL_LIMIT: u32 = 64;

pub(crate) struct Poller<'a> {
    instance: &'a Instance,
    stop: CancellationToken,
    previous: Mutex<(PollFindings<'a>, WatchProbe)>,
}

/// The findings of a poll, which hold until the next one.
#[derive(Default)]
struct PollFindings<'a> {
    has_backlog: bool,
    /// Whether every event that had failed before this instance started has had another attempt.
    has_retried_earlier_failures: bool,
    /// When the next retry is due. The latest reading of the watch may be too old to show it.
    retry_at: Option<Instant>,
    outage: Option<OutageGuard<'a>>,
    starvation: Option<OutageGuard<'a>>,
}

impl PollFindings<'_> {
    /// Returns the delay before the next poll if `probe` makes this one unnecessary.
    fn skip(&self, probe: &WatchProbe, is_paused: bool) -> Option<Duration> {
        let is_settled = (self.has_retried_earlier_failures || is_paused) && !self.has_backlog;
        let reading = probe.latest().filter(|_| is_settled && self.outage.is_none() && self.starvation.is_none())?;
        let now = Instant::now();
        let remaining = self.retry_at.into_iter().chain(reading.due_at()).min().map_or(INTERVAL, |at| at - now);
        (!remaining.is_zero()).then(|| remaining.min(tick::align_write(INTERVAL)))
    }
}

impl<'a> Poller<'a> {
    pub(crate) fn new(instance: &'a Instance) -> Self {
        let probe = WatchProbe::new(&instance.db, IDLE_INTERVAL);
        Self { instance, stop: CancellationToken::new(), previous: Mutex::new((PollFindings::default(), probe)) }
    }

    /// Ends a poll that waits for a connection or for an unresponsive database.
    pub(crate) fn stop(&self) {
        self.stop.cancel();
    }

    /// Polls once. Reports a failure, and then returns no aggregates.
    pub(crate) async fn poll(&self, running_jobs: usize, is_idle: bool) -> Polled {
        let Instance { store, quota, status, .. } = self.instance;
        let (findings, probe) = &mut *self.previous.lock().await;
        if !is_idle {
            probe.clear();
        }
        let limit = POLL_LIMIT.saturating_add(u32::try_from(running_jobs).unwrap_or(u32::MAX));
        // Only a poll reports that the handlers of other consumers leave this one no connection.
        // SQLite has one permit, so idle consumers that tested it on the same tick would make each other poll.
        let has_connection = || quota.handlers.is_empty() || quota.acquire().now_or_never().is_some();
        let skipped = findings.skip(probe, status.is_paused()).filter(|_| has_connection());
        let (due, next_in) = match skipped {
            Some(delay) => (Vec::new(), delay),
            None => self.try_poll(findings, limit).await.unwrap_or((Vec::new(), INTERVAL)),
        };
        if running_jobs == 0 && due.is_empty() {
            probe.set(store.parked.watch(status.is_paused()));
        }
        Polled { due, is_paused: status.is_paused(), next_in }
    }

    async fn try_poll(&self, findings: &mut PollFindings<'a>, limit: u32) -> Option<(Vec<AggregateKey>, Duration)> {
        let Instance { db, quota, status, .. } = self.instance;
        let connection = self.stop.run_until_cancelled(timeout(MAX_QUOTA_WAIT, quota.acquire())).await?;
        findings.starvation = (connection.is_err() && quota.is_crowded_out()).then(|| status.stall_guard());
        let has_backlog = findings.has_backlog;
        let (has_retried, retry_at) = (&mut findings.has_retried_earlier_failures, &mut findings.retry_at);
        let query = async move {
            let _connection = connection;
            self.query(limit, has_backlog, has_retried, retry_at).await
        };
        let mut query = pin!(without_logging(query));
        let result = if let Ok(result) = timeout(UNRESPONSIVE_AFTER, &mut query).await {
            result
        } else {
            findings.outage = Some(self.unready_guard());
            self.stop.run_until_cancelled(query).await?
        };
        findings.outage = result.is_err().then(|| self.unready_guard());
        findings.has_backlog = result.as_ref().is_ok_and(|(due, _)| !due.is_empty());
        if let Err(error) = &result {
            status.record_retry(db, error, "failed to query parked events; retrying");
        }
        result.ok()
    }

    /// Reports the cause of a slow or failed poll.
    fn unready_guard(&self) -> OutageGuard<'a> {
        let Instance { quota, status, .. } = self.instance;
        if quota.handlers.is_pool_exhausted() { status.stall_guard() } else { status.outage_guard() }
    }

    /// Returns the due aggregates, and the delay before the next poll.
    async fn query(
        &self,
        limit: u32,
        has_backlog: bool,
        has_retried_earlier_failures: &mut bool,
        retry_at: &mut Option<Instant>,
    ) -> Result<(Vec<AggregateKey>, Duration), StoreError> {
        let Instance { db, store, status, .. } = self.instance;
        // During a backlog, this saves the query for the next due time. No event is due during a pause.
        if has_backlog {
            let keys = store.parked.due_aggregates(db, limit).await?;
            if !keys.is_empty() {
                return Ok((keys, INTERVAL));
            }
        }
        let schedule = store.parked.schedule(db).await?;
        status.set_paused(schedule.is_paused);
        *retry_at = schedule.next_due.and_then(|remaining| Instant::now().checked_add(remaining));
        let remaining = schedule.next_due.map_or(tick::align_write(IDLE_INTERVAL), |remaining| remaining.min(INTERVAL));
        if !remaining.is_zero() {
            if !*has_retried_earlier_failures && !schedule.is_paused {
                let keys = store.parked.due_early(db, limit).await?;
                *has_retried_earlier_failures = keys.is_empty();
                return Ok((keys, remaining));
            }
            return Ok((Vec::new(), remaining));
        }
        let keys = store.parked.due_aggregates(db, limit).await?;
        let delay = if keys.is_empty() { EMPTY_POLL_DELAY } else { INTERVAL };
        Ok((keys, delay))
    }
}
