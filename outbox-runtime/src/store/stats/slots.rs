//! The logical replication slots of a PostgreSQL database.

use sea_orm::{DatabaseConnection, DbErr, QueryResult};

use super::query::fetch;
use crate::db::{Dialect, FromRow, Row as _, StoreError};

/// A logical replication slot. It may belong to Debezium or to an unrelated program.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SlotInfo {
    /// The name of the slot. A relay's slot is named `outbox_` followed by two numbers.
    pub name: String,
    /// Whether the slot can be read.
    pub state: SlotState,
    /// The amount of write-ahead log that the reader has not confirmed.
    pub lag_bytes: u64,
    /// The amount of write-ahead log that the server keeps for the slot.
    pub retained_bytes: u64,
    /// How much more log can be written before the slot is at risk. `None` if retention is unlimited or the slot is
    /// lost.
    pub headroom_bytes: Option<u64>,
}

impl SlotInfo {
    /// Returns the used fraction of the slot's retention limit, from 0 to 1. Returns 0 if there is no limit.
    #[allow(clippy::cast_precision_loss, reason = "the result is approximate")]
    pub fn retention_usage(&self) -> f64 {
        self.headroom_bytes.map_or(0.0, |free| 1.0 - free as f64 / (free + self.retained_bytes).max(1) as f64)
    }
}

impl FromRow for SlotInfo {
    fn from_row(row: &QueryResult) -> Result<Self, DbErr> {
        let state = match (row.get("is_lost")?, row.get("active")?) {
            (true, _) => SlotState::Lost,
            (false, true) => SlotState::Active,
            (false, false) => SlotState::Inactive,
        };
        Ok(Self {
            name: row.get("name")?,
            state,
            lag_bytes: row.get::<Option<u64>>("lag")?.unwrap_or(0),
            retained_bytes: row.get::<Option<u64>>("retained")?.unwrap_or(0),
            headroom_bytes: row.get("safe_wal_size")?,
        })
    }
}

/// The state of a replication slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "snake_case")]
#[non_exhaustive]
pub enum SlotState {
    /// A reader is connected.
    Active,
    /// No reader is connected. Debezium's slot is also inactive during a snapshot.
    Inactive,
    /// The server has removed log that the slot needs.
    Lost,
    /// The outbox is published by Debezium, but the connector's slot does not exist.
    Missing,
}

/// Returns the database's slots by name, followed by `expected` if that does not exist. Empty on other databases.
pub(crate) async fn list(db: &DatabaseConnection, expected: Option<&str>) -> Result<Vec<SlotInfo>, StoreError> {
    if Dialect::of(db)? != Dialect::Postgres {
        return Ok(Vec::new());
    }
    // `safe_wal_size` is negative between exceeding the limit and the next checkpoint.
    let sql = "SELECT slot_name::text AS name, active, wal_status IS NOT DISTINCT FROM 'lost' AS is_lost,
                 (w.position - confirmed_flush_lsn)::bigint AS lag, (w.position - restart_lsn)::bigint AS retained,
                 safe_wal_size
               FROM pg_replication_slots,
                 (SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END)
                   w (position)
               WHERE database = current_database() ORDER BY slot_name";
    let mut slots: Vec<SlotInfo> = fetch(db, sql, &[]).await?;
    if let Some(name) = expected.filter(|name| slots.iter().all(|slot| slot.name != *name)) {
        let (name, state) = (name.to_owned(), SlotState::Missing);
        slots.push(SlotInfo { name, state, lag_bytes: 0, retained_bytes: 0, headroom_bytes: None });
    }
    Ok(slots)
}
