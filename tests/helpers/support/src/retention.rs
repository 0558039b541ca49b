//! Configures cleanup and makes stored rows appear old.

use std::time::Duration;

use outbox_runtime::{
    relay::RelayBuilder,
    retention::{CleanupConfig, Retention},
    transport::Publisher,
};

use crate::{Kind, TestDb, relay::fast_relay};

pub const HOUR: Duration = Duration::from_hours(1);
pub const SHORTEST: Retention = Retention::For(Duration::from_millis(1));

/// Returns a configuration that runs cleanup passes almost continuously.
pub fn fast_cleanup() -> CleanupConfig {
    CleanupConfig::default().interval(Duration::from_millis(20)).pause_factor(0)
}

pub fn relay_with_retention<P: Publisher>(db: &TestDb, publisher: P, retention: Retention) -> RelayBuilder {
    fast_relay(&db.conn, publisher).retention(retention).cleanup_config(fast_cleanup())
}

/// Moves `column` back by `hours` in the rows that match `filter`.
pub async fn age(db: &TestDb, table: &str, column: &str, hours: i64, filter: &str) {
    let time = match db.kind {
        Kind::Sqlite => format!("{hours} * 3600000000"),
        Kind::Postgres => format!("interval '{hours} hours'"),
        Kind::MariaDb => format!("INTERVAL {hours} HOUR"),
    };
    db.run(&format!("UPDATE {table} SET {column} = {column} - {time} WHERE {filter}")).await;
}

/// Makes all stored events appear published and two hours old.
pub async fn published_long_ago(db: &TestDb) {
    db.run("DELETE FROM outbox_pending").await;
    age(db, "outbox_events", "recorded_at", 2, "1 = 1").await;
}
