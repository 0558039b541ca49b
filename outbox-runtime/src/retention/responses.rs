//! Clears the responses and request hashes of `transact_once` that may reveal erased data.
//!
//! A response can mention any aggregate, even one of another tenant. An erasure therefore concerns every earlier
//! response. A client may still need its response for a retry, so each one is cleared only once it is old enough.
//!
//! The task runs wherever timers fire, because every outbox has such a process, with or without a retention. Clearing
//! can be repeated, so it needs no lease. Each process remembers how far it has come, and examines a key once.

use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use futures_util::future::BoxFuture;
use sea_orm::DatabaseConnection;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::config::CleanupConfig;
use crate::{
    db::{StoreError, dialect::millis, with_timeout},
    store::outbox::idempotency::{self, PersonalColumn, Timeline},
    telemetry::{chain, without_logging},
};

const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_hours(1);
const STARTUP_DELAY: Duration = Duration::from_mins(1);
const OPERATION_TIMEOUT: Duration = Duration::from_mins(1);
/// A key is invisible until its request commits. Keys that are newer than this are therefore examined again.
const LONGEST_REQUEST: TimeDelta = TimeDelta::hours(1);

/// Spawns the task, which runs until the handle is dropped or the pool is closed.
pub(crate) fn spawn(db: DatabaseConnection, config: CleanupConfig) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(crate::task::spawn(async move {
        let retention = config.erased_response_retention.max(MIN_INTERVAL);
        let mut delay = retention.min(STARTUP_DELAY);
        // Responses come first, so that a role without the grant for fingerprints still clears them.
        let mut progress =
            [PersonalColumn::Response, PersonalColumn::Fingerprint].map(|column| (column, DateTime::<Utc>::UNIX_EPOCH));
        loop {
            sleep(delay).await;
            delay = retention.min(MAX_INTERVAL);
            match run_pass(&db, config, &mut progress).await {
                // No response can become due any sooner.
                Ok(Timeline { oldest_key: None, .. }) => delay = retention,
                Ok(_) => {}
                Err(error) if error.is_closed() => return,
                Err(error) => tracing::warn!(
                    error = chain(&error),
                    "failed to clear the responses or request hashes of `transact_once` that precede an erasure; check \
                     the grants of `outbox_relay`"
                ),
            }
        }
    }))
}

/// Clears the due values of each column after its time in `progress`, and advances that time.
async fn run_pass(
    db: &DatabaseConnection,
    config: CleanupConfig,
    progress: &mut [(PersonalColumn, DateTime<Utc>)],
) -> Result<Timeline, StoreError> {
    let timeline = run_query(Box::pin(idempotency::timeline(db))).await?;
    let Some(until) = due_until(timeline, config.erased_response_retention) else { return Ok(timeline) };
    for (column, cleared_until) in progress {
        let mut reached = *cleared_until;
        while reached < until {
            let started_at = Instant::now();
            let batch = Box::pin(idempotency::clear_batch(db, *column, reached, until, config.delete_batch_size));
            reached = run_query(batch).await?;
            *cleared_until = reached.min(timeline.now - LONGEST_REQUEST);
            sleep(config.pause_after(started_at.elapsed())).await;
        }
    }
    Ok(timeline)
}

/// Returns the time up to which responses are due, or `None` if no key is that old.
fn due_until(timeline: Timeline, retention: Duration) -> Option<DateTime<Utc>> {
    let until = timeline.erased_until?.min(timeline.now - TimeDelta::milliseconds(millis(retention)));
    (timeline.oldest_key? <= until).then_some(until)
}

async fn run_query<T>(query: BoxFuture<'_, Result<T, StoreError>>) -> Result<T, StoreError> {
    with_timeout(OPERATION_TIMEOUT, without_logging(query)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_is_due_if_it_precedes_an_erasure_and_is_a_day_old() {
        let hour = |number: i64| DateTime::<Utc>::UNIX_EPOCH + TimeDelta::hours(number);
        let due = |oldest_key: Option<i64>, erased_until: Option<i64>| {
            let timeline =
                Timeline { now: hour(100), oldest_key: oldest_key.map(hour), erased_until: erased_until.map(hour) };
            due_until(timeline, CleanupConfig::default().erased_response_retention)
        };
        assert_eq!(due(Some(1), Some(50)), Some(hour(50)));
        assert_eq!(due(Some(1), Some(99)), Some(hour(76)));
        assert_eq!(due(Some(77), Some(99)), None);
        assert_eq!(due(Some(51), Some(50)), None);
        assert_eq!(due(Some(1), None), None);
        assert_eq!(due(None, Some(50)), None);
    }
}
