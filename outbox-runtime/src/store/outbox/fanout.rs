//! The setting with which both the feed and a relay deliver every event.
//!
//! A service that uses the database transport may later add a broker. Each event must then reach both, but the first to
//! publish it would delete its pending row. A second queue would change every append, and a consumer that forwards
//! events would lack the relay's holds and circuit breaker. The two therefore share the queue.
//!
//! While `outbox_fanout` has a row, a feed writer sets `in_feed` on its pending rows instead of deleting them. Feed
//! writers change only rows without that mark, and relays change only rows with it, so neither waits for the other's
//! locks. A relay publishes rows of either kind, and runs the feed writer itself before it changes them
//! (`relay/feeder.rs`).
//!
//! A feed writer checks the setting in its own statement. A relay reads it once after claiming lanes, and each change
//! ends all leases, so the relay's fenced statements need no check. A change therefore waits for those statements, but
//! never for a save.
//!
//! The table `outbox_fanout` has the column `only_row`, and also:
//!
//! - `relay_since`: if the feed came first, the time since which the relay publishes every event.
//!
//! It has one row while the outbox has both the feed and a relay.

use sea_orm::{ConnectionTrait as _, DatabaseConnection};
use uuid::Uuid;

use super::{
    by_id::delete_by_id,
    debezium,
    feed::{self, END, HAS_FANOUT},
    owner::audit_statement,
    route::rows_in_feed,
    segments,
    subscriptions::feed_state,
};
use crate::db::{
    Decode as _, Dialect, FromRow, StoreError, TransactionGuard, TxError, autocommit, begin, read_committed,
};

/// Ending the leases can deadlock with a relay that renews them.
const MAX_ATTEMPTS: usize = 3;
/// The number of discarded rows that one statement deletes.
const DISCARD_BATCH: usize = 2_000;

const NOT_BOTH: &str = "this outbox does not have both the feed and a relay";

/// The users of the outbox, while no relay can write.
#[derive(FromRow)]
struct Users {
    has_fanout: bool,
    /// One of the subscribed consumers.
    consumer: Option<String>,
    /// One of the running relays.
    relay: Option<String>,
    /// Whether the feed has delivered events, and no relay has started since.
    was_feed_alone: bool,
}

/// Begins a change of the setting.
async fn end_leases(db: &DatabaseConnection) -> Result<(TransactionGuard, Users), StoreError> {
    let dialect = Dialect::of(db)?;
    let tx = begin(db, read_committed(db)).await?;
    if dialect == Dialect::Postgres {
        tx.execute_unprepared("SET LOCAL idle_in_transaction_session_timeout = '10s'").await?;
    }
    let lock = format!("SELECT lane FROM outbox_lanes ORDER BY lane {}", dialect.for_update());
    tx.query_all_raw(dialect.statement(lock, [])).await?;
    let release = "UPDATE outbox_lanes SET claimed_by = NULL, claim_until = NULL WHERE claimed_by IS NOT NULL";
    tx.execute_raw(dialect.statement(release, [])).await?;
    let sql = format!(
        "SELECT {HAS_FANOUT} AS has_fanout, (SELECT min(consumer_name) FROM outbox_subscriptions) AS consumer,
                (SELECT min(relay_id) FROM outbox_relays WHERE heartbeat_until > {}) AS relay,
                ({END} > 1 AND NOT EXISTS (SELECT 1 FROM outbox_owner)) IS TRUE AS was_feed_alone",
        dialect.now()
    );
    let users = tx.query_one_raw(dialect.statement(sql, [])).await?.decode()?;
    Ok((tx, users.ok_or(StoreError::RowMissing { table: "outbox_fanout" })?))
}

/// Stores the setting, unless it exists.
#[cfg_attr(not(feature = "relay"), allow(dead_code, reason = "used by relays"))]
pub(crate) async fn enable(db: &DatabaseConnection) -> Result<(), StoreError> {
    if feed_state(db).await?.has_fanout {
        return Ok(());
    }
    if debezium::slot(db).await?.is_some() {
        let problem = "Debezium publishes this outbox, which excludes the feed".to_owned();
        return Err(StoreError::Setting { problem, remedy: "run `outbox debezium disable`" });
    }
    feed::initialize(db).await?;
    for _ in 1..MAX_ATTEMPTS {
        if insert(db).await.is_ok() {
            return Ok(());
        }
    }
    insert(db).await
}

async fn insert(db: &DatabaseConnection) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let (tx, users) = end_leases(db).await?;
    if users.has_fanout {
        return Ok(tx.rollback().await?);
    }
    if users.consumer.is_none() {
        segments::start_beside_relay(&tx).await?;
    }
    // Feed writers delete rows until the commit. The time is therefore corrected afterwards, and stays too late after a
    // crash.
    let since = if users.consumer.is_some() || users.was_feed_alone { dialect.after("10000") } else { "NULL".into() };
    tx.execute_raw(dialect.statement(format!("INSERT INTO outbox_fanout (relay_since) VALUES ({since})"), [])).await?;
    tx.commit().await.map_err(TxError::from_commit)?;
    let correct = format!("UPDATE outbox_fanout SET relay_since = {} WHERE relay_since IS NOT NULL", dialect.now());
    autocommit::execute(db, &dialect.statement(correct, [])).await.map(drop)
}

/// Leaves the outbox to its relays, or describes the obstacle and its remedy.
pub(crate) async fn retire_feed(
    db: &DatabaseConnection,
    actor: &str,
    reason: &str,
) -> Result<Result<(), String>, StoreError> {
    let (tx, users) = end_leases(db).await?;
    let obstacle = match users.consumer {
        _ if !users.has_fanout => NOT_BOTH.to_owned(),
        Some(name) => format!(
            "consumer `{name}` subscribes to the feed; stop it or switch it to the broker, and run \
             `outbox subscriptions remove NAME --reason TEXT`"
        ),
        None => return delete(tx, ["retire_feed", actor, reason]).await.map(Ok),
    };
    tx.rollback().await?;
    Ok(Err(obstacle))
}

/// Leaves the outbox to the feed, and returns the size of the relay's backlog. Otherwise describes the obstacle and its
/// remedy.
pub(crate) async fn retire_relay(
    db: &DatabaseConnection,
    discards_backlog: bool,
    actor: &str,
    reason: &str,
) -> Result<Result<u64, String>, StoreError> {
    let dialect = Dialect::of(db)?;
    let (tx, users) = end_leases(db).await?;
    let sql = "SELECT (SELECT count(*) FROM outbox_pending), (SELECT count(*) FROM outbox_holds)";
    let (backlog, holds): (u64, u64) =
        tx.query_one_raw(dialect.statement(sql, [])).await?.decode()?.unwrap_or_default();
    let has_backlog = backlog > 0 || holds > 0;
    let obstacle = match users.relay {
        _ if !users.has_fanout => Some(NOT_BOTH.to_owned()),
        Some(relay) => Some(format!("relay `{relay}` is running; stop all relays, and keep them from restarting")),
        None => (has_backlog && !discards_backlog).then(|| {
            format!(
                "the relay has a backlog (unpublished events: {backlog}, aggregates that wait for a retry or repair: \
                 {holds}); let it publish them, or run `outbox retire relay --discard-backlog --reason TEXT`"
            )
        }),
    };
    if let Some(obstacle) = obstacle {
        tx.rollback().await?;
        return Ok(Err(obstacle));
    }
    if has_backlog {
        tx.execute_raw(dialect.statement("DELETE FROM outbox_holds", [])).await?;
        tx.execute_raw(audit_statement(dialect, ["discard_backlog", actor, reason])).await?;
    }
    tx.execute_raw(dialect.statement("DELETE FROM outbox_owner", [])).await?;
    delete(tx, ["retire_relay", actor, reason]).await?;
    while delete_discarded(db).await? {}
    Ok(Ok(backlog))
}

async fn delete(tx: TransactionGuard, audit: [&str; 3]) -> Result<(), StoreError> {
    let dialect = Dialect::of(&tx)?;
    tx.execute_raw(audit_statement(dialect, audit)).await?;
    tx.execute_raw(dialect.statement("DELETE FROM outbox_fanout", [])).await?;
    Ok(tx.commit().await.map_err(TxError::from_commit)?)
}

/// Deletes some of the rows that await only a retired relay. Returns whether more may remain.
pub(crate) async fn delete_discarded(db: &DatabaseConnection) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    // After the feed was retired instead, the relay still owns the outbox and needs these rows.
    let is_retired = format!("NOT {HAS_FANOUT} AND NOT EXISTS (SELECT 1 FROM outbox_owner)");
    let rows = rows_in_feed(dialect);
    let sql = format!("SELECT p.event_id FROM {rows} AND {is_retired} ORDER BY p.position LIMIT {DISCARD_BATCH}");
    let ids: Vec<Uuid> = autocommit::fetch_all(db, &dialect.statement(sql, [])).await?;
    if !ids.is_empty() {
        autocommit::execute(db, &delete_by_id(dialect, "outbox_pending", &ids, &is_retired)).await?;
    }
    Ok(ids.len() == DISCARD_BATCH)
}
