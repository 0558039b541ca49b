//! The backlog of each subscription to the database transport.

use std::time::Duration;

use sea_orm::DatabaseConnection;

use super::query::{fetch, get_age, get_unsigned, millis_since};
use crate::db::{Dialect, StoreError};

/// A consumer's subscription to the [database transport](crate::transport::DatabaseBus).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SubscriptionInfo {
    /// The name of the consumer.
    pub consumer: String,
    /// The number of queued events that the consumer has not acknowledged. Excludes parked events.
    pub backlog: u64,
    /// The time since the oldest of those events was queued, or `None` without a backlog.
    pub oldest: Option<Duration>,
    /// The number of instances with a current heartbeat.
    pub instances: u64,
}

pub(crate) async fn list(db: &DatabaseConnection) -> Result<Vec<SubscriptionInfo>, StoreError> {
    let dialect = Dialect::of(db)?;
    let queue = "FROM outbox_deliveries d WHERE d.subscription_id = s.subscription_id";
    let (now, age) = (dialect.now(), millis_since(dialect, "d.queued_at"));
    let sql = format!(
        "SELECT s.consumer_name, (SELECT count(*) {queue}) AS backlog,
           (SELECT {age} {queue} ORDER BY d.position LIMIT 1) AS age_ms,
           (SELECT count(*) FROM outbox_subscribers m
            WHERE m.subscription_id = s.subscription_id AND m.heartbeat_until > {now}) AS instances
         FROM outbox_subscriptions s ORDER BY s.consumer_name"
    );
    let mut subscriptions = Vec::new();
    for row in fetch(db, &sql, &[]).await? {
        let backlog = get_unsigned(&row, "backlog")?;
        subscriptions.push(SubscriptionInfo {
            consumer: row.try_get("", "consumer_name")?,
            backlog,
            oldest: (backlog > 0).then_some(get_age(&row)?),
            instances: get_unsigned(&row, "instances")?,
        });
    }
    Ok(subscriptions)
}
