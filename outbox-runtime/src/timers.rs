//! The task that fires due timers. Any number of processes can run it, because row locks divide the work.

use std::{collections::HashSet, slice, time::Duration};

use futures_util::future::BoxFuture;
use sea_orm::DatabaseConnection;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use crate::{
    db::{
        StoreError, WatchProbe, failover::reconnect_if_read_only, is_blocked_by_handler, is_outage, is_transient,
        with_timeout,
    },
    event::redacted_error,
    notify::signal,
    store::outbox::firing::{self, DueTimer, IfLocked, Sequence},
    telemetry::{chain, without_logging},
};

/// The range of the time between two polls. A repair in this process causes an early poll.
pub(crate) const MIN_POLL_INTERVAL: Duration = Duration::from_millis(250);
pub(crate) const MAX_POLL_INTERVAL: Duration = Duration::from_secs(5);
pub(crate) const OPERATION_TIMEOUT: Duration = Duration::from_secs(15);
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a pass continues to wait for the sequences that it has skipped.
const WAIT_BUDGET: Duration = Duration::from_secs(1);
/// The number of skipped sequences at which a pass ends, which bounds its memory.
const MAX_SKIPPED: usize = 10_000;

/// Spawns the task. The returned future stops it, waiting briefly for its transaction. Dropping that aborts it.
///
/// `next_due` calls [`firing::next_due`], for which an idle relay uses another pool than `db`. With a `probe` for
/// [`firing::watch`], the task polls only when a timer is due.
pub(crate) fn spawn(
    db: DatabaseConnection,
    shutdown: CancellationToken,
    mut probe: Option<WatchProbe>,
    next_due: impl Fn() -> BoxFuture<'static, Result<Option<Duration>, StoreError>> + Send + 'static,
) -> impl Future<Output = ()> {
    let token = shutdown.clone();
    let task = crate::task::spawn(async move {
        let mut signals = signal::subscribe();
        let mut is_failing = false;
        while !token.is_cancelled() {
            let repairs = signals.borrow().repairs;
            let mut result = run_query(next_due()).await;
            if matches!(result, Ok(Some(Duration::ZERO))) {
                result = fire_due(&db, &token).await.and(result);
            }
            let failure = result.as_ref().err().filter(|_| !is_blocked_by_handler(&db));
            if let Some(error) = failure
                && !is_failing
            {
                tracing::warn!(error = chain(error), "failed to fire timers; retrying");
            }
            is_failing = failure.is_some();
            let probe = probe.as_mut().filter(|_| result.is_ok());
            let delay = result.ok().flatten().unwrap_or(Duration::MAX);
            let repaired = async { drop(signals.wait_for(|counters| counters.repairs != repairs).await) };
            token.run_until_cancelled(pause(MIN_POLL_INTERVAL, delay, probe, repaired)).await;
        }
    });
    let task = AbortOnDropHandle::new(task);
    async move {
        shutdown.cancel();
        let _ = timeout(STOP_TIMEOUT, task).await;
    }
}

/// Waits for `minimum`, and until `delay` has passed, `probe` shows work or `repaired` completes. Without a probe, the
/// delay is at most [`MAX_POLL_INTERVAL`].
pub(crate) async fn pause(minimum: Duration, delay: Duration, probe: Option<&mut WatchProbe>, repaired: impl Future) {
    let due_at = Instant::now().checked_add(delay);
    let is_due = async {
        match probe {
            Some(probe) => probe.wait(due_at).await,
            None => sleep(delay.min(MAX_POLL_INTERVAL)).await,
        }
    };
    let woken = async {
        tokio::select! {
            () = is_due => {}
            _ = repaired => {}
        }
    };
    tokio::join!(sleep(minimum), woken);
}

/// Fires the due timers, except those whose sequence stays locked.
pub(crate) async fn fire_due(db: &DatabaseConnection, shutdown: &CancellationToken) -> Result<(), StoreError> {
    let mut pass = Pass { db, shutdown, skipped: HashSet::new() };
    pass.fire_pages(None).await?;
    // A busy shared sequence is never free, so it must be waited for. The set's random order gives each one a turn.
    let deadline = Instant::now() + WAIT_BUDGET;
    for sequence in std::mem::take(&mut pass.skipped) {
        if Instant::now() >= deadline {
            break;
        }
        pass.fire_pages(Some(&sequence)).await?;
    }
    Ok(())
}

/// One traversal of the due timers.
struct Pass<'a> {
    db: &'a DatabaseConnection,
    shutdown: &'a CancellationToken,
    /// The sequences that were locked. Their later timers are skipped too, so that they fire in order.
    skipped: HashSet<Sequence>,
}

impl Pass<'_> {
    /// Fires the timers of `only` after waiting for its lock, or else those of all sequences that are free.
    async fn fire_pages(&mut self, only: Option<&Sequence>) -> Result<(), StoreError> {
        let if_locked = if only.is_some() { IfLocked::Wait } else { IfLocked::Skip };
        let mut after = None;
        while !self.shutdown.is_cancelled() && self.skipped.len() < MAX_SKIPPED {
            let started_at = Instant::now();
            let (mut page, is_last) = run_query(Box::pin(firing::due(self.db, only, after.as_ref()))).await?;
            if self.try_fire(&page, if_locked).await?.is_some() {
                self.fire_separately(&page, if_locked).await?;
            }
            if is_last {
                break;
            }
            after = page.pop();
            // Leave half of the time to saves and deliveries.
            sleep(started_at.elapsed()).await;
        }
        Ok(())
    }

    async fn fire_separately(&mut self, timers: &[DueTimer], if_locked: IfLocked) -> Result<(), StoreError> {
        for timer @ DueTimer { timer_id, event_type, .. } in timers {
            let Some(stored) = self.try_fire(slice::from_ref(timer), if_locked).await? else { continue };
            let error = redacted_error(Some(event_type), &stored);
            tracing::error!(%timer_id, event_type, error, "failed to append the event of a timer; retrying later");
            run_query(Box::pin(firing::record_failure(self.db, *timer_id, &stored))).await?;
        }
        Ok(())
    }

    /// Fires `timers` together. Returns the error as text if one of them may have caused it.
    async fn try_fire(&mut self, timers: &[DueTimer], if_locked: IfLocked) -> Result<Option<String>, StoreError> {
        let timers: Vec<_> = timers.iter().filter(|timer| !self.skipped.contains(&timer.sequence)).cloned().collect();
        if timers.is_empty() {
            return Ok(None);
        }
        match run_query(Box::pin(firing::fire(self.db, &timers, if_locked))).await {
            Ok(skipped) => {
                self.skipped.extend(skipped);
                signal::committed();
                Ok(None)
            }
            Err(error) => blame_timer(self.db, error).map(Some),
        }
    }
}

/// Returns the error as text if a timer may have caused it, and unchanged if it is temporary.
pub(crate) fn blame_timer(db: &DatabaseConnection, error: StoreError) -> Result<String, StoreError> {
    let Some(cause) = error.database_error() else { return Err(error) };
    reconnect_if_read_only(db, cause);
    let is_temporary = is_outage(cause) || is_transient(db.get_database_backend(), cause);
    if is_temporary { Err(error) } else { Ok(chain(&error)) }
}

async fn run_query<T>(query: BoxFuture<'_, Result<T, StoreError>>) -> Result<T, StoreError> {
    with_timeout(OPERATION_TIMEOUT, without_logging(query)).await
}
