//! Passes an occurrence with `Missed::Last` without an attempt if its schedule has a newer one.
//!
//! After a day of downtime, an hourly job with `Missed::Last` should run once and not 24 times. The producer marks each
//! of its occurrences with a reserved header, which no other event can have or inherit. Before an attempt, a consumer
//! of the feed looks for a newer occurrence. If it finds one, it writes an ordinary inbox row with a flag, so
//! positions, verification and cleanup need no special case. A broker cannot show the content of its backlog, so
//! consumers of a broker supersede nothing.
//!
//! The newer occurrence is either parked, or is found in the log, which covers the backlog after a pause or downtime.
//! A failed occurrence would not be attempted soon, so the arrival of a newer one makes it due (`InboxTx::plan`).
//!
//! A handler's attempt holds the position lock, so it cannot be superseded meanwhile. Effects hold none. A supersession
//! therefore waits for a journaled call, and a step checks for a supersession after it has journaled its call.

use std::time::Duration;

use tokio::time::Instant;

use crate::{
    consumer::{
        base::types::{AttemptError, key_of},
        instance::{retry::Setback, shared::Instance},
    },
    db::Tx,
    event::{Envelope, job::is_job},
    store::outbox::recurring::newest_occurrence,
    telemetry::chain,
};

const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) enum SupersessionDecision {
    Attempt,
    Superseded,
    /// Call [`read_log`], and decide again.
    ReadLog,
}

fn schedule_of(event: &Envelope) -> (String, String) {
    (key_of(event), event.context.aggregate_id.clone())
}

/// Decides about an occurrence that `tx` has recorded as processed, and marks it if it is superseded.
pub(super) async fn decide(
    instance: &Instance,
    tx: &Tx,
    event: &Envelope,
) -> Result<SupersessionDecision, AttemptError> {
    let store = &instance.store;
    let context = &event.context;
    if store.occurrences.newer_parked(tx, context).await?.is_none() {
        let schedule = schedule_of(event);
        let mut known = instance.newest_occurrences();
        match known.get(&schedule) {
            Some(newest) if *newest > context.aggregate_sequence => {}
            // The log is not read again for the occurrence that has superseded the others. A consumer that stays more
            // than a period behind would otherwise find a newer one every time, and never run the job.
            Some(newest) if *newest == context.aggregate_sequence => {
                known.remove(&schedule);
                return Ok(SupersessionDecision::Attempt);
            }
            _ => return Ok(SupersessionDecision::ReadLog),
        }
    }
    if let Some((remaining, caller)) = store.effects(context.event_id).busy_for(tx).await? {
        // A remote call can outlive its instance, but the function of a job cannot.
        let is_silent = |silence| silence >= instance.config.lease && instance.presence.is_steady(Instant::now());
        let has_ended = is_job(&event.event_type)
            && (store.heartbeat.caller_in(tx, caller).await?)
                .is_none_or(|caller| caller.is_stopped || (caller.is_expired && is_silent(caller.silence)));
        if !has_ended {
            return Err(AttemptError::Contended(remaining));
        }
    }
    store.occurrences.mark_superseded(tx, context.event_id).await?;
    Ok(SupersessionDecision::Superseded)
}

/// Finds the newest occurrence of the event's schedule. The caller must have no transaction, because the log may share
/// its pool.
pub(super) async fn read_log(instance: &Instance, event: &Envelope) -> Result<(), Setback<'static>> {
    let Some(log) = instance.feed.get() else { return Ok(()) };
    let found = newest_occurrence(log, &event.context).await.map_err(|error| {
        // The outage of a feed in another database must not count as one of the inbox.
        let error = chain(&error);
        tracing::warn!(consumer = &*instance.name, error, "failed to look for a newer occurrence; retrying");
        instance.status.record_error(&error);
        Setback::Blocked(RETRY_DELAY)
    })?;
    instance.newest_occurrences().insert(schedule_of(event), found.unwrap_or(event.context.aggregate_sequence));
    Ok(())
}
