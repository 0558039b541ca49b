//! The subscriptions of the database transport, and the switch between its feed and a broker.
//!
//! Subscriptions exclude relays. An empty row closes the feed, and competes with moves for its key. A relay starts only
//! then, and publishes once every subscription has reached that row.

use chrono::{DateTime, TimeDelta, Utc};
use sea_orm::{DatabaseConnection, Statement};
use uuid::Uuid;

use super::{
    debezium,
    feed::{self, END, IS_CLOSED},
    history, owner,
    repair::audit_entry,
    segments,
};
use crate::{
    db::{Dialect, FromRow, Params, StoreError, autocommit, execute_audited},
    event::Headers,
};

pub(crate) const UNREAD_REMEDY: &str = "relays wait until it has. Run it with the database transport, or run \
    `outbox subscriptions remove NAME --reason TEXT`";

#[derive(Debug, FromRow)]
pub(crate) struct Subscription {
    pub(crate) id: i64,
    pub(crate) inbox_id: String,
    pub(crate) next_position: i64,
    pub(crate) missed_since: Option<DateTime<Utc>>,
}

pub(crate) async fn find(db: &DatabaseConnection, consumer: &str) -> Result<Option<Subscription>, StoreError> {
    let sql = "SELECT subscription_id AS id, inbox_id, next_position, missed_since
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

/// Counts the events after a subscription's stored position, including up to 100,000 that will be moved.
pub(crate) async fn lag(db: &DatabaseConnection, id: i64) -> Result<u64, StoreError> {
    let sql = format!(
        "SELECT {END} - s.next_position + CASE WHEN {IS_CLOSED} THEN 0
           ELSE (SELECT count(*) FROM (SELECT 1 AS one FROM outbox_pending LIMIT 100000) p) END
         FROM outbox_subscriptions s WHERE s.subscription_id = $1"
    );
    let lag: Option<i64> = autocommit::fetch_optional(db, &Dialect::of(db)?.statement(sql, [id.into()])).await?;
    Ok(lag.ok_or(StoreError::RowMissing { table: "outbox_subscriptions" })?.unsigned_abs())
}

/// Assigns the subscription to an inbox, unless it has one.
pub(crate) async fn claim(db: &DatabaseConnection, consumer: &str, inbox_id: &str) -> Result<(), StoreError> {
    let sql = "UPDATE outbox_subscriptions SET inbox_id = $2 WHERE consumer_name = $1 AND inbox_id = ''";
    autocommit::execute(db, &Dialect::of(db)?.statement(sql, [consumer.into(), inbox_id.into()])).await.map(drop)
}

/// Deletes a subscription and appends an audit entry. Returns `false` if it does not exist or
/// has a live instance.
pub(crate) async fn remove(
    db: &DatabaseConnection,
    consumer: &str,
    actor: &str,
    reason: &str,
) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    let delete = format!(
        "DELETE FROM outbox_subscriptions WHERE consumer_name = $1
           AND subscription_id NOT IN (SELECT subscription_id FROM outbox_subscribers WHERE heartbeat_until > {})",
        dialect.now()
    );
    let entry = audit(dialect, ["unsubscribe", actor, reason], Some(consumer));
    execute_audited(db, vec![dialect.statement(delete, [consumer.into()])], entry).await
}

fn audit(dialect: Dialect, fields: [&str; 3], consumer: Option<&str>) -> Statement {
    audit_entry(dialect, Uuid::nil(), fields).value("consumer_name", consumer.map(str::to_owned)).build("")
}

/// Determines whether the feed or a relay publishes the outbox.
#[derive(Debug, FromRow)]
pub(crate) struct FeedState {
    pub(crate) is_closed: bool,
    /// One of the subscribed consumers.
    consumer: Option<String>,
    /// One that has not reached the end of the feed.
    behind: Option<String>,
}

impl FeedState {
    pub(crate) fn is_in_use(&self) -> bool {
        !self.is_closed && self.consumer.is_some()
    }

    /// Describes why a relay must not start.
    pub(crate) fn find_conflict(&self) -> Option<String> {
        let name = self.consumer.as_ref().filter(|_| !self.is_closed)?;
        Some(format!("consumer `{name}` subscribes to the database transport"))
    }

    /// Describes why a relay must wait.
    pub(crate) fn find_unread(&self) -> Option<String> {
        let name = self.behind.as_ref().filter(|_| self.is_closed)?;
        Some(format!("the feed is closed, but consumer `{name}` has not read all of it"))
    }
}

pub(crate) async fn feed_state(db: &DatabaseConnection) -> Result<FeedState, StoreError> {
    let first = "SELECT min(s.consumer_name) FROM outbox_subscriptions s";
    let sql = format!(
        "SELECT {IS_CLOSED} IS TRUE AS is_closed, ({first}) AS consumer,
           ({first} WHERE s.next_position < {END}) AS behind"
    );
    autocommit::fetch_one(db, &Dialect::of(db)?.statement(sql, [])).await
}

/// Returns evidence that the outbox is published to a broker, with its remedy.
pub(crate) async fn find_broker(db: &DatabaseConnection) -> Result<Option<String>, StoreError> {
    if debezium::slot(db).await?.is_some() {
        return Ok(Some("Debezium publishes this outbox to a broker; run `outbox debezium disable`".into()));
    }
    let dialect = Dialect::of(db)?;
    let relays = format!("SELECT relay_id FROM outbox_relays WHERE heartbeat_until > {}", dialect.now());
    if let Some(relay) = autocommit::fetch_optional::<String>(db, &dialect.statement(relays, [])).await? {
        return Ok(Some(format!("relay `{relay}` publishes this outbox to a broker; stop all relays")));
    }
    if autocommit::query_one(db, &dialect.statement("SELECT 1 FROM outbox_holds LIMIT 1", [])).await?.is_some() {
        let problem = "a relay has parked events of this outbox; repair those in `outbox quarantine list`, and run the \
                       relay until none are held";
        return Ok(Some(problem.into()));
    }
    let describe = |label| {
        format!("a relay has claimed this outbox for {label}; run `outbox reset-owner --reason TEXT` to undo that")
    };
    Ok(owner::destination(db).await?.map(describe))
}

/// Returns the headers of a closing batch: the number of claims of lanes, which a waiting relay does not change, and the
/// time of the oldest event that is left to relays.
async fn closing_headers(db: &DatabaseConnection) -> Result<Headers, StoreError> {
    let dialect = Dialect::of(db)?;
    let fences: Vec<i64> = autocommit::fetch_all(db, &dialect.statement("SELECT fence FROM outbox_lanes", [])).await?;
    let sql = format!(
        "SELECT COALESCE(min(e.recorded_at), {}) FROM outbox_pending p JOIN outbox_events e ON e.event_id = p.event_id",
        dialect.now()
    );
    let since: DateTime<Utc> = autocommit::fetch_one(db, &dialect.statement(sql, [])).await?;
    let claims: i64 = fences.iter().sum();
    Ok(Headers::from([("claims".to_owned(), claims.to_string()), ("since".to_owned(), since.to_rfc3339())]))
}

/// Appends the closing batch, unless it exists.
pub(crate) async fn close_feed(db: &DatabaseConnection, actor: &str, reason: &str) -> Result<(), StoreError> {
    if feed_state(db).await?.is_closed {
        return Ok(());
    }
    feed::initialize(db).await?;
    let headers = closing_headers(db).await?;
    // Moves would wait for a transaction. The entry comes first, so that an interruption cannot lose it.
    autocommit::execute(db, &audit(Dialect::of(db)?, ["close_feed", actor, reason], None)).await?;
    while let Some(last) = feed::last(db).await?.filter(|last| !last.is_closed()) {
        feed::append(db, &last, Vec::new(), headers.clone()).await?;
    }
    Ok(())
}

/// Deletes the closing batch if it exists, or describes the obstacle and its remedy.
pub(crate) async fn reopen_feed(
    db: &DatabaseConnection,
    actor: &str,
    reason: &str,
) -> Result<Option<String>, StoreError> {
    let Some(last) = feed::last(db).await?.filter(feed::Batch::is_closed) else { return Ok(None) };
    if let Some(problem) = find_broker(db).await? {
        return Ok(Some(problem));
    }
    let dialect = Dialect::of(db)?;
    if last.headers.get("claims") != closing_headers(db).await?.get("claims") {
        let since: DateTime<Utc> = last.headers.get("since").and_then(|time| time.parse().ok()).unwrap_or_default();
        if let Some((_, until)) = history::newest_published(db).await? {
            // The margin is for saves that were uncommitted when the feed closed.
            segments::start_at(db, last.end, since - TimeDelta::hours(1), until).await?;
        }
        // Consumers catch up when their subscription has another ID.
        let sql = format!(
            "UPDATE outbox_subscriptions
             SET subscription_id = subscription_id - 1, missed_since = COALESCE(missed_since, $1), protected_at = {}",
            dialect.now()
        );
        autocommit::execute(db, &dialect.statement(sql, [dialect.timestamp(since)])).await?;
    }
    let delete = "DELETE FROM outbox_feed WHERE first_position = $1 AND next_position = first_position";
    let entry = audit(dialect, ["reopen_feed", actor, reason], None);
    execute_audited(db, vec![dialect.statement(delete, [last.end.into()])], entry).await?;
    Ok(None)
}
