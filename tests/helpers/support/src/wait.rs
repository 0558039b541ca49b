//! Waits for a future or a database state, and panics after a timeout.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::TestDb;

/// Long enough that only a failing test reaches it, even on a loaded machine.
const TIMEOUT: Duration = Duration::from_mins(1);

pub async fn within<F: Future>(future: F) -> F::Output {
    tokio::time::timeout(TIMEOUT, future).await.expect("timed out")
}

/// Polls until `sql` returns `true`.
pub async fn eventually(db: &TestDb, sql: &str) {
    let query = format!("SELECT count(*) WHERE ({sql})");
    let polling = async {
        while db.count(&query).await == 0 {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(Duration::from_secs(90), polling).await.unwrap_or_else(|_| panic!("timed out: {sql}"));
}

/// Waits until a transaction is blocked on a lock.
pub async fn wait_until_blocked(db: &TestDb) {
    let waiting = db.by_kind(
        "",
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'",
        "SELECT count(*) FROM information_schema.innodb_trx t JOIN information_schema.processlist p \
            ON p.id = t.trx_mysql_thread_id WHERE p.db = DATABASE() AND t.trx_state = 'LOCK WAIT'",
    );
    db.until(waiting, 1).await;
}

/// Polls until the count returned by `sql` satisfies `predicate`. Panics after `limit`.
pub async fn until(db: &TestDb, limit: Duration, sql: &str, predicate: impl Fn(i64) -> bool) {
    let started = std::time::Instant::now();
    let mut interval = tokio::time::interval(Duration::from_millis(20));
    loop {
        interval.tick().await;
        let count = db.count(sql).await;
        if predicate(count) {
            return;
        }
        assert!(started.elapsed() < limit, "{sql}: {count} after {limit:?}");
    }
}
