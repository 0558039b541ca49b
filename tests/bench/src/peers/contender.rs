//! Builds and runs the contenders' programs, and checks the rows that they wrote.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;
use sea_orm::{ConnectionTrait as _, sqlx};
use tokio::process::Command;

use super::{
    commits::Commits,
    protocol::{Outcome, Settings, Workload},
};
use crate::{
    cost::measure_cost,
    database::{BenchDatabase, DatabaseKind},
    proxy::Proxy,
    report::Measurement,
    rivals,
};

const CREATE_TABLES: &str = "CREATE TABLE bench_orders (id uuid PRIMARY KEY, cents bigint NOT NULL); \
    CREATE TABLE bench_applied (nth bigserial, consumer integer, aggregate integer, sequence integer)";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Contender {
    Ours,
    /// Our program, with projections instead of consumers.
    Projections,
    /// Our program, in which concurrent writes share a transaction.
    Grouped,
    Gears,
    Obix,
    Handwritten,
}

impl Contender {
    pub(super) const PEERS: [Self; 3] = [Self::Gears, Self::Obix, Self::Handwritten];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Ours => "ours",
            Self::Projections => "ours, projections",
            Self::Grouped => "ours, grouped writes",
            Self::Gears => "cf-gears-toolkit-db",
            Self::Obix => "obix",
            Self::Handwritten => "handwritten",
        }
    }

    /// Returns the name of the package and of its program.
    fn package(self) -> &'static str {
        match self {
            Self::Ours | Self::Projections | Self::Grouped => "peer-ours",
            Self::Gears => "peer-gears",
            Self::Obix => "peer-obix",
            Self::Handwritten => "peer-handwritten",
        }
    }

    fn count_saved_events(self) -> &'static str {
        match self {
            Self::Ours | Self::Projections | Self::Grouped | Self::Handwritten => "SELECT count(*) FROM outbox_events",
            Self::Gears => "SELECT count(*) FROM toolkit_outbox_incoming",
            Self::Obix => "SELECT count(*) FROM persistent_outbox_events",
        }
    }

    /// Runs the workload once on a new database, and fails if an event was lost, repeated or applied out of order.
    pub(super) async fn measure(
        self,
        programs: &Path,
        mut settings: Settings,
        commits: Commits,
        network_delay: Option<Duration>,
    ) -> Result<Measurement> {
        let database = BenchDatabase::empty(DatabaseKind::Postgres).await?;
        database.conn.execute_unprepared(CREATE_TABLES).await?;
        // Otherwise, only the contenders that are built with TLS would use it.
        settings.url = format!("{}?sslmode=disable", database.url);
        settings.projections = self == Self::Projections;
        settings.groups_writes = self == Self::Grouped;
        self.execute(programs, "prepare", &settings).await?;
        if let Workload::Drain { events, .. } = settings.workload {
            vacuum_backlog(&database).await?;
            database.checkpoint(events.into()).await?;
        }
        commits.configure(&database).await?;
        let mut proxy = None;
        if let Some(delay) = network_delay {
            let server = database.conn.get_postgres_connection_pool().connect_options();
            let started = Proxy::start((server.get_host().to_owned(), server.get_port()), delay).await?;
            settings.url = format!("{}&host=127.0.0.1&port={}", settings.url, started.port);
            proxy = Some(started);
        }
        let mut events = 0_u32;
        let measurement = measure_cost(&database.conn, async || {
            let outcome: Outcome = serde_json::from_slice(&self.execute(programs, "run", &settings).await?)?;
            events = outcome.events;
            Ok((outcome.value, u64::from(outcome.events)))
        })
        .await?;
        drop(proxy);
        let checked = self.check(&database, &settings, events.into()).await;
        checked.with_context(|| format!("{} wrote wrong rows with {settings:?}", self.name()))?;
        database.drop().await?;
        Ok(measurement)
    }

    /// Runs one command of the protocol and returns its output.
    async fn execute(self, programs: &Path, command: &str, settings: &Settings) -> Result<Vec<u8>> {
        let program = programs.join(self.package());
        let child = Command::new(&program)
            .arg(command)
            .arg(serde_json::to_string(settings)?)
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("cannot run {}", program.display()))?;
        let output = child.wait_with_output().await?;
        ensure!(output.status.success(), "{} failed to {command} {settings:?}", self.name());
        Ok(output.stdout)
    }

    async fn check(self, database: &BenchDatabase, settings: &Settings, events: i64) -> Result<()> {
        let pool = database.conn.get_postgres_connection_pool();
        if matches!(settings.workload, Workload::Save { .. } | Workload::Modify { .. } | Workload::Hot { .. }) {
            let saved: i64 = sqlx::query_scalar(self.count_saved_events()).fetch_one(pool).await?;
            ensure!(saved == events, "the outbox has {saved} of {events} events");
        }
        if !matches!(settings.workload, Workload::Drain { .. }) {
            let sql = "SELECT CAST(COALESCE(sum(cents), 0) AS bigint) FROM bench_orders";
            let changes: i64 = sqlx::query_scalar(sql).fetch_one(pool).await?;
            ensure!(changes == events, "the orders have {changes} of {events} changes");
        }
        let sql = "SELECT count(*), count(*) FILTER (WHERE sequence <> expected) FROM ( \
            SELECT sequence, row_number() OVER (PARTITION BY consumer, aggregate ORDER BY nth) AS expected \
            FROM bench_applied) a";
        let (applied, misplaced): (i64, i64) = sqlx::query_as(sql).fetch_one(pool).await?;
        let expected = events * i64::from(settings.consumers);
        ensure!(applied == expected, "the handlers inserted {applied} of {expected} rows");
        ensure!(misplaced == 0, "{misplaced} of {applied} events were applied out of sequence");
        Ok(())
    }
}

/// Builds the programs in release mode, and returns their directory.
pub(super) async fn build() -> Result<PathBuf> {
    // Cargo unifies the features of the selected packages, so another selection would recompile their dependencies.
    let contenders = [Contender::Ours, Contender::Gears, Contender::Obix, Contender::Handwritten];
    let mut cargo = rivals::cargo("build");
    // If `DATABASE_URL` is set, obix's query macros would otherwise connect to it.
    cargo.env("SQLX_OFFLINE", "true");
    for contender in contenders {
        cargo.args(["--package", contender.package()]);
    }
    ensure!(cargo.status().await.context("cannot run cargo")?.success(), "cannot build {contenders:?}");
    Ok(Path::new(rivals::TARGET_DIR).join("release"))
}

/// Vacuums and analyzes the large tables, as autovacuum would. Statistics of empty tables would lead to slow plans.
async fn vacuum_backlog(database: &BenchDatabase) -> Result<()> {
    let sql = "SELECT CAST(relname AS text) FROM pg_stat_user_tables \
        WHERE pg_relation_size(relid) > 1000000 OR n_live_tup >= 3000";
    let tables: Vec<String> = sqlx::query_scalar(sql).fetch_all(database.conn.get_postgres_connection_pool()).await?;
    for table in tables {
        database.conn.execute_unprepared(&format!("VACUUM ANALYZE {table}")).await?;
    }
    Ok(())
}
