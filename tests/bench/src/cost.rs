//! Measures CPU time, WAL volume, dead rows and commits. Requires Linux and a local PostgreSQL server.

use std::time::Duration;

use anyhow::{Context as _, Result};
use chrono::{DateTime, Utc};
use futures_util::future::try_join_all;
use sea_orm::{
    DatabaseConnection, DbBackend,
    sqlx::{self, PgPool},
};

use crate::report::Measurement;

/// Resource use per event.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cost {
    pub(crate) wal_bytes: f64,
    pub(crate) dead_rows: f64,
    pub(crate) commits: f64,
    /// Transaction IDs used. A rollback or savepoint that wrote counts too.
    pub(crate) writing_commits: f64,
    /// CPU time of this process, and of its child processes that have exited.
    pub(crate) process_micros: f64,
    /// CPU time of all other processes. On an otherwise idle machine, this is the database server.
    pub(crate) server_micros: f64,
}

/// Counts updates and deletes instead of dead rows, which vacuum may already have removed.
const COUNTERS_SQL: &str = "SELECT CAST(pg_wal_lsn_diff(pg_current_wal_lsn(), '0/0') AS double precision), \
    (SELECT CAST(COALESCE(sum(n_tup_upd + n_tup_del), 0) AS double precision) FROM pg_stat_user_tables), \
    (SELECT CAST(xact_commit AS double precision) FROM pg_stat_database WHERE datname = current_database()), \
    CAST(txid_snapshot_xmax(txid_current_snapshot()) AS double precision)";

/// Runs `work`, which returns the measured value and an event count, and adds the per-event cost.
///
/// The cost includes concurrent activity on the same server.
pub(crate) async fn measure_cost(
    db: &DatabaseConnection,
    work: impl AsyncFnOnce() -> Result<(f64, u64)>,
) -> Result<Measurement> {
    if db.get_database_backend() != DbBackend::Postgres {
        return Ok(work().await?.0.into());
    }
    let pool = db.get_postgres_connection_pool();
    let started: DateTime<Utc> = sqlx::query_scalar("SELECT clock_timestamp()").fetch_one(pool).await?;
    let before = read_counters(pool, started).await?;
    let cpu_time = CpuTime::now()?;
    let (value, events) = work().await?;
    let cpu_time = CpuTime::now()?.since(&cpu_time);
    let after = read_counters(pool, started).await?;
    #[allow(clippy::cast_precision_loss, reason = "fewer than 2^52 events")]
    let per_event = |after: f64, before: f64| (after - before) / events.max(1) as f64;
    // Exclude the commits caused by reading the counters.
    let own_commits = f64::from(pool.options().get_max_connections() + 2);
    let cost = Cost {
        wal_bytes: per_event(after.0, before.0),
        dead_rows: per_event(after.1, before.1),
        commits: per_event(after.2, before.2 + own_commits).max(0.0),
        writing_commits: per_event(after.3, before.3),
        process_micros: per_event(cpu_time.process, 0.0),
        server_micros: per_event(cpu_time.others, 0.0),
    };
    Ok(Measurement { cost: Some(cost), ..value.into() })
}

/// CPU time in microseconds.
struct CpuTime {
    process: f64,
    others: f64,
}

impl CpuTime {
    fn now() -> Result<Self> {
        let own = std::fs::read_to_string("/proc/self/stat")?;
        let all = std::fs::read_to_string("/proc/stat")?;
        let (_, own) = own.rsplit_once(')').context("/proc/self/stat")?;
        let process = sum_micros(own.split_whitespace().skip(11).take(4))?;
        let all = all.lines().next().context("/proc/stat")?.split_whitespace().skip(1);
        // Exclude idle, iowait and steal time.
        let busy =
            sum_micros(all.take(7).enumerate().filter(|(index, _)| ![3, 4].contains(index)).map(|(_, field)| field))?;
        Ok(Self { process, others: busy - process })
    }

    fn since(&self, before: &Self) -> Self {
        Self { process: self.process - before.process, others: (self.others - before.others).max(0.0) }
    }
}

/// Sums clock ticks of 10 ms (`USER_HZ`) and converts them to microseconds.
fn sum_micros<'f>(mut fields: impl Iterator<Item = &'f str>) -> Result<f64> {
    fields.try_fold(0.0, |sum, field| Ok(sum + field.parse::<f64>()? * 10_000.0))
}

/// Returns the WAL position, the number of updated or deleted rows, the number of commits and the next transaction ID.
///
/// Backends buffer their statistics, so this first flushes the pool's backends and waits up to a second for any others
/// opened after `started` to exit.
async fn read_counters(pool: &PgPool, started: DateTime<Utc>) -> Result<(f64, f64, f64, f64)> {
    // Acquire the whole pool. A connection that was just used may not be idle yet and would otherwise be missed.
    let pool_size = pool.options().get_max_connections();
    let sessions = try_join_all((0..pool_size).map(|_| pool.acquire())).await?;
    let flushes = sessions.into_iter().map(|mut session| async move {
        let flush = "SELECT pg_backend_pid() FROM pg_stat_force_next_flush()";
        sqlx::query_scalar::<_, i32>(flush).fetch_one(&mut *session).await
    });
    let pool_pids: Vec<i32> = try_join_all(flushes).await?;
    let others = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() \
        AND backend_type = 'client backend' AND backend_start > $1 AND pid <> ALL ($2)";
    for _ in 0..100 {
        if sqlx::query_scalar::<_, i64>(others).bind(started).bind(&pool_pids).fetch_one(pool).await? == 0 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    sqlx::query_as(COUNTERS_SQL).fetch_one(pool).await.context("cannot read server statistics")
}
