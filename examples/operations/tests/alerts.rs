//! The alerts fire when they should and are silent when all is well: `promtool` gets what the program itself serves.
//!
//! Between two scrapes a minute passes, for the tables at least. `promtool` comes with Prometheus; `tests/run` installs it.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    process::Stdio,
    time::Duration,
};

use outbox_runtime::testing::advance_clock;
use sea_orm::{ConnectOptions, Database, DatabaseConnection};
use serde_json::json;
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::{Child, Command},
    time::{interval, timeout},
};

/// Longer than any of the alerts here takes to fire.
const MINUTES: usize = 40;

struct Program {
    url: String,
    db: DatabaseConnection,
    _process: Child,
    _dir: TempDir,
}

/// Series by name and labels.
type Scrape = BTreeMap<String, String>;

impl Program {
    async fn start(arguments: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let database = format!("sqlite://{}?mode=rwc", dir.path().join("operations.db").display());
        let mut command = Command::new(env!("CARGO_BIN_EXE_operations"));
        command.args(["--address", "127.0.0.1:0", "--database-url", &database]).args(arguments);
        let mut process = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let mut said = BufReader::new(process.stdout.take().unwrap()).lines();
        let url = said.next_line().await.unwrap().unwrap();
        let mut options = ConnectOptions::new(database);
        options.sqlx_logging(false).map_sqlx_sqlite_opts(|options| options.busy_timeout(Duration::from_secs(30)));
        Self { url, db: Database::connect(options).await.unwrap(), _process: process, _dir: dir }
    }

    async fn scrape(&self) -> Scrape {
        let answer = reqwest::get(&self.url).await.unwrap().error_for_status().unwrap().text().await.unwrap();
        let lines = answer.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        lines
            .map(|line| line.rsplit_once(' ').map(|(name, value)| (name.to_owned(), value.to_owned())).unwrap())
            .collect()
    }

    /// Scrapes until a series has more than this.
    async fn above(&self, series: &str, least: f64) -> Scrape {
        let waiting = async {
            let mut pace = interval(Duration::from_millis(50));
            loop {
                pace.tick().await;
                let scrape = self.scrape().await;
                if value(&scrape, series) > least {
                    return scrape;
                }
            }
        };
        timeout(Duration::from_secs(30), waiting).await.unwrap_or_else(|_| panic!("{series} stays below {least}"))
    }

    async fn minute(&self) {
        advance_clock(&self.db, Duration::from_mins(1)).await.unwrap();
    }
}

fn value(scrape: &Scrape, series: &str) -> f64 {
    scrape.get(series).map_or(0.0, |value| value.parse().unwrap())
}

/// One scrape a minute, as Prometheus would have them. `None`: there was no answer.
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
    let rules = Path::new(env!("CARGO_MANIFEST_DIR")).join("alerts.yml");
    let test = json!({
        "rule_files": [rules],
        "evaluation_interval": "1m",
        "tests": [{
            "interval": "1m",
            "input_series": series.collect::<Vec<_>>(),
            "promql_expr_test": [{
                "expr": r#"max by (alertname) (ALERTS{alertstate="firing"})"#,
                "eval_time": format!("{}m", scrapes.len() - 1),
                "exp_samples": firing.collect::<Vec<_>>(),
            }],
        }],
    });
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("test.json"); // which is YAML, too
    std::fs::write(&file, test.to_string()).unwrap();
    let told = std::process::Command::new("promtool").args(["test", "rules"]).arg(&file).output();
    let told = told.expect("`promtool` is there: it comes with Debian's `prometheus`");
    let (said, complaints) = (String::from_utf8_lossy(&told.stdout), String::from_utf8_lossy(&told.stderr));
    assert!(told.status.success(), "{said}{complaints}\nthe last scrape: {:#?}", scrapes.last());
}

#[tokio::test]
#[ignore = "requires promtool"]
async fn no_alert_fires_while_all_is_well() {
    let program = Program::start(&[]).await;
    let mut scrapes = Vec::new();
    for _ in 0..MINUTES {
        program.minute().await;
        // Work goes on, also by the program's own clock.
        let applied = r#"outbox_consumer_applied_events_total{consumer="notices"}"#;
        let before = scrapes.last().and_then(Option::as_ref).map_or(0.0, |scrape| value(scrape, applied));
        scrapes.push(Some(program.above(applied, before).await));
    }
    expect_alerts(&scrapes, &[]);
}

#[tokio::test]
#[ignore = "requires promtool"]
async fn a_stopped_relay_is_told() {
    let program = Program::start(&["--trouble", "relay"]).await;
    let mut scrapes = Vec::new();
    program.above("outbox_pending_events", 0.0).await;
    for _ in 0..MINUTES {
        program.minute().await;
        scrapes.push(Some(program.scrape().await));
    }
    expect_alerts(&scrapes, &["OutboxEventsNotPublished", "OutboxNoRelay"]);
}

#[tokio::test]
#[ignore = "requires promtool"]
async fn a_poison_event_is_told_and_nothing_else() {
    let program = Program::start(&["--trouble", "poison"]).await;
    let mut scrapes = Vec::new();
    program.above(r#"outbox_held_aggregates{state="quarantined"}"#, 0.0).await;
    for _ in 0..MINUTES {
        program.minute().await;
        scrapes.push(Some(program.scrape().await));
    }
    expect_alerts(&scrapes, &["OutboxEventsQuarantined"]);
}

#[tokio::test]
#[ignore = "requires promtool"]
async fn a_backlog_that_grows_is_told() {
    let program = Program::start(&["--trouble", "backlog"]).await;
    let mut scrapes = vec![Some(program.above("outbox_pending_events", 1_000.0).await)];
    // Both fire within 17 minutes. The program's own clock does not jump: if this took long, its consumer would lag, too.
    for _ in 1..20 {
        program.minute().await;
        let before =
            scrapes.last().and_then(Option::as_ref).map_or(0.0, |scrape| value(scrape, "outbox_pending_events"));
        scrapes.push(Some(program.above("outbox_pending_events", before).await));
    }
    expect_alerts(&scrapes, &["OutboxBacklogGrows", "OutboxEventsNotPublished"]);
}

#[tokio::test]
#[ignore = "requires promtool"]
async fn a_program_that_has_gone_is_told() {
    let program = Program::start(&[]).await;
    let mut scrapes = vec![Some(program.scrape().await)];
    drop(program);
    scrapes.resize_with(MINUTES, || None);
    expect_alerts(&scrapes, &["OutboxMetricsMissing"]);
}
