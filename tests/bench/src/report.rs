//! Collects measurements over several rounds and reports their medians and ratios.

use std::{
    process::ExitCode,
    sync::atomic::{AtomicBool, Ordering},
};

use anyhow::Result;
use clap::{ValueEnum, builder::ArgPredicate};
use serde_json::json;

use crate::cost::Cost;

/// Predicate for defaults that change when `--quick` is set.
pub(crate) const IS_SET: ArgPredicate = ArgPredicate::IsPresent;

static HAS_MISSED_BOUND: AtomicBool = AtomicBool::new(false);

/// Returns status 3 if a printed ratio was outside its bound. Unlike after an error, the results are then complete.
pub(crate) fn exit_code() -> ExitCode {
    if HAS_MISSED_BOUND.load(Ordering::Relaxed) { ExitCode::from(3) } else { ExitCode::SUCCESS }
}

/// Options shared by the suites.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RunOptions {
    /// Number of times to measure each variant.
    #[arg(long = "rounds", default_value_t = 5, default_value_if("quick", IS_SET, "1"))]
    pub(crate) round_count: u32,
    /// Runs one small round as a smoke test. The results are not meaningful.
    #[arg(long)]
    pub(crate) quick: bool,
    /// Prints one JSON object per line instead of a table.
    #[arg(long)]
    pub(crate) json: bool,
}

/// Returns the cases selected on the command line, or all cases if none is selected.
pub(crate) fn selected_or_all<C: ValueEnum>(cases: &[C]) -> &[C] {
    if cases.is_empty() { C::value_variants() } else { cases }
}

/// Bound on the ratio of our result to a baseline. A ratio outside it fails the run, except with `--quick`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Goal {
    AtLeast(f64),
    AtMost(f64),
    /// The ratio has no bound.
    ReportOnly,
}

impl Goal {
    fn target(self) -> Option<f64> {
        match self {
            Self::AtLeast(target) | Self::AtMost(target) => Some(target),
            Self::ReportOnly => None,
        }
    }

    fn is_met(self, ratio: f64) -> Option<bool> {
        match self {
            Self::AtLeast(target) => Some(ratio >= target),
            Self::AtMost(target) => Some(ratio <= target),
            Self::ReportOnly => None,
        }
    }
}

/// The variants of a case with a single baseline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Ours,
    Baseline,
}

/// The result of running one variant once.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Measurement {
    pub(crate) value: f64,
    /// Resource use per event.
    pub(crate) cost: Option<Cost>,
    /// Number of events published after a later event of the same aggregate.
    pub(crate) out_of_order: Option<u64>,
}

impl From<f64> for Measurement {
    fn from(value: f64) -> Self {
        Self { value, cost: None, out_of_order: None }
    }
}

#[derive(Debug)]
struct Series<V> {
    variant: V,
    name: String,
    goal: Goal,
    measurements: Vec<Measurement>,
}

impl<V> Series<V> {
    fn median(&self) -> f64 {
        median(&self.measurements.iter().map(|measurement| measurement.value).collect::<Vec<_>>())
    }

    /// Returns the median of each per-event cost.
    fn cost(&self) -> Option<Cost> {
        let costs: Vec<Cost> = self.measurements.iter().filter_map(|measurement| measurement.cost).collect();
        let median_of = |field: fn(&Cost) -> f64| median(&costs.iter().map(field).collect::<Vec<_>>());
        (!costs.is_empty()).then(|| Cost {
            wal_bytes: median_of(|cost| cost.wal_bytes),
            dead_rows: median_of(|cost| cost.dead_rows),
            commits: median_of(|cost| cost.commits),
            writing_commits: median_of(|cost| cost.writing_commits),
            process_micros: median_of(|cost| cost.process_micros),
            server_micros: median_of(|cost| cost.server_micros),
        })
    }

    fn out_of_order(&self) -> Option<u64> {
        self.measurements.iter().filter_map(|measurement| measurement.out_of_order).reduce(|one, other| one + other)
    }
}

/// A workload measured in several variants `V`. The first variant is compared with each of the others.
#[derive(Debug)]
pub(crate) struct Case<V = Side> {
    suite: &'static str,
    name: String,
    unit: &'static str,
    series: Vec<Series<V>>,
}

impl Case {
    /// Creates a case with a single baseline.
    pub(crate) fn pair(
        suite: &'static str,
        name: String,
        unit: &'static str,
        label: &str,
        baseline: &str,
        goal: Goal,
    ) -> Self {
        Self::new(suite, name, unit, Side::Ours, label).against(Side::Baseline, baseline, goal)
    }
}

impl<V: Copy + PartialEq> Case<V> {
    pub(crate) fn new(suite: &'static str, name: String, unit: &'static str, variant: V, label: &str) -> Self {
        let ours = Series { variant, name: label.to_owned(), goal: Goal::ReportOnly, measurements: Vec::new() };
        Self { suite, name, unit, series: vec![ours] }
    }

    pub(crate) fn against(mut self, variant: V, baseline: &str, goal: Goal) -> Self {
        self.series.push(Series { variant, name: baseline.to_owned(), goal, measurements: Vec::new() });
        self
    }

    /// Returns all variants, rotated by `round` to reduce ordering bias.
    pub(crate) fn run_order(&self, round: u32) -> Vec<V> {
        let mut variants: Vec<V> = self.series.iter().map(|series| series.variant).collect();
        let first = round as usize % variants.len();
        variants.rotate_left(first);
        variants
    }

    pub(crate) fn record(&mut self, variant: V, measurement: impl Into<Measurement>) {
        if let Some(series) = self.series.iter_mut().find(|series| series.variant == variant) {
            series.measurements.push(measurement.into());
        }
    }

    /// Runs every variant once per round and records the results.
    pub(crate) async fn measure<F: Into<Measurement>>(
        &mut self,
        options: &RunOptions,
        mut run_once: impl AsyncFnMut(V) -> Result<F>,
    ) -> Result<()> {
        for round in 0..options.round_count {
            for variant in self.run_order(round) {
                let measurement = run_once(variant).await?;
                self.record(variant, measurement);
            }
        }
        Ok(())
    }

    /// Prints the comparisons, and records a missed bound for [`exit_code`].
    pub(crate) fn print(&self, options: &RunOptions) {
        let Some((ours, baselines)) = self.series.split_first() else { return };
        let is_missed = |baseline: &Series<V>| baseline.goal.is_met(compare(ours, baseline).ratio) == Some(false);
        if !options.quick && baselines.iter().any(is_missed) {
            HAS_MISSED_BOUND.store(true, Ordering::Relaxed);
        }
        if options.json {
            for baseline in baselines {
                println!("{}", self.json_line(ours, baseline, options.quick));
            }
            return;
        }
        println!("{}: {} ({})", self.suite, self.name, self.unit);
        print!("{:32} {:>10} {:>6} {:>13}  {:24}", "", "median", "ratio", "min..max", "bound");
        let has_cost = ours.cost().is_some();
        let has_order = ours.out_of_order().is_some();
        if has_cost {
            print!(" {:>9} {:>9} {:>7} {:>10} {:>9}", "WAL bytes", "dead rows", "commits", "process µs", "server µs");
        }
        println!("{}", if has_order { " out of order" } else { "" });
        for series in &self.series {
            print!("{:32} {:>10}", series.name, format_value(series.median()));
            if baselines.iter().any(|baseline| baseline.variant == series.variant) {
                let Comparison { ratio, min, max } = compare(ours, series);
                let verdict = match (series.goal, series.goal.is_met(ratio)) {
                    (Goal::AtLeast(target), Some(met)) => format!("at least {target:.2}: {}", outcome_label(met)),
                    (Goal::AtMost(target), Some(met)) => format!("at most {target:.2}: {}", outcome_label(met)),
                    _ => String::new(),
                };
                print!(" {ratio:>6.2} {:>13}  {verdict:24}", format!("{min:.2}..{max:.2}"));
            } else {
                print!(" {:>6} {:>13}  {:24}", "", "", "");
            }
            match series.cost() {
                Some(cost) => {
                    print!(" {:>9.0} {:>9.2} {:>7.2}", cost.wal_bytes, cost.dead_rows, cost.commits);
                    print!(" {:>10.0} {:>9.0}", cost.process_micros, cost.server_micros);
                }
                None if has_cost => print!(" {:>9} {:>9} {:>7} {:>10} {:>9}", "", "", "", "", ""),
                None => {}
            }
            println!("{}", series.out_of_order().map_or_else(String::new, |count| format!(" {count:>12}")));
        }
        println!();
    }

    /// Formats one comparison as JSON. `met` is null for a `--quick` run.
    fn json_line(&self, ours: &Series<V>, baseline: &Series<V>, is_quick: bool) -> serde_json::Value {
        let Comparison { ratio, min, max } = compare(ours, baseline);
        let met = baseline.goal.is_met(ratio).filter(|_| !is_quick);
        let mut line = json!({
            "suite": self.suite, "case": self.name, "unit": self.unit, "ours": ours.median(),
            "baseline_name": baseline.name, "baseline": baseline.median(),
            "ratio": ratio, "target": baseline.goal.target(), "met": met,
            "min_ratio": min, "max_ratio": max, "rounds": ours.measurements.len(),
        });
        let Some(fields) = line.as_object_mut() else { return line };
        for (prefix, series) in [("ours", ours), ("baseline", baseline)] {
            if let Some(cost) = series.cost() {
                fields.insert(format!("{prefix}_wal_bytes"), cost.wal_bytes.into());
                fields.insert(format!("{prefix}_dead_rows"), cost.dead_rows.into());
                fields.insert(format!("{prefix}_commits"), cost.commits.into());
                fields.insert(format!("{prefix}_writing_commits"), cost.writing_commits.into());
                fields.insert(format!("{prefix}_process_micros"), cost.process_micros.into());
                fields.insert(format!("{prefix}_server_micros"), cost.server_micros.into());
            }
            if let Some(count) = series.out_of_order() {
                fields.insert(format!("{prefix}_out_of_order"), count.into());
            }
        }
        line
    }
}

struct Comparison {
    ratio: f64,
    min: f64,
    max: f64,
}

/// Returns the ratio of the medians and the range of the per-round ratios.
fn compare<V>(ours: &Series<V>, baseline: &Series<V>) -> Comparison {
    let ratios = ours.measurements.iter().zip(&baseline.measurements).map(|(ours, theirs)| ours.value / theirs.value);
    let (min, max) = ratios.fold((f64::INFINITY, 0.0_f64), |(min, max), ratio| (min.min(ratio), max.max(ratio)));
    Comparison { ratio: ours.median() / baseline.median(), min, max }
}

fn outcome_label(met: bool) -> &'static str {
    if met { "met" } else { "NOT met" }
}

fn format_value(value: f64) -> String {
    if value >= 100.0 { format!("{value:.0}") } else { format!("{value:.2}") }
}

pub(crate) fn median(values: &[f64]) -> f64 {
    percentile(values, 50)
}

pub(crate) fn percentile(values: &[f64], percent: usize) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let index = (sorted.len() * percent).div_ceil(100).saturating_sub(1);
    sorted.get(index).copied().unwrap_or_default()
}
