//! Stores each source's cursor, and divides the slots of a subscription among its live instances.
//!
//! The cursor's row is also the instance's heartbeat. An idle instance without peers instead *promises* that it is
//! alive, which makes its row *quiet*. It resumes the heartbeats when another instance *challenges* that row
//! (`store/quiet.rs`).

use std::{collections::HashMap, time::Duration};

use sea_orm::{DatabaseConnection, DbBackend};
use tokio::time::Instant;

use super::state::{ReaderState, step};
use crate::{
    database_transport::{error::DatabaseTransportError, subscriber::Subscriber},
    db::{Dialect, Reading, StoreError, WatchProbe, tick},
    fault::{FaultPoint, reach},
    store::{
        outbox::{
            cursors::{self, SubscriptionProgress},
            feed::Batch,
        },
        quiet::{Company, MIN_LEASE, Promise},
    },
    telemetry::chain,
};

/// Lets the watch check whether a quiet cursor has been challenged.
pub(super) struct ChallengeWatch {
    /// The instances whose cursors are quiet.
    quiet_ids: Vec<i64>,
    /// Set while there are any.
    probe: WatchProbe,
}

impl ChallengeWatch {
    pub(super) fn new(probe: WatchProbe) -> Self {
        Self { quiet_ids: Vec::new(), probe }
    }

    /// Watches the cursors that are quiet now.
    pub(super) fn update(&mut self, state: &ReaderState) -> Result<(), StoreError> {
        let quiet = state.subscribers.iter().filter(|one| one.quietness.is_quiet());
        let ids: Vec<_> = quiet.map(|one| one.instance_id).collect();
        if ids != self.quiet_ids {
            self.probe.clear();
            if !ids.is_empty() {
                self.probe.set(cursors::watch(Dialect::of(&state.db)?, ids.clone()));
            }
            self.quiet_ids = ids;
        }
        Ok(())
    }

    /// Waits for a reading, which is `None` if the watch has failed. Cancel safe.
    pub(super) async fn next(&mut self) -> Option<Reading> {
        self.probe.next().await
    }
}

/// Resumes the heartbeats at once, unless the watch has found every quiet cursor still quiet.
pub(super) fn answer_challenge(state: &mut ReaderState, reading: Option<Reading>) {
    if reading.is_none_or(Reading::is_due) {
        for subscriber in &mut state.subscribers {
            subscriber.quietness.observe(None);
        }
        state.schedule.heartbeat_now(Instant::now());
    }
}

/// Gives up the slots of the assignments that have ended, and runs a liveness probe for those that have begun.
pub(super) async fn follow_assignments(state: &mut ReaderState) {
    let now = Instant::now();
    for subscriber in &mut state.subscribers {
        let Some(cursor) = subscriber.follow_assignment(now) else { continue };
        state.schedule.store_now(now);
        let handover = async {
            if cursor.slots != 0 {
                reach(FaultPoint::BeforeCursor).await?;
                cursors::store(&state.db, state.last.id, &[cursor], Duration::ZERO, false).await?;
                cursors::leave(&state.db, cursor.instance_id).await?;
            }
            if subscriber.is_member() {
                cursors::probe_liveness(&state.db, cursor.subscription_id, subscriber.options.lease / 4).await?;
            }
            Ok(())
        };
        if let Err(error) = step(Box::pin(handover)).await {
            tracing::warn!(error = chain(&error), "failed to hand over slots; waiting for their lease to expire");
        }
    }
}

/// Removes the closed sources, stores their cursors, and ends their heartbeats.
pub(super) async fn leave(state: &mut ReaderState) -> Result<(), StoreError> {
    let mut closed: Vec<_> = state.subscribers.extract_if(.., |one| one.buffer.is_closed()).collect();
    state.schedule.heartbeat_now(Instant::now());
    store(&state.db, &state.last, closed.iter_mut().collect(), Duration::ZERO, false).await?;
    for subscriber in closed {
        cursors::leave(&state.db, subscriber.instance_id).await?;
    }
    Ok(())
}

/// Stores the changed cursors, or all of them for a heartbeat, and divides the slots.
pub(super) async fn synchronize(state: &mut ReaderState) -> Result<(), StoreError> {
    let now = Instant::now();
    let interval = state.shortest(|options| options.lease) / 5;
    let is_heartbeat = state.schedule.is_heartbeat_due(now);
    let is_sqlite = state.db.get_database_backend() == DbBackend::Sqlite;
    // No events are read while this waits for other writes, so only an idle transport does that.
    let shares_commit =
        is_sqlite && interval >= tick::PERIOD && state.subscribers.iter().all(|one| one.stored == Some(one.cursor()));
    let next_heartbeat = now + if is_sqlite { tick::align_write(interval) } else { interval };
    let end = state.last.end;
    let needs_store: Vec<_> = state.subscribers.iter_mut().map(|one| one.needs_store(is_heartbeat, end, now)).collect();
    write_promises(state, now).await?;
    let due =
        state.subscribers.iter_mut().zip(needs_store).filter(|(one, is_due)| *is_due && !one.quietness.is_quiet());
    let due = due.map(|(one, _)| one).collect();
    let mut rebalance_in = interval;
    if let Some(all) = store(&state.db, &state.last, due, interval * 5, shares_commit).await? {
        rebalance_in = rebalance(state, &all, interval).await?;
    }
    if is_heartbeat {
        state.feed_writer.raise_floor(&state.db).await?;
        state.schedule.record_heartbeat(next_heartbeat);
    }
    let renew_at = state.subscribers.iter().filter_map(|one| one.quietness.renew_at()).min();
    state.schedule.record_store(now, Instant::now() + rebalance_in, renew_at);
    Ok(())
}

/// Divides the slots, challenges quiet peers, and removes the sources whose subscription no longer exists.
///
/// Returns the time until this must be repeated, which is at most the `interval` between heartbeats.
async fn rebalance(
    state: &mut ReaderState,
    all: &HashMap<i64, SubscriptionProgress>,
    interval: Duration,
) -> Result<Duration, StoreError> {
    let end = state.last.end;
    let mut repeat_in = interval;
    let mut challenges = Vec::new();
    state.subscribers.retain_mut(|subscriber| {
        let Some(progress) = all.get(&subscriber.subscription_id) else {
            let error = DatabaseTransportError::Unsubscribed(subscriber.consumer.name.clone());
            subscriber.buffer.set_error(error.into());
            return false;
        };
        subscriber.rebalance(progress, end);
        let company = Some(progress.company(subscriber.instance_id));
        if subscriber.quietness.observe(company) {
            repeat_in = Duration::ZERO;
        }
        if Company::needs_challenge(company) {
            challenges.push((subscriber.subscription_id, subscriber.instance_id));
        }
        repeat_in = repeat_in.min(progress.next_expiry);
        true
    });
    for (subscription_id, own_id) in challenges {
        cursors::challenge(&state.db, subscription_id, Some(own_id), MIN_LEASE.max(interval * 5)).await?;
    }
    Ok(repeat_in)
}

/// Makes the cursors of idle sources quiet, and renews those that are quiet already, if that is due.
async fn write_promises(state: &mut ReaderState, now: Instant) -> Result<(), StoreError> {
    for promise in [Promise::Renewal, Promise::First] {
        let is_due = |one: &&mut Subscriber| one.quietness.next_promise(now) == Some(promise);
        let mut due: Vec<_> = state.subscribers.iter_mut().filter(is_due).collect();
        let cursors: Vec<_> = due.iter().map(|one| one.cursor()).collect();
        if cursors.is_empty() {
            continue;
        }
        // If the write fails or is cancelled, the heartbeats resume.
        for one in &mut due {
            one.quietness.finish_promise(None);
        }
        cursors::promise(&state.db, promise, &cursors).await?;
        let renew_at = Instant::now() + tick::align_write(tick::CHORE_INTERVAL);
        for one in &mut due {
            one.quietness.finish_promise(Some(renew_at));
        }
    }
    Ok(())
}

/// Stores the cursors of `subscribers`, if there are any, and returns the progress of all subscriptions.
async fn store(
    db: &DatabaseConnection,
    last: &Batch,
    subscribers: Vec<&mut Subscriber>,
    ttl: Duration,
    shares_commit: bool,
) -> Result<Option<HashMap<i64, SubscriptionProgress>>, StoreError> {
    let cursors: Vec<_> = subscribers.iter().map(|subscriber| subscriber.cursor()).collect();
    if cursors.is_empty() {
        return Ok(None);
    }
    reach(FaultPoint::BeforeCursor).await?;
    cursors::store(db, last.id, &cursors, ttl, shares_commit).await?;
    let all = cursors::load(db).await?;
    let raised = |(id, progress): (&i64, &SubscriptionProgress)| {
        let floor = progress.slots.into_iter().fold(last.end, i64::min);
        (floor > progress.floor).then_some((*id, floor))
    };
    let floors: Vec<_> = all.iter().filter_map(raised).collect();
    if !floors.is_empty() {
        cursors::raise_floors(db, last.id, &floors).await?;
    }
    for (subscriber, cursor) in subscribers.into_iter().zip(cursors) {
        subscriber.stored = Some(cursor);
    }
    Ok(Some(all))
}
