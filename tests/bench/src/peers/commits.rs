//! Controls the duration of a commit, so that the results do not depend on the machine's disk.
//!
//! The server keeps its data in memory, where a WAL flush takes microseconds. `commit_delay` then adds a fixed time to
//! each flush. As on a disk, concurrent commits share a flush, and asynchronous commits do not wait for it.

use std::time::Instant;

use anyhow::{Result, ensure};
use clap::ValueEnum;
use sea_orm::ConnectionTrait as _;

use super::SUITE;
use crate::{
    database::{BenchDatabase, DatabaseKind, connect_with},
    report::{Case, Goal, RunOptions},
};

/// The most that an instant commit may take, in microseconds.
const MAX_INSTANT_MICROS: f64 = 250.0;
const PROBE_COMMITS: u32 = 500;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Commits {
    Instant,
    Slow,
}

impl Commits {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Instant => "instant commits",
            Self::Slow => "slow commits",
        }
    }

    fn delay_micros(self) -> u32 {
        match self {
            Self::Instant => 0,
            Self::Slow => 2_000,
        }
    }

    /// Sets the delay for all connections that are opened later.
    pub(super) async fn configure(self, database: &BenchDatabase) -> Result<()> {
        let delay = self.delay_micros();
        let sql = format!(
            "DO $$ BEGIN \
               EXECUTE format('ALTER DATABASE %I SET commit_delay = {delay}', current_database()); \
               EXECUTE format('ALTER DATABASE %I SET commit_siblings = 0', current_database()); \
             END $$"
        );
        database.conn.execute_unprepared(&sql).await?;
        Ok(())
    }

    /// Returns the mean duration of an insert and its commit in microseconds, without a round trip.
    async fn measure_latency(self) -> Result<f64> {
        let database = BenchDatabase::empty(DatabaseKind::Postgres).await?;
        self.configure(&database).await?;
        let db = connect_with(&database.url, 1).await?;
        db.execute_unprepared("CREATE TABLE probe (n integer)").await?;
        let sql = format!(
            "DO $$ BEGIN FOR i IN 1..{PROBE_COMMITS} LOOP INSERT INTO probe VALUES (i); COMMIT; END LOOP; END $$"
        );
        let started = Instant::now();
        db.execute_unprepared(&sql).await?;
        let micros = started.elapsed().as_secs_f64() * 1e6 / f64::from(PROBE_COMMITS);
        db.close().await?;
        database.drop().await?;
        Ok(micros)
    }
}

/// Reports the latency of both kinds of commit, and fails if the server does not provide them.
pub(super) async fn check_latency(options: &RunOptions) -> Result<()> {
    let instant = Commits::Instant.measure_latency().await?;
    let slow = Commits::Slow.measure_latency().await?;
    ensure!(
        options.quick || instant <= MAX_INSTANT_MICROS,
        "an instant commit took {instant:.0} µs; use an idle machine, and keep the server's data in memory"
    );
    ensure!(
        slow >= f64::from(Commits::Slow.delay_micros()),
        "a slow commit took only {slow:.0} µs; enable `fsync` and `synchronous_commit`"
    );
    let mut case = Case::new(SUITE, "commit latency".to_owned(), "µs", Commits::Slow, Commits::Slow.name());
    case = case.against(Commits::Instant, Commits::Instant.name(), Goal::ReportOnly);
    case.record(Commits::Instant, instant);
    case.record(Commits::Slow, slow);
    case.print(options);
    Ok(())
}
