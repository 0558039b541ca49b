//! Feeds the real metrics of `examples/operations` to `promtool` and checks which alerts fire.
//!
//! The tests advance the database clock by one minute between scrapes. `tests/run` installs `promtool`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    process::Stdio,
    time::Duration,
};

use outbox_runtime::__private::test_hooks::advance_clock;
use sea_orm::{ConnectOptions, Database, DatabaseConnection};
use serde_json::json;
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::{Child, Command},
    time::{Instant, interval},
};

/// Long enough for every alert tested here to fire.
const MINUTES: usize = 40;

struct Program {
    url: String,
    db: DatabaseConnection,
    _process: Child,
    _dir: TempDir,
}

/// Sample values, keyed by metric name and labels.
type Scrape = BTreeMap<String, String>;

impl Program {
    async fn start(arguments: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let database = format!("sqlite://{}?mode=rwc", dir.path().join("operations.db").display());
        let mut command = Command::new(env!("CARGO_BIN_EXE_operations"));
        command.args(["--address", "127.0.0.1:0", "--database-url", &database]).args(arguments);
        let mut process = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let mut stdout = BufReader::new(process.stdout.take().unwrap()).lines();
        let url = stdout.next_line().await.unwrap().unwrap();
        let mut options = ConnectOptions::new(database);
        options.sqlx_logging(false).map_sqlx_sqlite_opts(|options| options.busy_timeout(Duration::from_secs(30)));
        Self { url, db: Database::connect(options).await.unwrap(), _process: process, _dir: dir }
    }

    async fn scrape(&self) -> Scrape {
        let body = reqwest::get(&self.url).await.unwrap().error_for_status().unwrap().text().await.unwrap();
        let lines = body.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        lines
            .map(|line| line.rsplit_once(' ').map(|(name, value)| (name.to_owned(), value.to_owned())).unwrap())
            .collect()
    }

    /// Scrapes until the value of `series` exceeds `threshold`. Fails if it stops growing.
    async fn wait_until_above(&self, series: &str, threshold: f64) -> Scrape {
        let mut ticker = interval(Duration::from_millis(50));
        let mut highest = 0.0;
        let mut grew_at = Instant::now();
        loop {
            ticker.tick().await;
            let scrape = self.scrape().await;
            let current = value(&scrape, series);
            if current > threshold {
                return scrape;
            } else if current > highest {
                (highest, grew_at) = (current, Instant::now());
            }
            assert!(grew_at.elapsed() < Duration::from_secs(30), "{series} stopped at {highest} of {threshold}");
        }
    }

    async fn advance_one_minute(&self) {
        advance_clock(&self.db, Duration::from_mins(1)).await.unwrap();
    }
}

/// Returns the value of a series, which is named without its `database` label.
fn value(scrape: &Scrape, series: &str) -> f64 {
    let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
    let found = scrape.iter().find(|(key, _)| key.starts_with(&format!("{name}{{")) && key.ends_with(labels));
    found.map_or(0.0, |(_, value)| value.parse().unwrap())
}

/// Asserts that exactly the `expected` alerts or findings are firing at the end. Scrapes are one minute apart, and
/// `None` is a failed scrape.
fn expect_alerts(scrapes: &[Option<Scrape>], expected: &[&str]) {
    let all: BTreeSet<&String> = scrapes.iter().flatten().flat_map(BTreeMap::keys).collect();
    let series = all.into_iter().map(|name| {
        let bare = name.trim_end_matches('}').replacen('{', ",", 1);
        let (metric, labels) = bare.split_once(',').unwrap_or((&bare, ""));
        let named = format!(r#"{metric}{{job="depot",instance="depot-1",{labels}}}"#);
        let values = scrapes.iter().map(|scrape| match scrape {
            Some(scrape) => scrape.get(name).map_or("_", String::as_str),
            None => "stale",
        });
        json!({ "series": named, "values": values.collect::<Vec<_>>().join(" ") })
    });
    let firing = expected.iter().map(|alert| json!({ "labels": format!("{{alertname=\"{alert}\"}}"), "value": 1 }));
    let query =
        r#"max by (alertname) (label_replace(ALERTS{alertstate="firing"}, "alertname", "$1", "finding", "(.+)"))"#;
    let rules = Path::new(env!("CARGO_MANIFEST_DIR")).join("alerts.yml");
    let test = json!({
        "rule_files": [rules],
        "evaluation_interval": "1m",
        "tests": [{
            "interval": "1m",
            "input_series": series.collect::<Vec<_>>(),
            "promql_expr_test": [{
                "expr": query,
                "eval_time": format!("{}m", scrapes.len() - 1),
                "exp_samples": firing.collect::<Vec<_>>(),
            }],
        }],
    });
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("test.json"); // JSON is valid YAML
    std::fs::write(&file, test.to_string()).unwrap();
    let output = std::process::Command::new("promtool").args(["test", "rules"]).arg(&file).output();
    let output = output.expect("failed to run `promtool`; install Debian's `prometheus` package");
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stdout}{stderr}\nlast scrape: {:#?}", scrapes.last());
}

#[outbox_test_macros::stage(extended)]
#[tokio::test]
#[ignore = "requires promtool"]
async fn healthy_service_fires_no_alerts() {
    let program = Program::start(&[]).await;
    let mut scrapes = Vec::new();
    for _ in 0..MINUTES {
        program.advance_one_minute().await;
        // Wait for the consumer to make progress between scrapes.
        let applied = r#"outbox_consumer_applied_events_total{consumer="notices"}"#;
        let before = scrapes.last().and_then(Option::as_ref).map_or(0.0, |scrape| value(scrape, applied));
        scrapes.push(Some(program.wait_until_above(applied, before).await));
    }
    expect_alerts(&scrapes, &[]);
}

#[outbox_test_macros::stage(extended)]
#[tokio::test]
#[ignore = "requires promtool"]
async fn stopped_relay_fires_alerts() {
    let program = Program::start(&["--fault", "relay"]).await;
    let mut scrapes = Vec::new();
    program.wait_until_above("outbox_pending_events", 0.0).await;
    for _ in 0..MINUTES {
        program.advance_one_minute().await;
        scrapes.push(Some(program.scrape().await));
    }
    expect_alerts(&scrapes, &["OutboxEventsNotPublished", "OutboxNoRelay"]);
}

#[outbox_test_macros::stage(extended)]
#[tokio::test]
#[ignore = "requires promtool"]
async fn poison_event_fires_only_quarantine_alert() {
    let program = Program::start(&["--fault", "quarantine"]).await;
    let mut scrapes = Vec::new();
    program.wait_until_above(r#"outbox_parked_aggregates{state="quarantined"}"#, 0.0).await;
    for _ in 0..MINUTES {
        program.advance_one_minute().await;
        scrapes.push(Some(program.scrape().await));
    }
    expect_alerts(&scrapes, &["OutboxEventsQuarantined"]);
}

#[outbox_test_macros::stage(extended)]
#[tokio::test]
#[ignore = "requires promtool"]
async fn growing_backlog_fires_alerts() {
    let program = Program::start(&["--fault", "backlog"]).await;
    let mut scrapes = vec![Some(program.wait_until_above("outbox_pending_events", 1_000.0).await)];
    // Both alerts fire within 17 minutes. Keep the test short: consumer lag is measured in real time and would
    // eventually trigger a third alert.
    for _ in 1..20 {
        program.advance_one_minute().await;
        let before =
            scrapes.last().and_then(Option::as_ref).map_or(0.0, |scrape| value(scrape, "outbox_pending_events"));
        scrapes.push(Some(program.wait_until_above("outbox_pending_events", before).await));
    }
    expect_alerts(&scrapes, &["OutboxBacklogGrows", "OutboxEventsNotPublished"]);
}

#[tokio::test]
#[ignore = "requires promtool"]
async fn killed_process_fires_missing_metrics_alert() {
    let program = Program::start(&[]).await;
    let mut scrapes = vec![Some(program.scrape().await)];
    drop(program);
    scrapes.resize_with(MINUTES, || None);
    expect_alerts(&scrapes, &["OutboxMetricsMissing"]);
}
