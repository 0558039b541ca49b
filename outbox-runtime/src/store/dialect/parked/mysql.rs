//! Making many parked events due, on `MariaDB`.
//!
//! A statement that changes rows waits for each row that it meets on its way, and a handler keeps the one of its event for
//! as long as it takes. So those that nobody has are found first, and changed by key.

use sea_orm::{ConnectionTrait as _, DatabaseConnection, QueryResult, Value};
use uuid::Uuid;

use crate::{
    db::{StoreError, TxError, begin, latest},
    store::dialect::mysql::{get_uuid, statement, uuids},
};

/// All but the quarantined keep reason and attempts.
const MAKE_DUE: &str = "UPDATE JSON_TABLE(?2, '$[*]' COLUMNS (event_id char(36) CHARACTER SET ascii COLLATE ascii_bin PATH '$')) j \
    STRAIGHT_JOIN consumer_parked p FORCE INDEX (PRIMARY) ON p.consumer_name = ?1 AND p.event_id = j.event_id \
    SET p.retry_at = UTC_TIMESTAMP(6), p.attempt_count = CASE p.reason WHEN 'quarantined' THEN 0 ELSE p.attempt_count END, \
      p.reason = CASE p.reason WHEN 'quarantined' THEN 'failing' ELSE p.reason END";

/// Ids in one statement: the server refuses one of 16 MiB, and hangs up.
const AT_ONCE: usize = 10_000;

/// The first value is the consumer.
pub(super) async fn make_due(db: &DatabaseConnection, find: &str, values: Vec<Value>) -> Result<u64, StoreError> {
    let consumer = values.first().cloned();
    let tx = begin(db, latest(db)).await?;
    let rows = tx.query_all_raw(statement(find, values)).await?;
    let id = |row: &QueryResult| get_uuid(row, "event_id");
    let found = rows.iter().map(id).collect::<Result<Vec<Uuid>, _>>()?;
    for some in found.chunks(AT_ONCE) {
        tx.execute_raw(statement(MAKE_DUE, consumer.clone().into_iter().chain([uuids(some)]))).await?;
    }
    tx.commit().await.map_err(TxError::Commit)?;
    Ok(u64::try_from(found.len()).unwrap_or(u64::MAX))
}
