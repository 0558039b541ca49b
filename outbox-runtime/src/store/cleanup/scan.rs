//! Keyset pagination over expired rows.
//!
//! A scan applies its limit before it checks whether rows are deletable. The cursor therefore moves past rows that
//! must stay, and each pass examines them only once.

use chrono::{DateTime, Utc};
use sea_orm::{DbErr, QueryResult, Value};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::db::{Dialect, Row as _};

/// A position in a table's age index. The default precedes every row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AgeCursor {
    pub(crate) timestamp: DateTime<Utc>,
    pub(crate) event_id: Uuid,
    /// Breaks ties instead of `event_id` on SQLite, whose indexes end with the row ID.
    pub(crate) rowid: i64,
}

impl AgeCursor {
    /// Decodes the columns `stored_at` and `tiebreaker`.
    pub(crate) fn decode(dialect: Dialect, row: &QueryResult) -> Result<Self, DbErr> {
        let timestamp = row.get("stored_at")?;
        Ok(if dialect == Dialect::Sqlite {
            Self { timestamp, event_id: Uuid::nil(), rowid: row.get("tiebreaker")? }
        } else {
            Self { timestamp, event_id: row.get("tiebreaker")?, rowid: 0 }
        })
    }

    /// Returns the timestamp and the tiebreaker as statement parameters.
    pub(crate) fn values(&self, dialect: Dialect) -> [Value; 2] {
        let tiebreaker = if dialect == Dialect::Sqlite { self.rowid.into() } else { dialect.uuid(self.event_id) };
        [dialect.timestamp(self.timestamp), tiebreaker]
    }
}

/// One page of expired rows, oldest first.
#[derive(Debug)]
pub(crate) struct ExpiredBatch {
    /// Number of expired rows, including those that must stay.
    pub(crate) scanned: u64,
    pub(crate) deletable: Vec<Uuid>,
    /// Start of the next page, or `None` if this is the last one.
    pub(crate) next: Option<AgeCursor>,
}

impl ExpiredBatch {
    /// Decodes the columns `event_id`, `stored_at`, `tiebreaker` and `deletable`.
    pub(super) fn decode(dialect: Dialect, rows: &[QueryResult], limit: u32) -> Result<Self, DbErr> {
        let mut deletable = Vec::with_capacity(rows.len());
        for row in rows {
            if row.get::<bool>("deletable")? {
                deletable.push(row.get("event_id")?);
            }
        }
        let scanned = rows.len() as u64;
        let last = rows.last().filter(|_| scanned >= u64::from(limit));
        let next = last.map(|row| AgeCursor::decode(dialect, row)).transpose()?;
        Ok(Self { scanned, deletable, next })
    }
}
