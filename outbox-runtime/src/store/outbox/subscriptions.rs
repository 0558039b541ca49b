//! The subscriptions of the database transport. They exclude relays, unless `outbox_fanout` allows both.
//!
//! The table `outbox_subscriptions` has the columns `consumer_name`, `subscription_id`, `next_position` and
//! `created_at`, and also:
//!
//! - `inbox_id`: empty until the consumer connects.
//! - `protected_at`: set while a catch-up keeps cleanup from deleting events.
//!
//! It has the row `outbox.live` if only live streams read the feed.

use chrono::{DateTime, Utc};
use sea_orm::DatabaseConnection;
use uuid::Uuid;

use super::{
    cursors, debezium,
    feed::{self, END, HAS_FANOUT},
    owner,
    repair::audit_entry,
    route::Route,
    segments,
};
use crate::db::{Dialect, FromRow, Params, StoreError, Subquery, autocommit, execute_audited};

/// The name of the subscription that makes events reach the feed if only live streams read it.
pub(crate) const LIVE: &str = "outbox.live";

#[derive(Debug, FromRow)]
pub(crate) struct Subscription {
    pub(crate) id: i64,
    pub(crate) inbox_id: String,
    pub(crate) next_position: i64,
}

pub(crate) async fn find(db: &DatabaseConnection, consumer: &str) -> Result<Option<Subscription>, StoreError> {
    let sql = "SELECT subscription_id AS id, inbox_id, next_position
               FROM outbox_subscriptions WHERE consumer_name = $1";
    autocommit::fetch_optional(db, &Dialect::of(db)?.statement(sql, [consumer.into()])).await
}

/// Creates the consumer's subscription at the end of the feed, unless it exists.
pub(crate) async fn create(db: &DatabaseConnection, consumer: &str, protects_log: bool) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    feed::initialize(db).await?;
    segments::start_if_unused(db).await?;
    let protected_at = if protects_log { dialect.now() } else { "NULL" };
    let sql = format!(
        "INSERT INTO outbox_subscriptions (consumer_name, subscription_id, next_position, protected_at)
         VALUES ($1, $2, {END}, {protected_at}) {}",
        dialect.keep_existing("consumer_name")
    );
    autocommit::execute(db, &dialect.statement(sql, [consumer.into(), feed::random_id().into()])).await.map(drop)
}

/// Creates the subscription [`LIVE`], unless it exists.
///
/// Its position is beyond any event, so it has no backlog and never delays cleanup, also in older releases. It has an
/// inbox ID, so that no consumer can take it over.
pub(crate) async fn create_for_live(db: &DatabaseConnection) -> Result<(), StoreError> {
    const POSITION: i64 = 1 << 62;
    let dialect = Dialect::of(db)?;
    feed::initialize(db).await?;
    segments::start_if_unused(db).await?;
    let sql = format!(
        "INSERT INTO outbox_subscriptions (consumer_name, subscription_id, next_position, inbox_id)
         VALUES ('{LIVE}', $1, {POSITION}, '{LIVE}') {}",
        dialect.keep_existing("consumer_name")
    );
    autocommit::execute(db, &dialect.statement(sql, [feed::random_id().into()])).await.map(drop)
}

/// Keeps cleanup from deleting any event, until [`unprotect_log`]. With `renews`, an existing protection begins again.
pub(crate) async fn protect_log(db: &DatabaseConnection, consumer: &str, renews: bool) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = format!(
        "UPDATE outbox_subscriptions SET protected_at = {} WHERE consumer_name = $1 AND (protected_at IS NULL OR $2)",
        dialect.now()
    );
    autocommit::execute(db, &dialect.statement(sql, [consumer.into(), renews.into()])).await.map(drop)
}

/// Ends a subscription's protection of the log, unless that began after `until`.
pub(crate) async fn unprotect_log(
    db: &DatabaseConnection,
    consumer: &str,
    until: Option<DateTime<Utc>>,
) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let mut params = Params(vec![consumer.into()]);
    let sql = format!(
        "UPDATE outbox_subscriptions SET protected_at = NULL WHERE consumer_name = $1 AND protected_at IS NOT NULL {}",
        params.and("protected_at <=", until.map(|time| dialect.timestamp(time)))
    );
    autocommit::execute(db, &dialect.statement(sql, params.0)).await.map(drop)
}

/// Counts the events after a subscription's stored position, including up to 100,000 that are not in the feed yet.
pub(crate) async fn lag(db: &DatabaseConnection, id: i64) -> Result<u64, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = format!(
        "SELECT {END} - s.next_position + (SELECT count(*) FROM (SELECT 1 AS one FROM {} LIMIT 100000) q)
         FROM outbox_subscriptions s WHERE s.subscription_id = $1",
        Route::Feed.queue(dialect)
    );
    let lag: Option<i64> = autocommit::fetch_optional(db, &dialect.statement(sql, [id.into()])).await?;
    lag.map(i64::unsigned_abs).ok_or(StoreError::RowMissing { table: "outbox_subscriptions" })
}

/// Assigns the subscription to an inbox, unless it has one.
pub(crate) async fn claim(db: &DatabaseConnection, consumer: &str, inbox_id: &str) -> Result<(), StoreError> {
    let sql = "UPDATE outbox_subscriptions SET inbox_id = $2 WHERE consumer_name = $1 AND inbox_id = ''";
    autocommit::execute(db, &Dialect::of(db)?.statement(sql, [consumer.into(), inbox_id.into()])).await.map(drop)
}

/// Deletes a subscription and appends an audit entry. Returns `false` if it does not exist or
/// has a live instance, or a quiet one that has not had the time to answer a challenge.
pub(crate) async fn remove(
    db: &DatabaseConnection,
    consumer: &str,
    actor: &str,
    reason: &str,
) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    if let Some(subscription) = find(db, consumer).await? {
        cursors::challenge(db, subscription.id, None, cursors::DEFAULT_LEASE).await?;
    }
    let delete = format!(
        "DELETE FROM outbox_subscriptions WHERE consumer_name = $1
           AND subscription_id NOT IN (SELECT subscription_id FROM outbox_subscribers WHERE heartbeat_until > {})",
        dialect.now()
    );
    let entry =
        audit_entry(dialect, Uuid::nil(), ["unsubscribe", actor, reason]).value("consumer_name", consumer).build("");
    execute_audited(db, vec![dialect.statement(delete, [consumer.into()])], entry).await
}

/// Determines whether the feed, a relay or both publish the outbox.
#[derive(Debug, FromRow)]
pub(crate) struct FeedState {
    pub(crate) has_fanout: bool,
    /// If a relay has joined the feed, the time since which it publishes every event.
    pub(crate) relay_since: Option<DateTime<Utc>>,
    /// One of the subscribed consumers.
    consumer: Option<String>,
}

impl FeedState {
    pub(crate) fn is_in_use(&self) -> bool {
        self.consumer.is_some()
    }

    pub(crate) fn receives_events(&self) -> bool {
        self.is_in_use() || self.has_fanout
    }

    /// Describes why a relay must not start.
    #[cfg(any(feature = "relay", feature = "testing"))]
    pub(crate) fn find_conflict(&self) -> Option<String> {
        let name = self.consumer.as_ref().filter(|_| !self.has_fanout)?;
        Some(format!("consumer `{name}` subscribes to the database transport"))
    }
}

pub(crate) async fn feed_state(db: &DatabaseConnection) -> Result<FeedState, StoreError> {
    let sql = format!(
        "SELECT {HAS_FANOUT} AS has_fanout, (SELECT relay_since FROM outbox_fanout) AS relay_since,
                (SELECT min(consumer_name) FROM outbox_subscriptions) AS consumer"
    );
    autocommit::fetch_one(db, &Dialect::of(db)?.statement(sql, [])).await
}

/// Reports work unless [`FeedState::receives_events`] is still `expected`.
pub(crate) fn watch_usage(expected: bool) -> Subquery {
    let negation = if expected { "NOT " } else { "" };
    Subquery::when(&format!("{negation}(EXISTS (SELECT 1 FROM outbox_subscriptions) OR {HAS_FANOUT})"), [])
}

/// Returns evidence that the outbox is published only to a broker, with its remedy.
pub(crate) async fn find_broker(db: &DatabaseConnection) -> Result<Option<String>, StoreError> {
    if debezium::slot(db).await?.is_some() {
        return Ok(Some("Debezium publishes this outbox to a broker; run `outbox debezium disable`".into()));
    }
    let Some(problem) = find_relay(db).await? else { return Ok(None) };
    // Read last, because a starting relay stores the setting first.
    let has_fanout = feed_state(db).await?.has_fanout;
    Ok((!has_fanout)
        .then(|| format!("{problem}. To keep the broker, start a relay with `publish_to` or `beside_feed` instead")))
}

async fn find_relay(db: &DatabaseConnection) -> Result<Option<String>, StoreError> {
    let dialect = Dialect::of(db)?;
    let relays = format!("SELECT relay_id FROM outbox_relays WHERE heartbeat_until > {}", dialect.now());
    if let Some(relay) = autocommit::fetch_optional::<String>(db, &dialect.statement(relays, [])).await? {
        return Ok(Some(format!("relay `{relay}` publishes this outbox to a broker; stop all relays")));
    }
    if autocommit::query_one(db, &dialect.statement("SELECT 1 FROM outbox_holds LIMIT 1", [])).await?.is_some() {
        let problem = "a relay has parked events of this outbox; repair those in `outbox parked list`, and run the \
                       relay until none are held";
        return Ok(Some(problem.into()));
    }
    let describe = |label| {
        format!("a relay has claimed this outbox for {label}; run `outbox reset-owner --reason TEXT` to undo that")
    };
    Ok(owner::destination(db).await?.map(describe))
}
