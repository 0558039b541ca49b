//! Alerts, dashboard and runbooks of `examples/operations` name what there is.

use std::{collections::BTreeSet, fs, path::PathBuf, process::Command};

use outbox_runtime::{
    clap::Parser as _,
    cli::Cli,
    metrics::{self, Kind},
};
use regex::Regex;
use serde_json::{Value, json};

const RUNBOOKS: [&str; 2] = ["runbooks", "runbooks-consumers"];

/// What Prometheus adds to each series.
const OF_TARGET: [&str; 3] = ["job", "instance", "pod"];

fn path(file: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("..").join(file)
}

fn read(file: &str) -> String {
    fs::read_to_string(path(file)).unwrap_or_else(|error| panic!("{file}: {error}"))
}

fn promtool(arguments: &[&str], file: &PathBuf) {
    let told = Command::new("promtool").args(arguments).arg(file).output().expect("`promtool` is there: use tests/run");
    let complaints = String::from_utf8_lossy(&told.stderr);
    assert!(told.status.success(), "{}{complaints}", String::from_utf8_lossy(&told.stdout));
}

fn alerts() -> Vec<Value> {
    let rules: Value = yaml_serde::from_str(&read("examples/operations/alerts.yml")).unwrap();
    let groups = rules["groups"].as_array().unwrap();
    groups.iter().flat_map(|group| group["rules"].as_array().unwrap()).cloned().collect()
}

/// Queries of the dashboard, each with what it writes beside its lines.
fn queries() -> Vec<(String, String)> {
    let dashboard: Value = serde_json::from_str(&read("examples/operations/dashboard.json")).unwrap();
    let targets = dashboard["panels"].as_array().unwrap().iter().filter_map(|panel| panel["targets"].as_array());
    let text = |target: &Value, name| target[name].as_str().unwrap_or_default().to_owned();
    targets.flatten().map(|target| (text(target, "expr"), text(target, "legendFormat"))).collect()
}

/// Checks an expression, and the labels that a text beside it names; returns the metrics in it.
fn metrics_of(expression: &str, beside: &str) -> BTreeSet<&'static str> {
    let all = |pattern: &str, text: &str| -> Vec<String> {
        let pattern = Regex::new(pattern).unwrap();
        pattern.captures_iter(text).map(|found| found[1].to_owned()).collect()
    };
    let (mut found, mut known) = (BTreeSet::new(), BTreeSet::from(OF_TARGET));
    // A table's name in quotes looks like a metric.
    for name in all(r"\b(outbox_\w+)", &Regex::new(r#""[^"]*""#).unwrap().replace_all(expression, "\"\"")) {
        let metric = metrics::ALL.iter().find(|metric| {
            let ends: &[&str] = if metric.kind == Kind::Histogram { &["_bucket", "_sum", "_count"] } else { &[""] };
            ends.iter().any(|end| name.strip_suffix(end) == Some(metric.name))
        });
        let metric = metric.unwrap_or_else(|| panic!("there is no metric `{name}`: {expression}"));
        known.extend(metric.labels);
        known.extend((metric.kind == Kind::Histogram).then_some("le"));
        found.insert(metric.name);
    }
    assert!(!found.is_empty(), "no metric in {expression}");
    let mut named = all(r#"(\w+)\s*(?:=~|!~|!=|=)\s*""#, expression);
    let lists = all(r"\b(?:by|without|on|ignoring)\s*\(([^)]*)\)", expression).join(",");
    named.extend(lists.split(',').map(|label| label.trim().to_owned()).filter(|label| !label.is_empty()));
    named.extend(all(r"\$labels\.(\w+)", beside));
    named.extend(all(r"\{\{\s*(\w+)\s*\}\}", beside).into_iter().filter(|word| word != "end"));
    for label in named {
        assert!(known.contains(&*label), "no metric has the label `{label}`: {expression} {beside}");
    }
    found
}

#[test]
#[ignore = "requires promtool"]
fn alerts_are_valid_and_name_what_there_is() {
    promtool(&["check", "rules"], &path("examples/operations/alerts.yml"));
    for alert in alerts() {
        let summary = alert["annotations"]["summary"].as_str().unwrap();
        metrics_of(alert["expr"].as_str().unwrap(), summary);
        assert!(alert["for"].is_string() && alert["labels"]["severity"].is_string(), "{alert}");
    }
}

/// A value that is misspelt would make an alert silent for ever.
#[test]
fn values_of_labels_are_those_that_the_library_writes() {
    let files = ["admin/sampler.rs", "store/stats/overview.rs", "store/inbox/parked.rs"];
    let source = files.map(|file| read(&format!("outbox-runtime/src/{file}"))).concat();
    let quoted = Regex::new(r#"[=~]"([^"]+)""#).unwrap();
    for alert in alerts() {
        for values in quoted.captures_iter(alert["expr"].as_str().unwrap()) {
            for value in values[1].split('|') {
                let is_known = source.contains(&format!("\"{value}\"")) || source.contains(&format!("'{value}'"));
                assert!(is_known, "nothing writes `{value}`: {alert}");
            }
        }
    }
}

/// Also those that no program could bring about in a test.
#[test]
#[ignore = "requires promtool"]
fn each_alert_is_shown_to_fire() {
    let expected = Regex::new(r#"labels: '[^']*alertname="(\w+)""#).unwrap();
    let mut fired = BTreeSet::new();
    for file in ["alerts.test.yml", "alerts.week.test.yml"] {
        let file = format!("examples/operations/{file}");
        promtool(&["test", "rules"], &path(&file));
        fired.extend(expected.captures_iter(&read(&file)).map(|found| found[1].to_owned()));
    }
    let all: BTreeSet<_> = alerts().iter().map(|alert| alert["alert"].as_str().unwrap().to_owned()).collect();
    assert_eq!(fired, all);
}

#[test]
fn each_alert_has_a_section_in_the_runbooks_and_each_section_an_alert() {
    let heading = Regex::new(r"(?m)^## (Outbox\w+)$").unwrap();
    let mut sections = BTreeSet::new();
    for page in RUNBOOKS {
        let text = read(&format!("book/src/{page}.md"));
        sections.extend(heading.captures_iter(&text).map(|found| format!("{page}.html#{}", found[1].to_lowercase())));
        assert!(read("book/src/SUMMARY.md").contains(&format!("({page}.md)")), "{page} is not in the summary");
    }
    let named: BTreeSet<_> = alerts()
        .iter()
        .map(|alert| {
            let url = alert["annotations"]["runbook_url"].as_str().unwrap();
            assert!(
                url.to_lowercase().ends_with(&format!("#{}", alert["alert"].as_str().unwrap().to_lowercase())),
                "{alert}"
            );
            url.rsplit_once('/').unwrap().1.to_owned()
        })
        .collect();
    assert_eq!(named, sections);
}

#[test]
fn commands_in_the_runbooks_are_understood() {
    let pages = RUNBOOKS.map(|page| read(&format!("book/src/{page}.md"))).concat();
    let lines: Vec<_> = pages.lines().filter(|line| line.starts_with("outbox ")).collect();
    assert!(lines.len() > 20, "{lines:?}");
    for line in lines {
        let command = line.split("  #").next().unwrap().replace("EVENT_ID", "0196f0a3-0000-7000-8000-000000000000");
        let command = command.replace("'ticket 12'", "ticket");
        let parsed = Cli::try_parse_from(command.split_whitespace());
        assert!(parsed.is_ok(), "{line}: {}", parsed.unwrap_err());
    }
}

#[test]
#[ignore = "requires promtool"]
fn the_dashboard_shows_each_metric_and_its_queries_are_valid() {
    let mut shown = BTreeSet::new();
    let mut rules = Vec::new();
    for (expression, legend) in queries() {
        shown.extend(metrics_of(&expression, &legend));
        let expression = expression.replace("$__rate_interval", "5m").replace("$job", ".*");
        rules.push(json!({ "record": "query", "expr": expression, "labels": { "number": rules.len().to_string() } }));
    }
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("queries.json");
    fs::write(&file, json!({ "groups": [{ "name": "dashboard", "rules": rules }] }).to_string()).unwrap();
    promtool(&["check", "rules"], &file);
    let all: BTreeSet<_> = metrics::ALL.iter().map(|metric| metric.name).collect();
    assert_eq!(shown, all);
}
