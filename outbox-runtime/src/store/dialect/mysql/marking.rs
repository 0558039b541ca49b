//! CompletionOptions with a trace, or with the log row, on `MariaDB`.

use sea_orm::{ConnectionTrait as _, DatabaseConnection, Value};
use uuid::Uuid;

use super::{DELETE, TEXTS, leases, statement, uuids};
use crate::{
    db::{StoreError, TxError, begin, latest},
    retention::policy::CompletionOptions,
    store::outbox::{lanes::Lease, pending::Published},
};

/// In microseconds, the longest time that a live relay wants the log kept; our own is ?2.
macro_rules! keeps {
    () => {
        "(SELECT GREATEST(?2, COALESCE(max(r.retention_ms), 0)) * 1000 FROM outbox_relays r \
           WHERE r.heartbeat_until > UTC_TIMESTAMP(6))"
    };
}
macro_rules! these {
    () => {
        concat!("JSON_TABLE(?1, '$[*]' COLUMNS (event_id ", uuid!(), " PATH '$')) j")
    };
}

const NOTE: &str = concat!(
    "INSERT INTO outbox_published (event_id, published_at, relay) SELECT e.event_id, UTC_TIMESTAMP(6), ?3 FROM ",
    these!(),
    " STRAIGHT_JOIN outbox_pending p ON p.event_id = j.event_id STRAIGHT_JOIN outbox_events e ON e.event_id = p.event_id \
     WHERE ?4 OR (",
    keeps!(),
    " > 0 AND e.recorded_at < UTC_TIMESTAMP(6) - INTERVAL (",
    keeps!(),
    " DIV 2) MICROSECOND) ON DUPLICATE KEY UPDATE published_at = VALUES(published_at), relay = VALUES(relay)"
);

/// In milliseconds, the longest time that a live relay wants the log kept. Asked before and not within the deletion,
/// which would lock the rows of all relays.
const KEEPS: &str =
    "SELECT COALESCE(max(retention_ms), 0) AS keeps FROM outbox_relays WHERE heartbeat_until > UTC_TIMESTAMP(6)";

const DROP: &str = concat!(
    "DELETE e FROM ",
    these!(),
    " STRAIGHT_JOIN outbox_pending p FORCE INDEX (PRIMARY) ON p.event_id = j.event_id \
     STRAIGHT_JOIN outbox_events e FORCE INDEX (PRIMARY) ON e.event_id = p.event_id"
);

const DROP_REPAIRS: &str = concat!(
    "DELETE r FROM ",
    these!(),
    " STRAIGHT_JOIN outbox_repairs r FORCE INDEX (PRIMARY) ON r.event_id = j.event_id \
     WHERE NOT EXISTS (SELECT 1 FROM outbox_events e WHERE e.event_id = r.event_id)"
);

pub(in crate::store::dialect) async fn mark(
    db: &DatabaseConnection,
    relay: &str,
    held: &[Lease],
    published: &[Published],
    marking: CompletionOptions,
) -> Result<Vec<i16>, StoreError> {
    let tx = begin(db, latest(db)).await?;
    let [mine, _] = leases(held);
    let rows = tx.query_all_raw(statement(TEXTS.lock_lanes, [relay.into(), mine])).await?;
    let held = rows.iter().map(|row| row.try_get("", "lane")).collect::<Result<Vec<i16>, _>>()?;
    let mut done: Vec<Uuid> = published.iter().filter(|p| held.contains(&p.lane)).map(|p| p.event_id).collect();
    if !done.is_empty() {
        done.sort_unstable();
        let (done, keeps): (Value, Value) = (uuids(&done), marking.retention_ms.into());
        tx.execute_raw(statement(NOTE, [done.clone(), keeps, relay.into(), marking.audits.into()])).await?;
        let others: Option<i64> =
            tx.query_one_raw(statement(KEEPS, [])).await?.map(|row| row.try_get("", "keeps")).transpose()?;
        if marking.drops && marking.retention_ms.max(others.unwrap_or(0)) == 0 {
            tx.execute_raw(statement(DROP, [done.clone()])).await?;
            tx.execute_raw(statement(DROP_REPAIRS, [done.clone()])).await?;
        }
        tx.execute_raw(statement(DELETE, [done])).await?;
    }
    tx.commit().await.map_err(TxError::Commit)?;
    Ok(held)
}
