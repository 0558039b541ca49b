//! Measures the peak resident memory of a process that only runs a relay.

use anyhow::Result;

use super::{GrowthArguments, drain};
use crate::{
    database::{BenchDatabase, connect},
    machine::{child_peak_memory, print_peak_memory},
    report::{Case, Goal, Side},
};

pub(super) async fn compare(arguments: &GrowthArguments, large: &BenchDatabase, small: &BenchDatabase) -> Result<()> {
    let name = format!("memory while draining {} events vs. {}", arguments.large, arguments.small);
    let unit = "peak RSS in kB";
    let goal = Goal::AtMost(1.4);
    let mut case = Case::pair("growth", name, unit, "long backlog", "short backlog", goal);
    let run_once = async |side| match side {
        Side::Ours => peak(large, arguments.large).await,
        Side::Baseline => peak(small, arguments.small).await,
    };
    case.measure(&arguments.options, run_once).await?;
    case.print(&arguments.options);
    Ok(())
}

/// Drains the queue in a child process and returns its peak resident memory in kB.
async fn peak(database: &BenchDatabase, events: u32) -> Result<f64> {
    database.fill_queue().await?;
    child_peak_memory(&["drain", "--url", &database.url, "--events", &events.to_string()]).await
}

/// Runs in the child process. Drains the queue and prints the peak resident memory in kB.
pub(crate) async fn drain_once(url: &str, events: u32) -> Result<()> {
    drain::measure(&connect(url).await?, events).await?;
    print_peak_memory()
}
