//! The backlog of each subscription to the database transport.

use std::time::Duration;

use sea_orm::{DatabaseConnection, DbErr, QueryResult};

use super::query::{fetch, millis_since};
use crate::{
    db::{Dialect, FromRow, Row as _, StoreError},
    store::{
        inbox::instances::HEARTBEAT_TIMEOUT,
        outbox::{feed::END, route::Route},
    },
};

/// A consumer's subscription to the [database transport](crate::transport::DatabaseTransport).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SubscriptionInfo {
    /// The name of the consumer.
    pub consumer: String,
    /// The number of events after the consumer's stored position, including those that it does not handle. Includes
    /// events that have yet to reach the feed, and excludes parked ones.
    pub backlog: u64,
    /// The approximate time since the first of those events was recorded or replayed, or `None` without a backlog.
    pub oldest: Option<Duration>,
    /// The number of instances with a current heartbeat. An idle one that runs alone writes none, and counts until an
    /// event has waited for 30 seconds, or for at most twelve minutes after a crash.
    pub instances: u64,
    /// For how long it has kept cleanup from deleting any event, because its consumer is waiting or catching up.
    pub protects_log_for: Option<Duration>,
}

impl FromRow for SubscriptionInfo {
    fn from_row(row: &QueryResult) -> Result<Self, DbErr> {
        let backlog = row.get::<Option<u64>>("backlog")?.unwrap_or(0);
        let oldest = (backlog > 0).then_some(row.get::<Option<Duration>>("age_ms")?.unwrap_or_default());
        // A quiet instance resumes its heartbeats when it receives an event.
        let is_overdue = oldest >= Some(HEARTBEAT_TIMEOUT);
        Ok(Self {
            consumer: row.get("consumer_name")?,
            backlog,
            oldest,
            instances: row.get(if is_overdue { "beating" } else { "instances" })?,
            protects_log_for: row.get("protected_ms")?,
        })
    }
}

/// Returns SQL for the age of the first event that the subscription `s` has not read, in milliseconds.
fn backlog_age(dialect: Dialect) -> String {
    let batch_age = millis_since(dialect, "CASE WHEN f.headers IS NULL THEN f.oldest_at ELSE f.published_at END");
    let queue = Route::Feed.queue(dialect);
    let pending_age = millis_since(dialect, "e.recorded_at");
    format!(
        "CASE WHEN s.next_position < {END}
           THEN (SELECT {batch_age} FROM outbox_feed f WHERE f.first_position <= s.next_position
                        ORDER BY f.first_position DESC LIMIT 1)
           ELSE (SELECT {pending_age} FROM outbox_events e WHERE e.event_id =
                   (SELECT p.event_id FROM {queue} ORDER BY p.position LIMIT 1))
         END"
    )
}

pub(crate) async fn list(db: &DatabaseConnection) -> Result<Vec<SubscriptionInfo>, StoreError> {
    let dialect = Dialect::of(db)?;
    let now = dialect.now();
    let protected = millis_since(dialect, "s.protected_at");
    let queue = Route::Feed.queue(dialect);
    let age = backlog_age(dialect);
    let instances = format!(
        "SELECT count(DISTINCT m.instance_id) FROM outbox_subscribers m
         WHERE m.subscription_id = s.subscription_id AND m.heartbeat_until > {now}"
    );
    let sql = format!(
        "SELECT s.consumer_name, {protected} AS protected_ms, {END} - s.next_position
             + (SELECT count(*) FROM {queue}) AS backlog, {age} AS age_ms,
           ({instances}) AS instances, ({instances} AND (NOT m.is_quiet OR m.slots = 0)) AS beating
         FROM outbox_subscriptions s ORDER BY s.consumer_name"
    );
    fetch(db, &sql, &[]).await
}

/// Returns the `FROM` and `WHERE` clauses that select each subscription `s` that no instance is reading. The instances
/// of a paused consumer have heartbeats, but no slots.
pub(crate) fn inactive(dialect: Dialect) -> String {
    format!(
        "FROM outbox_subscriptions s WHERE NOT EXISTS (SELECT 1 FROM outbox_subscribers m
           WHERE m.subscription_id = s.subscription_id AND m.slots <> 0 AND m.heartbeat_until > {})",
        dialect.now()
    )
}

/// Returns the consumers whose subscriptions are [`inactive`], and have kept events for longer than the retention.
pub(crate) async fn exceeding_retention(db: &DatabaseConnection, retention_ms: i64) -> Result<Vec<String>, StoreError> {
    let dialect = Dialect::of(db)?;
    let protected = millis_since(dialect, "s.protected_at");
    let (inactive, age) = (inactive(dialect), backlog_age(dialect));
    let sql = format!("SELECT s.consumer_name {inactive} AND ({protected} > $1 OR {age} > $1) ORDER BY 1");
    fetch(db, &sql, &[retention_ms.into()]).await
}
