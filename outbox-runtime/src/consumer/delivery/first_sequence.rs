//! Reads from the logs where a consumer on a broker must join a sequence.

use std::time::Duration;

use crate::{
    consumer::{
        base::types::{AttemptError, key_of},
        instance::{retry::Setback, shared::Instance},
    },
    event::Envelope,
    store::outbox::history,
    telemetry::chain,
};

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Stores the first number that the consumer owes in the sequence of `event`, which follows its start.
///
/// Only the event's predecessors are searched. They were committed before it, so a late commit cannot be missed. The
/// caller must have no transaction, because a log may share its pool.
pub(crate) async fn store(instance: &Instance, event: &Envelope) -> Result<(), Setback<'static>> {
    let Instance { name, db, config, store, status, .. } = instance;
    let context = &event.context;
    let mut first = context.aggregate_sequence;
    // Nothing would deliver the earlier events of a log that was added after the catch-up.
    if let Some(start) = instance.turn().start.filter(|_| instance.has_read_log(&context.producer_id)) {
        for log in &config.logs {
            match history::first_since(log, context.ordering_key(), first, start).await {
                Ok(found) => first = found.unwrap_or(first),
                // The outage of another database's log must not affect readiness, or other aggregates.
                Err(error) => {
                    let error = chain(&error);
                    tracing::warn!(consumer = &**name, error, "failed to find the start of a sequence; retrying");
                    status.record_error(&error);
                    return Err(Setback::Blocked(RETRY_DELAY));
                }
            }
        }
    }
    let _connection = instance.quota.acquire().await;
    Ok(store.positions.join_once(db, &key_of(event), first).await.map_err(AttemptError::from)?)
}
