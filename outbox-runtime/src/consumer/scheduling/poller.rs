//! Finds aggregates whose parked events are due, and notices when the consumer is paused or resumed.
//!
//! The poll for due retries also reads the pause, so deliveries do not check it.

use std::{pin::pin, time::Duration};

use tokio::{sync::Mutex, time::timeout};
use tokio_util::sync::CancellationToken;

use super::state::Polled;
use crate::{
    consumer::{
        base::{status::OutageGuard, types::AggregateKey},
        instance::{retry::UNRESPONSIVE_AFTER, shared::Instance},
    },
    db::{StoreError, is_blocked_by_handler, tick},
    telemetry::{chain, quiet},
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
    previous: Mutex<Findings<'a>>,
}

/// The findings of a poll, which hold until the next one.
#[derive(Default)]
struct Findings<'a> {
    has_backlog: bool,
    /// Whether every event that had failed before this instance started has had another attempt.
    has_retried_earlier_failures: bool,
    outage: Option<OutageGuard<'a>>,
    starvation: Option<OutageGuard<'a>>,
}

impl<'a> Poller<'a> {
    pub(crate) fn new(instance: &'a Instance) -> Self {
        Self { instance, stop: CancellationToken::new(), previous: Mutex::default() }
    }

    /// Ends a poll that waits for a connection or for an unresponsive database.
    pub(crate) fn stop(&self) {
        self.stop.cancel();
    }

    /// Polls once. Reports a failure, and then returns no aggregates.
    pub(crate) async fn poll(&self, running_jobs: usize) -> Polled {
        let limit = POLL_LIMIT.saturating_add(u32::try_from(running_jobs).unwrap_or(u32::MAX));
        let (due, next_in) = self.try_poll(limit).await.unwrap_or((Vec::new(), INTERVAL));
        Polled { due, is_paused: self.instance.status.is_paused(), next_in }
    }

    async fn try_poll(&self, limit: u32) -> Option<(Vec<AggregateKey>, Duration)> {
        let Instance { name, quota, status, .. } = self.instance;
        let mut findings = self.previous.lock().await;
        let connection = self.stop.run_until_cancelled(timeout(MAX_QUOTA_WAIT, quota.acquire())).await?;
        findings.starvation = (connection.is_err() && quota.is_crowded_out()).then(|| status.stall_guard());
        let findings = &mut *findings;
        let has_backlog = findings.has_backlog;
        let has_retried = &mut findings.has_retried_earlier_failures;
        let query = async move {
            let _connection = if *has_retried && !has_backlog && tick::is_recent() {
                // The other consumers need a permit to get this far, and SQLite has only one.
                drop(connection);
                if let Some(summary) = self.instance.summary().await.filter(|summary| summary.is_clear) {
                    status.set_paused(summary.entry.is_paused);
                    return Ok((Vec::new(), tick::align(IDLE_INTERVAL)));
                }
                self.stop.run_until_cancelled(timeout(MAX_QUOTA_WAIT, quota.acquire())).await
            } else {
                Some(connection)
            };
            self.query(limit, has_backlog, has_retried).await
        };
        let mut query = pin!(quiet(query));
        let result = if let Ok(result) = timeout(UNRESPONSIVE_AFTER, &mut query).await {
            result
        } else {
            findings.outage = Some(self.unready_guard());
            self.stop.run_until_cancelled(query).await?
        };
        findings.outage = result.is_err().then(|| self.unready_guard());
        findings.has_backlog = result.as_ref().is_ok_and(|(due, _)| !due.is_empty());
        if let Err(error) = &result {
            let error = chain(error);
            if !is_blocked_by_handler(&self.instance.db) {
                tracing::warn!(consumer = &**name, error, "failed to query parked events; retrying");
            }
            status.record_error(&error);
        }
        result.ok()
    }

    /// Reports the cause of a slow or failed poll.
    fn unready_guard(&self) -> OutageGuard<'a> {
        let Instance { quota, status, .. } = self.instance;
        if quota.is_exhausted_by_handlers() { status.stall_guard() } else { status.outage_guard() }
    }

    /// Returns the due aggregates, and the delay before the next poll.
    async fn query(
        &self,
        limit: u32,
        has_backlog: bool,
        has_retried_earlier_failures: &mut bool,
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
        let remaining = schedule.next_due.map_or(tick::align(IDLE_INTERVAL), |remaining| remaining.min(INTERVAL));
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
