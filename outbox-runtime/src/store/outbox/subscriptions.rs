//! The subscriptions of the database transport, and the heartbeats of the instances that read them.

use std::time::Duration;

use sea_orm::{ConnectionTrait as _, DatabaseConnection, FromQueryResult, Value};
use uuid::Uuid;

use crate::db::{Dialect, StoreError, TxError, autocommit, begin, dialect::millis, read_committed};

#[derive(Debug, FromQueryResult)]
pub(crate) struct Subscription {
    pub(crate) id: i64,
    pub(crate) inbox_id: String,
}

pub(crate) async fn find(db: &DatabaseConnection, consumer: &str) -> Result<Option<Subscription>, StoreError> {
    let sql = "SELECT subscription_id AS id, inbox_id FROM outbox_subscriptions WHERE consumer_name = $1";
    let row = autocommit::query_one(db, &Dialect::of(db)?.statement(sql, [consumer.into()])).await?;
    Ok(row.map(|row| Subscription::from_query_result(&row, "")).transpose()?)
}

/// Creates the consumer's subscription, unless it exists.
pub(crate) async fn create(db: &DatabaseConnection, consumer: &str) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = format!(
        "INSERT INTO outbox_subscriptions (consumer_name, subscription_id) VALUES ($1, $2) {}",
        dialect.upsert("consumer_name", &["consumer_name"])
    );
    let (time, random) = Uuid::now_v7().as_u64_pair();
    let id = ((time ^ random) >> 1).cast_signed();
    autocommit::execute(db, &dialect.statement(sql, [consumer.into(), id.into()])).await.map(drop)
}

/// Returns whether a relay may have queued a pending event for other subscriptions, before this consumer had one.
pub(crate) async fn may_have_missed_events(db: &DatabaseConnection, consumer: &str) -> Result<bool, StoreError> {
    let sql = "SELECT 1 FROM outbox_subscriptions
               WHERE consumer_name <> $1 AND EXISTS (SELECT 1 FROM outbox_lanes WHERE fence > 0) LIMIT 1";
    Ok(autocommit::query_one(db, &Dialect::of(db)?.statement(sql, [consumer.into()])).await?.is_some())
}

/// Assigns the subscription to an inbox, unless it has one.
pub(crate) async fn claim(db: &DatabaseConnection, consumer: &str, inbox_id: &str) -> Result<(), StoreError> {
    let sql = "UPDATE outbox_subscriptions SET inbox_id = $2 WHERE consumer_name = $1 AND inbox_id = ''";
    autocommit::execute(db, &Dialect::of(db)?.statement(sql, [consumer.into(), inbox_id.into()])).await.map(drop)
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
/// Returns every subscription's ID once for each of its live instances, or once with `None`, ordered by instance.
pub(crate) async fn heartbeat(
    db: &DatabaseConnection,
    instances: &[(Uuid, i64)],
    ttl: Duration,
) -> Result<Vec<(i64, Option<Uuid>)>, StoreError> {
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
        "SELECT s.subscription_id, m.instance_id, m.instance_id IS NOT NULL AS has_instance FROM outbox_subscriptions s
         LEFT JOIN outbox_subscribers m ON m.subscription_id = s.subscription_id AND m.heartbeat_until > {now}
         ORDER BY m.instance_id"
    );
    let mut members = Vec::new();
    for row in autocommit::query_all(db, || dialect.statement(&sql, [])).await? {
        let has_instance: bool = row.try_get("", "has_instance")?;
        let instance = has_instance.then(|| dialect.get_uuid(&row, "instance_id")).transpose()?;
        members.push((row.try_get("", "subscription_id")?, instance));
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
