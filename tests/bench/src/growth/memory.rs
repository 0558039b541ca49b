//! Measures the peak resident memory of a process that only runs a relay.

use anyhow::{Context as _, Result, ensure};

use super::{GrowthArguments, database_with_log, drain};
use crate::{
    database::{BenchDatabase, connect},
    report::{Case, Goal, Side},
};

pub(super) async fn run(arguments: &GrowthArguments) -> Result<()> {
    let (large, small) = tokio::try_join!(database_with_log(arguments.large), database_with_log(arguments.small))?;
    let name = format!("draining {} events vs. {}", arguments.large, arguments.small);
    let (unit, goal) = ("peak RSS in kB", Goal::AtMost(1.2));
    let mut case = Case::pair("growth", name, unit, "long backlog", "short backlog", goal);
    let run_once = async |side| match side {
        Side::Ours => peak(&large, arguments.large).await,
        Side::Baseline => peak(&small, arguments.small).await,
    };
    case.measure(&arguments.options, run_once).await?;
    case.print(&arguments.options);
    large.drop().await?;
    small.drop().await
}

/// Drains the queue in a child process and returns its peak resident memory in kB.
async fn peak(database: &BenchDatabase, events: u32) -> Result<f64> {
    database.fill_queue().await?;
    let output = tokio::process::Command::new(std::env::current_exe()?)
        .args(["drain", "--url", &database.url, "--events", &events.to_string()])
        .output()
        .await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout)?.trim().parse().context("child process did not print a number")
}

/// Runs in the child process. Drains the queue and prints the peak resident memory in kB.
pub(crate) async fn drain_once(url: &str, events: u32) -> Result<()> {
    drain::measure(&connect(url).await?, events).await?;
    let status = std::fs::read_to_string("/proc/self/status").context("measuring resident memory requires Linux")?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("no VmHWM")?;
    println!("{}", peak.trim().trim_end_matches("kB").trim());
    Ok(())
}
