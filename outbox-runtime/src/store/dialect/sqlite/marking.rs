//! CompletionOptions with a trace, or with the log row, on `SQLite`.

use sea_orm::{ConnectionTrait as _, DatabaseConnection, TransactionOptions, Value};
use serde_json::json;

use super::{DELETE, HELD, leases, list, statement};
use crate::{
    db::{StoreError, TxError, begin},
    retention::policy::CompletionOptions,
    store::outbox::{lanes::Lease, pending::Published},
};

/// In microseconds, the longest time that a live relay wants the log kept; our own is ?2.
macro_rules! keeps {
    () => {
        concat!(
            "(SELECT max(?2, COALESCE((SELECT max(retention_ms) FROM outbox_relays WHERE heartbeat_until > ",
            now!(),
            "), 0)) * 1000)"
        )
    };
}

const NOTE: &str = concat!(
    "INSERT INTO outbox_published (event_id, published_at, relay) SELECT e.event_id, ",
    now!(),
    ", ?3 FROM outbox_events e JOIN outbox_pending p ON p.event_id = e.event_id \
     WHERE e.event_id IN (SELECT value FROM json_each(?1)) \
       AND (?4 OR (",
    keeps!(),
    " > 0 AND e.recorded_at < ",
    now!(),
    " - ",
    keeps!(),
    " / 2)) ON CONFLICT (event_id) DO UPDATE SET published_at = excluded.published_at, relay = excluded.relay"
);

const DROP: &str = concat!(
    "DELETE FROM outbox_events AS e WHERE e.event_id IN (SELECT value FROM json_each(?1)) \
       AND EXISTS (SELECT 1 FROM outbox_pending p WHERE p.event_id = e.event_id) AND ",
    keeps!(),
    " = 0"
);

const DROP_REPAIRS: &str = "DELETE FROM outbox_repairs AS r WHERE r.event_id IN (SELECT value FROM json_each(?1)) \
    AND NOT EXISTS (SELECT 1 FROM outbox_events e WHERE e.event_id = r.event_id)";

pub(in crate::store::dialect) async fn mark(
    db: &DatabaseConnection,
    relay: &str,
    held: &[Lease],
    published: &[Published],
    marking: CompletionOptions,
) -> Result<Vec<i16>, StoreError> {
    // IMMEDIATE: from here to the end nobody else writes.
    let tx = begin(db, TransactionOptions::default()).await?;
    let [lanes, fences] = leases(held);
    let rows = tx.query_all_raw(statement(HELD, [relay.into(), lanes, fences])).await?;
    let held = rows.iter().map(|row| row.try_get("", "lane")).collect::<Result<Vec<i16>, _>>()?;
    let done = list(published.iter().filter(|p| held.contains(&p.lane)).map(|p| json!(p.event_id)));
    let keeps: Value = marking.retention_ms.into();
    tx.execute_raw(statement(NOTE, [done.clone(), keeps.clone(), relay.into(), marking.audits.into()])).await?;
    if marking.drops {
        tx.execute_raw(statement(DROP, [done.clone(), keeps])).await?;
        tx.execute_raw(statement(DROP_REPAIRS, [done.clone()])).await?;
    }
    tx.execute_raw(statement(DELETE, [done])).await?;
    tx.commit().await.map_err(TxError::Commit)?;
    Ok(held)
}
