//! Puts the queue of a new subscription in order before anything reads it.
//!
//! A relay may publish an event just before the subscription exists, and its successor just after. Subscribing revokes
//! the lease, so both are published again, but the successor's first copy is then ahead of the event.

use std::{collections::HashSet, time::Duration};

use sea_orm::{DatabaseConnection, FromQueryResult as _};
use uuid::Uuid;

use super::deliveries::{self, RowId, stamp};
use crate::db::{
    Dialect, StoreError,
    autocommit::{self, Plan},
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until a revoked lease can no longer queue an event ahead of its predecessor: either every event that may have
/// missed the subscription has been queued, or such leases have expired.
pub(crate) async fn wait_for_relays(db: &DatabaseConnection, subscription: i64) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let now = dialect.now();
    let sql = format!("SELECT {now} AS revoked_at, COALESCE(max(claim_until), {now}) AS expiry FROM outbox_lanes");
    let row = autocommit::query_one(db, &dialect.statement(sql, [])).await?.ok_or(StoreError::NotMigrated)?;
    let (revoked_at, expiry) = (dialect.get_timestamp(&row, "revoked_at")?, dialect.get_timestamp(&row, "expiry")?);
    // Here and in `find_early`, `+ 0` keeps the planner from scanning the subscription's queue for each event.
    let sql = format!(
        "SELECT 1 FROM outbox_pending p {} outbox_events e ON e.event_id = p.event_id
         WHERE (SELECT {now}) < $3 AND e.recorded_at <= $2
           AND EXISTS (SELECT 1 FROM outbox_subscriptions s WHERE s.subscription_id = $1 AND s.state = 'new')
           AND NOT EXISTS (SELECT 1 FROM outbox_deliveries d WHERE d.event_id = p.event_id
             AND d.subscription_id + 0 = $1)
           AND NOT EXISTS (SELECT 1 FROM outbox_holds h WHERE h.sequence_name = e.sequence_name
             AND h.sequence_id = e.sequence_id AND h.aggregate_sequence <= e.aggregate_sequence)
         LIMIT 1",
        dialect.ordered_join()
    );
    let statement =
        dialect.statement(sql, [subscription.into(), dialect.timestamp(revoked_at), dialect.timestamp(expiry)]);
    while autocommit::query_one(Plan::Custom(db), &statement).await?.is_some() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Moves each row that is ahead of its predecessor to the end of the queue. If the predecessor has yet to be published
/// again, so has the row's event, and the row is deleted instead. Does nothing unless the subscription is new.
pub(crate) async fn restore_order(db: &DatabaseConnection, subscription: i64) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let copy = "INSERT INTO outbox_deliveries (subscription_id, key_hash, event_id, size_bytes, envelope)
                SELECT subscription_id, key_hash, event_id, size_bytes, envelope FROM outbox_deliveries
                WHERE subscription_id = $1 AND position = $2";
    loop {
        let (moved, dropped) = find_early(db, subscription).await?;
        if !dropped.is_empty() {
            deliveries::delete(db, subscription, &dropped).await?;
        }
        if moved.is_empty() {
            return Ok(());
        }
        for row in &moved {
            let statement = dialect.statement(copy, [subscription.into(), row.position.into()]);
            autocommit::execute(db, &statement).await?;
        }
        deliveries::delete(db, subscription, &moved).await?;
    }
}

/// Returns the rows to move and the rows to delete.
async fn find_early(db: &DatabaseConnection, subscription: i64) -> Result<(Vec<RowId>, Vec<RowId>), StoreError> {
    let dialect = Dialect::of(db)?;
    // A snapshot on MariaDB can show a row without an earlier one. A later snapshot shows both.
    let last = "SELECT COALESCE(max(position), 0) FROM outbox_deliveries WHERE subscription_id = $1";
    let row = autocommit::query_one(db, &dialect.statement(last, [subscription.into()])).await?;
    let last: i64 = row.ok_or(StoreError::NotMigrated)?.try_get_by_index(0)?;
    let (stamp, join) = (stamp(dialect), dialect.ordered_join());
    let sql = format!(
        "SELECT d.position, {stamp} AS stamp, e.event_id, b.event_id AS previous_id,
           EXISTS (SELECT 1 FROM outbox_deliveries q WHERE q.event_id = b.event_id AND q.subscription_id + 0 = $1)
             AS is_previous_queued,
           (SELECT count(*) FROM outbox_pending p WHERE p.event_id = b.event_id)
             + (SELECT count(*) FROM outbox_pending p WHERE p.event_id = e.event_id) AS pending
         FROM outbox_deliveries d {join} outbox_events e ON e.event_id = d.event_id
         LEFT JOIN outbox_events b ON b.sequence_name = e.sequence_name AND b.sequence_id = e.sequence_id
           AND b.aggregate_sequence = e.aggregate_sequence - 1
         WHERE d.subscription_id = $1 AND d.position <= $2
           AND EXISTS (SELECT 1 FROM outbox_subscriptions s WHERE s.subscription_id = $1 AND s.state = 'new')
         ORDER BY d.position"
    );
    let statement = dialect.statement(sql, [subscription.into(), last.into()]);
    let (mut in_order, mut awaited) = (HashSet::<Uuid>::new(), HashSet::<Uuid>::new());
    let (mut moved, mut dropped) = (Vec::new(), Vec::new());
    for row in autocommit::query_all(Plan::Custom(db), || statement.clone()).await? {
        let event = dialect.get_uuid(&row, "event_id")?;
        let is_previous_queued: bool = row.try_get("", "is_previous_queued")?;
        let are_both_pending = row.try_get::<i64>("", "pending")? == 2;
        let previous = is_previous_queued.then(|| dialect.get_uuid(&row, "previous_id")).transpose()?;
        if are_both_pending && previous.is_none_or(|id| awaited.contains(&id)) {
            awaited.insert(event);
            dropped.push(RowId::from_query_result(&row, "")?);
        } else if previous.is_some_and(|id| !in_order.contains(&id)) {
            moved.push(RowId::from_query_result(&row, "")?);
        } else {
            in_order.insert(event);
        }
    }
    Ok((moved, dropped))
}
