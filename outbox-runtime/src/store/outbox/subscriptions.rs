//! The subscriptions of the database transport, and the heartbeats of the instances that read them.

use std::time::Duration;

use sea_orm::{ConnectionTrait as _, DatabaseConnection, FromQueryResult as _, QueryResult, Value};
use uuid::Uuid;

use super::replays::LogPosition;
use crate::db::{Dialect, StoreError, TxError, autocommit, begin, dialect::millis, read_committed};

const COLUMNS: &str = "s.subscription_id, s.inbox_id, s.state, s.cursor_name AS sequence_name,
    s.cursor_id AS sequence_id, s.cursor_sequence AS aggregate_sequence";

#[derive(Debug)]
pub(crate) struct Subscription {
    pub(crate) id: i64,
    pub(crate) inbox_id: String,
    /// Whether the queue and the backfill have yet to be prepared.
    pub(crate) is_new: bool,
    /// The position after which the backfill continues, or `None` if there is no more history to deliver.
    pub(crate) backfill: Option<LogPosition>,
}

impl Subscription {
    fn decode(row: &QueryResult) -> Result<Self, StoreError> {
        let state: String = row.try_get("", "state")?;
        Ok(Self {
            id: row.try_get("", "subscription_id")?,
            inbox_id: row.try_get("", "inbox_id")?,
            is_new: state == "new",
            backfill: (state != "live").then(|| LogPosition::from_query_result(row, "")).transpose()?,
        })
    }
}

pub(crate) async fn find(db: &DatabaseConnection, consumer: &str) -> Result<Option<Subscription>, StoreError> {
    let sql = format!("SELECT {COLUMNS} FROM outbox_subscriptions s WHERE s.consumer_name = $1");
    let row = autocommit::query_one(db, &Dialect::of(db)?.statement(sql, [consumer.into()])).await?;
    row.as_ref().map(Subscription::decode).transpose()
}

/// Creates the consumer's subscription, unless it exists.
pub(crate) async fn create(db: &DatabaseConnection, consumer: &str) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = format!(
        "INSERT INTO outbox_subscriptions (consumer_name, subscription_id, state) VALUES ($1, $2, 'new') {}",
        dialect.upsert("consumer_name", &["consumer_name"])
    );
    let (time, random) = Uuid::now_v7().as_u64_pair();
    let id = ((time ^ random) >> 1).cast_signed();
    autocommit::execute(db, &dialect.statement(sql, [consumer.into(), id.into()])).await.map(drop)
}

/// Deletes a subscription that is still new, but not its deliveries. Returns whether it did.
pub(crate) async fn cancel(db: &DatabaseConnection, id: i64) -> Result<bool, StoreError> {
    let sql = "DELETE FROM outbox_subscriptions WHERE subscription_id = $1 AND state = 'new'";
    Ok(autocommit::execute(db, &Dialect::of(db)?.statement(sql, [id.into()])).await? > 0)
}

/// Assigns the subscription to an inbox, unless it has one.
pub(crate) async fn claim(db: &DatabaseConnection, consumer: &str, inbox_id: &str) -> Result<(), StoreError> {
    let sql = "UPDATE outbox_subscriptions SET inbox_id = $2 WHERE consumer_name = $1 AND inbox_id = ''";
    autocommit::execute(db, &Dialect::of(db)?.statement(sql, [consumer.into(), inbox_id.into()])).await.map(drop)
}

/// Records that the backfill continues after `cursor`, or has finished. A finished backfill never resumes.
pub(crate) async fn save_backfill(
    db: &DatabaseConnection,
    consumer: &str,
    id: i64,
    cursor: Option<&LogPosition>,
) -> Result<(), StoreError> {
    let sql = "UPDATE outbox_subscriptions SET state = $3, cursor_name = $4, cursor_id = $5, cursor_sequence = $6
               WHERE consumer_name = $1 AND subscription_id = $2 AND state <> 'live'";
    let state = if cursor.is_some() { "backfilling" } else { "live" };
    let LogPosition { sequence_name, sequence_id, sequence } = cursor.cloned().unwrap_or_default();
    let values: [Value; 6] =
        [consumer.into(), id.into(), state.into(), sequence_name.into(), sequence_id.into(), sequence.into()];
    autocommit::execute(db, &Dialect::of(db)?.statement(sql, values)).await.map(drop)
}

/// Returns the ID of a live relay that does not use the database transport.
pub(crate) async fn broker_relay(db: &DatabaseConnection) -> Result<Option<String>, StoreError> {
    let dialect = Dialect::of(db)?;
    let now = dialect.now();
    let sql = format!("SELECT relay_id FROM outbox_relays WHERE heartbeat_until > {now} AND transport = 'broker'");
    let row = autocommit::query_one(db, &dialect.statement(sql, [])).await?;
    Ok(row.map(|row| row.try_get("", "relay_id")).transpose()?)
}

/// Records a heartbeat for each pair of an instance and its subscription. `instances` must not be empty.
///
/// Returns every subscription once for each of its live instances, or once with `None`, ordered by instance.
pub(crate) async fn heartbeat(
    db: &DatabaseConnection,
    instances: &[(Uuid, i64)],
    ttl: Duration,
) -> Result<Vec<(Subscription, Option<Uuid>)>, StoreError> {
    let dialect = Dialect::of(db)?;
    let (now, interval) = (dialect.now(), dialect.interval("$1"));
    let (mut rows, mut values) = (Vec::new(), vec![Value::from(millis(ttl))]);
    for (instance, subscription) in instances {
        values.extend([dialect.uuid(*instance), Value::from(*subscription)]);
        rows.push(format!("(${}, ${}, {now} + {interval})", values.len() - 1, values.len()));
    }
    let sql = format!(
        "INSERT INTO outbox_subscribers (instance_id, subscription_id, heartbeat_until) VALUES {} {}",
        rows.join(", "),
        dialect.upsert("instance_id", &["heartbeat_until"])
    );
    let upsert = dialect.statement(sql, values);
    // Unlike `execute`, this retries after a lost connection.
    autocommit::query_all(db, || upsert.clone()).await?;
    let sql = format!(
        "SELECT {COLUMNS}, m.instance_id, m.instance_id IS NOT NULL AS has_instance FROM outbox_subscriptions s
         LEFT JOIN outbox_subscribers m ON m.subscription_id = s.subscription_id AND m.heartbeat_until > {now}
         ORDER BY m.instance_id"
    );
    let mut members = Vec::new();
    for row in autocommit::query_all(db, || dialect.statement(&sql, [])).await? {
        let has_instance: bool = row.try_get("", "has_instance")?;
        let instance = has_instance.then(|| dialect.get_uuid(&row, "instance_id")).transpose()?;
        members.push((Subscription::decode(&row)?, instance));
    }
    Ok(members)
}

/// Deletes an instance's heartbeat, and those that expired long ago.
pub(crate) async fn deregister(db: &DatabaseConnection, instance: Uuid) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let (now, hour) = (dialect.now(), dialect.interval("3600000"));
    let sql = format!("DELETE FROM outbox_subscribers WHERE instance_id = $1 OR heartbeat_until < {now} - {hour}");
    autocommit::execute(db, &dialect.statement(sql, [dialect.uuid(instance)])).await.map(drop)
}

/// Deletes a subscription, but not its deliveries, and appends an audit entry. Returns `false` if it does not exist or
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
    let tx = begin(db, read_committed(db)).await?;
    let is_removed = tx.execute_raw(dialect.statement(delete, [consumer.into()])).await?.rows_affected() > 0;
    if is_removed {
        let audit = "INSERT INTO outbox_audit (audit_id, event_id, kind, actor, reason, consumer_name)
                     VALUES ($1, $2, 'unsubscribe', $3, $4, $5)";
        let values =
            [dialect.uuid(Uuid::now_v7()), dialect.uuid(Uuid::nil()), actor.into(), reason.into(), consumer.into()];
        tx.execute_raw(dialect.statement(audit, values)).await?;
    }
    tx.commit().await.map_err(TxError::from_commit)?;
    Ok(is_removed)
}
