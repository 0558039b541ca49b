//! All that the database's clock is compared with, for tests that do not wait.

use std::time::Duration;

use sea_orm::{Statement, Value};

use super::Dialect;

/// Tables, and the instants in them that count. Not those of leases: whoever holds one is alive.
pub(crate) const INSTANTS: [(&str, &[&str]); 8] = [
    ("outbox_events", &["recorded_at"]),
    ("outbox_pending", &["available_at"]),
    ("outbox_holds", &["retry_at", "since"]),
    ("outbox_published", &["published_at"]),
    ("outbox_idempotency_keys", &["recorded_at"]),
    ("processed_events", &["processed_at"]),
    ("consumer_parked", &["retry_at", "since"]),
    ("consumer_effects", &["began_at", "ended_at"]),
];

impl Dialect {
    /// A row, if there is such a table.
    pub(crate) fn finds_table(self, table: &str) -> Statement {
        let sql = match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => {
                "SELECT 1 FROM information_schema.tables WHERE table_schema = database() AND table_name = ?1"
            }
            #[cfg(feature = "postgres")]
            Self::Postgres => "SELECT 1 WHERE to_regclass($1) IS NOT NULL",
            #[cfg(feature = "sqlite")]
            Self::Sqlite => "SELECT 1 FROM sqlite_master WHERE type = 'table' AND name = ?1",
        };
        self.statement(sql, [table.into()])
    }

    /// Moves instants into the past.
    pub(crate) fn moves_back(self, table: &str, columns: &[&str], by: Duration) -> Statement {
        let micros = match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => "INTERVAL ?1 MICROSECOND",
            #[cfg(feature = "postgres")]
            Self::Postgres => "CAST($1 AS bigint) * interval '1 microsecond'",
            #[cfg(feature = "sqlite")]
            Self::Sqlite => "?1",
        };
        let moved: Vec<String> = columns.iter().map(|column| format!("{column} = {column} - {micros}")).collect();
        let by = i64::try_from(by.as_micros()).unwrap_or(i64::MAX);
        self.statement(&format!("UPDATE {table} SET {}", moved.join(", ")), [Value::from(by)])
    }
}
