//! Measures other outbox crates through a separate binary (`tests/bench/rivals`) that normal builds do not compile.

use anyhow::{Context as _, Result, ensure};
use tokio::process::Command;

use crate::{
    database::{BenchDatabase, DatabaseKind},
    report::{Case, Goal, Measurement},
};

pub(crate) const TARGET_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/rivals");

/// Returns a Cargo command for a release build of the `rivals` workspace.
pub(crate) fn cargo(subcommand: &str) -> Command {
    let manifest = concat!(env!("CARGO_MANIFEST_DIR"), "/rivals/Cargo.toml");
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args([subcommand, "--release", "--manifest-path", manifest, "--target-dir", TARGET_DIR]);
    command
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rival {
    OutboxPostgres,
    HexeractOutboxSql,
}

impl Rival {
    pub(crate) const ALL: [Self; 2] = [Self::OutboxPostgres, Self::HexeractOutboxSql];

    /// Returns the maximum backlog size to use for this crate.
    pub(crate) fn max_drain_events(self) -> u32 {
        match self {
            Self::OutboxPostgres => 50_000,
            // This crate uses one transaction per event.
            Self::HexeractOutboxSql => 5_000,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::OutboxPostgres => "outbox-postgres",
            Self::HexeractOutboxSql => "hexeract-outbox-sql",
        }
    }
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RivalOptions {
    /// Also builds and measures other outbox crates.
    #[arg(long = "rivals")]
    enabled: bool,
}

impl RivalOptions {
    /// Adds each crate as a baseline if `--rivals` is set.
    pub(crate) fn add_baselines<V: Copy + PartialEq>(&self, mut case: Case<V>, variant: fn(Rival) -> V) -> Case<V> {
        if self.enabled {
            for rival in Rival::ALL {
                case = case.against(variant(rival), rival.name(), Goal::ReportOnly);
            }
        }
        case
    }
}

/// Returns events per second while draining a backlog into a broker that acknowledges immediately.
pub(crate) async fn drain(rival: Rival, events: u32, aggregates: u32) -> Result<Measurement> {
    let per_aggregate = events / aggregates.max(1);
    let events = events.min(rival.max_drain_events());
    // Keep the number of events per aggregate, so that ordering violations remain possible.
    let aggregates = (events / per_aggregate.max(1)).clamp(1, aggregates);
    let values =
        run_task(rival, &["drain", "--events", &events.to_string(), "--aggregates", &aggregates.to_string()]).await?;
    let &[rate, out_of_order] = &*values else { anyhow::bail!("unexpected output from {}: {values:?}", rival.name()) };
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the value is a non-negative integer")]
    let out_of_order = Some(out_of_order as u64);
    Ok(Measurement { out_of_order, ..rate.into() })
}

/// Returns transactions per second. Each transaction writes one row and `events` events.
pub(crate) async fn produce(rival: Rival, connections: u32, events: u32, millis: u32) -> Result<Measurement> {
    let [connections, events, millis] = [connections, events, millis].map(|number| number.to_string());
    let task = ["produce", "--connections", &connections, "--events", &events, "--millis", &millis];
    Ok(run_task(rival, &task).await?.first().copied().context("task printed no result")?.into())
}

/// Returns the median latency from commit to publish on an idle system, in µs.
pub(crate) async fn latency(rival: Rival, events: u32) -> Result<f64> {
    run_task(rival, &["latency", "--events", &events.to_string()])
        .await?
        .first()
        .copied()
        .context("task printed no result")
}

/// Runs `task` on a new database and parses its output, one number per line.
async fn run_task(rival: Rival, task: &[&str]) -> Result<Vec<f64>> {
    let database = BenchDatabase::empty(DatabaseKind::Postgres).await?;
    let output = cargo("run")
        .arg("--quiet")
        .args(["--", "--url", &database.url, "--crate", rival.name()])
        .args(task)
        .stderr(std::process::Stdio::inherit())
        .output()
        .await
        .context("cannot run cargo")?;
    ensure!(output.status.success(), "{} failed at {task:?}", rival.name());
    let values = String::from_utf8(output.stdout)?.lines().map(str::parse).collect::<Result<_, _>>()?;
    database.drop().await?;
    Ok(values)
}
