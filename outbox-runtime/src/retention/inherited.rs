//! The retention that an inbox inherits from its service, or from the event log in the same database.
//!
//! Once an event's inbox row is deleted, only the aggregate's position can show that another copy is a duplicate. A
//! consumer therefore inherits a retention only if it is ordered and accepts no foreign events. It must also read only
//! the log in its own database, because another log may keep its events for longer, and verifying them needs their
//! inbox rows.
//!
//! An index is exempt from these conditions, because a duplicate only makes it send a document again.
//!
//! A restored producer can reuse the number of an event whose inbox row has expired. The new event occurred after those
//! that were applied, so it is still a sequence conflict instead of a duplicate.

use std::time::Duration;

use sea_orm::DatabaseConnection;

use super::policy::{is_forever, retention_millis};
use crate::{
    db::StoreError,
    event::{FOREIGN_PRODUCER, UNREADABLE_EVENT},
    store::{
        cleanup::retentions::log_retention_ms, inbox::registry::Registry, migrations::has_outbox, outbox::producer,
        stats::verify,
    },
};

/// Seven days. Inbox rows also serve verifications and erasure reports, however short the log's retention is.
pub(super) const MIN_RETENTION_MS: i64 = 7 * 24 * 3_600 * 1_000;

/// Returns the retention that `consumer` currently inherits, or `None` if it must keep its rows.
pub(super) async fn retention_ms(
    db: &DatabaseConnection,
    consumer: &str,
    of_service: Option<Duration>,
) -> Result<Option<i64>, StoreError> {
    // An outbox that the role cannot read belongs to another service.
    let longest = match of_service {
        Some(retention) => has_outbox(db).await?.then_some(retention_millis(retention).max(MIN_RETENTION_MS)),
        None => StoreError::unless_denied(log_retention_ms(db).await)?,
    };
    let Some(retention_ms) = longest.and_then(inherit) else { return Ok(None) };
    let record = Registry::of(db, consumer)?.load(db).await?.record;
    // A duplicate only makes an index send its documents again.
    if record.is_index() {
        return Ok(Some(retention_ms));
    }
    // No position protects these events from being applied again.
    if record.policy().is_unordered || record.policy().accepts_foreign_events {
        return Ok(None);
    }
    let Some(own_id) = StoreError::unless_denied(producer::id(db).await)? else { return Ok(None) };
    let mut received = verify::received_names(db, consumer).await?;
    // Foreign and unreadable messages come from no log, and this consumer does not apply them.
    received.retain(|(id, name)| id != FOREIGN_PRODUCER && name != UNREADABLE_EVENT);
    // Another log may keep its events for longer, and running or verifying them needs their rows.
    let reads_only_own_log = if record.is_on_feed() {
        // An aggregate that has moved to this log keeps its first producer ID.
        record.input().feed_producer().into_iter().chain(record.catch_up.log_ids()).all(|id| *id == own_id)
    } else {
        !received.is_empty() && received.iter().all(|(id, _)| *id == own_id)
    };
    Ok(reads_only_own_log.then_some(retention_ms))
}

fn inherit(log_ms: i64) -> Option<i64> {
    (log_ms > 0 && !is_forever(log_ms)).then_some(log_ms.max(MIN_RETENTION_MS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_finite_retention_is_inherited() {
        assert_eq!(inherit(0), None);
        assert_eq!(inherit(1), Some(MIN_RETENTION_MS));
        assert_eq!(inherit(2 * MIN_RETENTION_MS), Some(2 * MIN_RETENTION_MS));
        assert_eq!(inherit(i64::MAX), None);
    }
}
