//! The retention that an inbox inherits from the event log in the same database.

use sea_orm::DatabaseConnection;

use super::policy::is_forever;
use crate::{
    db::StoreError,
    store::{cleanup::lease::log_retention_ms, inbox::registry::Registry, outbox::producer, stats::verify},
};

/// Seven days. Inbox rows also serve verifications and erasure reports, however short the log's retention is.
const MIN_RETENTION_MS: i64 = 7 * 24 * 3_600 * 1_000;

/// Returns the retention that `consumer` currently inherits, or `None` if it must keep its rows.
pub(super) async fn retention_ms(db: &DatabaseConnection, consumer: &str) -> Result<Option<i64>, StoreError> {
    // An outbox that the role cannot read belongs to another service.
    let longest = StoreError::unless_denied(log_retention_ms(db).await)?;
    let Some(retention_ms) = longest.and_then(inherit) else { return Ok(None) };
    let policy = Registry::of(db, consumer)?.load(db).await?.record.policy;
    // No position protects these events from being applied again.
    if policy.is_unordered || policy.accepts_foreign_events {
        return Ok(None);
    }
    let own_id = producer::id(db).await?;
    let received = verify::received_names(db, consumer).await?;
    Ok(received.iter().any(|(producer_id, _)| *producer_id == own_id).then_some(retention_ms))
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
