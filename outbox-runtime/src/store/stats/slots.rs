//! Debezium's replication slot.

use sea_orm::{DatabaseConnection, DbErr, QueryResult};

use super::query::fetch;
use crate::db::{FromRow, Row as _, StoreError};

/// The replication slot through which Debezium publishes the outbox.
#[derive(Clone, Debug, PartialEq, Eq, FromRow)]
#[non_exhaustive]
pub struct SlotInfo {
    /// The name of the slot.
    pub name: String,
    /// Whether the slot can be read.
    #[row(try_with = decode_state)]
    pub state: SlotState,
    /// The amount of write-ahead log that the reader has not confirmed.
    #[row("lag", default)]
    pub lag_bytes: u64,
    /// The amount of write-ahead log that the server keeps for the slot.
    #[row("retained", default)]
    pub retained_bytes: u64,
    /// How much more log can be written before the slot is at risk. `None` if retention is unlimited or the slot is
    /// lost.
    #[row("safe_wal_size")]
    pub headroom_bytes: Option<u64>,
}

impl SlotInfo {
    /// Returns the used fraction of the slot's retention limit, from 0 to 1. Returns 0 if there is no limit.
    #[allow(clippy::cast_precision_loss, reason = "the result is approximate")]
    pub fn retention_usage(&self) -> f64 {
        self.headroom_bytes.map_or(0.0, |free| 1.0 - free as f64 / (free + self.retained_bytes).max(1) as f64)
    }
}

fn decode_state(row: &QueryResult) -> Result<SlotState, DbErr> {
    Ok(match (row.get("is_lost")?, row.get("active")?) {
        (true, _) => SlotState::Lost,
        (false, true) => SlotState::Active,
        (false, false) => SlotState::Inactive,
    })
}

/// The state of a replication slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "snake_case")]
#[non_exhaustive]
pub enum SlotState {
    /// The connector is streaming.
    Active,
    /// The connector is stopped or is taking a snapshot.
    Inactive,
    /// The server has removed log that the slot needs.
    Lost,
    /// The slot does not exist.
    Missing,
}

/// Returns the slot `name` of a PostgreSQL database.
pub(crate) async fn load(db: &DatabaseConnection, name: String) -> Result<SlotInfo, StoreError> {
    // `safe_wal_size` is negative between exceeding the limit and the next checkpoint.
    let sql = "SELECT slot_name::text AS name, active, wal_status IS NOT DISTINCT FROM 'lost' AS is_lost,
                 (w.position - confirmed_flush_lsn)::bigint AS lag, (w.position - restart_lsn)::bigint AS retained,
                 safe_wal_size
               FROM pg_replication_slots,
                 (SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END)
                   w (position)
               WHERE database = current_database() AND slot_name::text = $1";
    let found = fetch(db, sql, &[name.as_str().into()]).await?.pop();
    Ok(found.unwrap_or(SlotInfo {
        name,
        state: SlotState::Missing,
        lag_bytes: 0,
        retained_bytes: 0,
        headroom_bytes: None,
    }))
}
