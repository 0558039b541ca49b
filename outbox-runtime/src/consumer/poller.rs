//! Finds aggregates whose parked events are due, and notices when the consumer is paused or resumed.
//!
//! A paused instance stays connected and stops reading. To the broker, this resembles an outage of the database, which
//! every source survives. The poll for due retries also reads the pause, so deliveries do not check it.

use std::{mem, pin::pin, time::Duration};

use futures_util::future::BoxFuture;
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{instance::Instance, retry::UNRESPONSIVE_AFTER, status::OutageGuard, types::AggregateKey};
use crate::{
    db::StoreError,
    telemetry::{chain, quiet},
};

/// The maximum delay between polls. Other instances and repairs schedule retries without waking this one.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The delay after a retry was reported as due but no aggregate was found. Prevents a busy loop.
const EMPTY_POLL_DELAY: Duration = Duration::from_millis(20);

/// How long a poll waits for the pool's quota before it uses the spare connection. Without a query, it could not
/// distinguish slow handlers from an unresponsive database.
pub(super) const MAX_QUOTA_WAIT: Duration = Duration::from_secs(5);

/// The number of aggregates to fetch, in addition to those that may already be running.
const POLL_LIMIT: u32 = 64;

enum PollResult {
    Due(Vec<AggregateKey>),
    Wait(Duration),
}

pub(super) struct Poller<'a> {
    instance: &'a Instance,
    /// Causes an early poll, because a new retry may be due before the next regular one.
    retry_wakeup: &'a Notify,
    stop: CancellationToken,
}

impl<'a> Poller<'a> {
    pub(super) fn new(instance: &'a Instance, retry_wakeup: &'a Notify, stop: CancellationToken) -> Self {
        Self { instance, retry_wakeup, stop }
    }

    /// Waits for due aggregates, or returns an empty list once stopped, paused or resumed. Set `throttle` if the
    /// previous result is still being processed.
    pub(super) fn next_due(&self, throttle: bool, running_jobs: usize) -> BoxFuture<'_, Vec<AggregateKey>> {
        let limit = POLL_LIMIT.saturating_add(u32::try_from(running_jobs).unwrap_or(u32::MAX));
        Box::pin(self.poll_until_due(if throttle { POLL_INTERVAL } else { Duration::ZERO }, limit))
    }

    async fn poll_until_due(&self, mut delay: Duration, limit: u32) -> Vec<AggregateKey> {
        let (mut outage, mut starved) = (None, None);
        let mut expect_due = true;
        loop {
            tokio::select! {
                biased;
                () = self.stop.cancelled() => return Vec::new(),
                () = sleep(delay) => {}
                () = self.retry_wakeup.notified() => {}
            }
            let connection = tokio::select! {
                permit = timeout(MAX_QUOTA_WAIT, self.instance.quota.acquire()) => permit,
                () = self.stop.cancelled() => return Vec::new(),
            };
            let is_starved = connection.is_err() && self.instance.quota.is_crowded_out();
            drop(mem::replace(&mut starved, is_starved.then(|| self.instance.status.stall_guard())));
            let mut query = pin!(quiet(self.query(limit, mem::take(&mut expect_due))));
            let result = if let Ok(result) = timeout(UNRESPONSIVE_AFTER, &mut query).await {
                result
            } else {
                drop(outage.replace(self.unready_guard()));
                tokio::select! {
                    result = query => result,
                    () = self.stop.cancelled() => return Vec::new(),
                }
            };
            delay = match result {
                Ok(PollResult::Due(keys)) => return keys,
                Ok(PollResult::Wait(remaining)) => {
                    outage = None;
                    remaining.min(POLL_INTERVAL)
                }
                Err(error) => {
                    drop(outage.replace(self.unready_guard()));
                    let error = chain(&error);
                    tracing::warn!(consumer = &*self.instance.name, error, "failed to query parked events; retrying");
                    self.instance.status.record_error(&error);
                    POLL_INTERVAL
                }
            };
        }
    }

    /// Reports the cause of a slow or failed poll.
    fn unready_guard(&self) -> OutageGuard<'a> {
        let Instance { quota, status, .. } = self.instance;
        if quota.is_exhausted_by_handlers() { status.stall_guard() } else { status.outage_guard() }
    }

    async fn query(&self, limit: u32, expect_due: bool) -> Result<PollResult, StoreError> {
        let Instance { db, store, status, .. } = self.instance;
        // During a backlog, this saves the query for the next due time.
        if expect_due {
            let keys = store.parked.due_aggregates(db, limit).await?;
            if !keys.is_empty() {
                // No event is due during a pause.
                status.set_paused(false);
                return Ok(PollResult::Due(keys));
            }
        }
        let schedule = store.parked.schedule(db).await?;
        if status.set_paused(schedule.is_paused) {
            return Ok(PollResult::Due(Vec::new()));
        }
        let remaining = schedule.next_due.unwrap_or(POLL_INTERVAL);
        if !remaining.is_zero() {
            return Ok(PollResult::Wait(remaining));
        }
        let keys = store.parked.due_aggregates(db, limit).await?;
        Ok(if keys.is_empty() { PollResult::Wait(EMPTY_POLL_DELAY) } else { PollResult::Due(keys) })
    }
}
