//! Checks the alerts and dashboard in `examples/operations`, and the book's runbooks, against the library.

use std::{collections::BTreeSet, fs, path::PathBuf, process::Command};

use outbox_runtime::metrics::{self, Kind};
use regex::Regex;
use serde_json::{Value, json};

/// Labels that Prometheus adds to series.
const TARGET_LABELS: [&str; 5] = ["cluster", "namespace", "job", "instance", "pod"];

fn path(file: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("..").join(file)
}

fn read(file: &str) -> String {
    fs::read_to_string(path(file)).unwrap_or_else(|error| panic!("{file}: {error}"))
}

fn promtool(arguments: &[&str], file: &PathBuf) {
    let output =
        Command::new("promtool").args(arguments).arg(file).output().expect("failed to run `promtool`; use tests/run");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}{stderr}", String::from_utf8_lossy(&output.stdout));
}

fn alerts() -> Vec<Value> {
    let rules: Value = yaml_serde::from_str(&read("examples/operations/alerts.yml")).unwrap();
    let groups = rules["groups"].as_array().unwrap();
    groups.iter().flat_map(|group| group["rules"].as_array().unwrap()).cloned().collect()
}

/// Returns the expression and legend template of each dashboard query.
fn queries() -> Vec<(String, String)> {
    let dashboard: Value = serde_json::from_str(&read("examples/operations/dashboard.json")).unwrap();
    let targets = dashboard["panels"].as_array().unwrap().iter().filter_map(|panel| panel["targets"].as_array());
    let text = |target: &Value, name| target[name].as_str().unwrap_or_default().to_owned();
    targets.flatten().map(|target| (text(target, "expr"), text(target, "legendFormat"))).collect()
}

/// Asserts that the metrics and labels in `expression` and `template` exist, and returns the metric names.
fn check_expression(expression: &str, template: &str) -> BTreeSet<&'static str> {
    let load_all = |pattern: &str, text: &str| -> Vec<String> {
        let pattern = Regex::new(pattern).unwrap();
        pattern.captures_iter(text).map(|found| found[1].to_owned()).collect()
    };
    let mut found = BTreeSet::new();
    let mut known = BTreeSet::from(TARGET_LABELS);
    // Strip string literals first, because a quoted table name would match as a metric.
    for name in load_all(r"\b(outbox_\w+)", &Regex::new(r#""[^"]*""#).unwrap().replace_all(expression, "\"\"")) {
        let metric = metrics::ALL.iter().find(|metric| {
            let suffixes: &[&str] = if metric.kind == Kind::Histogram { &["_bucket", "_sum", "_count"] } else { &[""] };
            suffixes.iter().any(|suffix| name.strip_suffix(suffix) == Some(metric.name))
        });
        let metric = metric.unwrap_or_else(|| panic!("unknown metric `{name}`: {expression}"));
        known.extend(metric.labels);
        known.extend((metric.kind == Kind::Histogram).then_some("le"));
        found.insert(metric.name);
    }
    assert!(!found.is_empty(), "no metric in {expression}");
    let mut referenced = load_all(r#"(\w+)\s*(?:=~|!~|!=|=)\s*""#, expression);
    let lists = load_all(r"\b(?:by|without|on|ignoring)\s*\(([^)]*)\)", expression).join(",");
    referenced.extend(lists.split(',').map(|label| label.trim().to_owned()).filter(|label| !label.is_empty()));
    referenced.extend(load_all(r"\$labels\.(\w+)", template));
    referenced.extend(load_all(r"\{\{\s*(\w+)\s*\}\}", template).into_iter().filter(|word| word != "end"));
    for label in referenced {
        assert!(known.contains(&*label), "no metric has the label `{label}`: {expression} {template}");
    }
    found
}

#[test]
#[ignore = "requires promtool"]
fn alerts_are_valid_and_use_known_metrics() {
    promtool(&["check", "rules"], &path("examples/operations/alerts.yml"));
    for alert in alerts() {
        let summary = alert["annotations"]["summary"].as_str().unwrap();
        check_expression(alert["expr"].as_str().unwrap(), summary);
        assert!(alert["for"].is_string() && alert["labels"]["severity"].is_string(), "{alert}");
    }
}

/// Service discovery adds arbitrary labels, which change when a pod is replaced.
#[test]
fn alerts_keep_only_labels_that_outlast_a_pod() {
    for alert in alerts() {
        let expression = alert["expr"].as_str().unwrap();
        assert!(expression.contains(" by (cluster, namespace, job, database"), "{expression}");
        assert!(!expression.contains("without"), "{expression}");
    }
}

/// An alert with a misspelt label value would never fire.
#[test]
fn alerts_use_known_label_values() {
    let files = ["admin/sampler.rs", "store/stats/overview.rs", "store/inbox/parked.rs"];
    let source = files.map(|file| read(&format!("outbox-runtime/src/{file}"))).concat();
    let quoted = Regex::new(r#"[=~]"([^"]+)""#).unwrap();
    for alert in alerts() {
        for values in quoted.captures_iter(alert["expr"].as_str().unwrap()) {
            for value in values[1].split('|') {
                let is_known = source.contains(&format!("\"{value}\"")) || source.contains(&format!("'{value}'"));
                assert!(is_known, "unknown label value `{value}`: {alert}");
            }
        }
    }
}

/// Synthetic series also cover alerts that an integration test cannot trigger.
#[stage(extended)]
#[test]
#[ignore = "requires promtool"]
fn every_alert_fires_in_a_rule_test() {
    let expected = Regex::new(r#"labels: '[^']*alertname="(\w+)""#).unwrap();
    let mut fired = BTreeSet::new();
    for file in ["alerts.test.yml", "alerts.week.test.yml"] {
        let file = format!("examples/operations/{file}");
        promtool(&["test", "rules"], &path(&file));
        fired.extend(expected.captures_iter(&read(&file)).map(|found| found[1].to_owned()));
    }
    let defined: BTreeSet<_> = alerts().iter().map(|alert| alert["alert"].as_str().unwrap().to_owned()).collect();
    assert_eq!(fired, defined);
}

#[test]
fn alerts_match_runbook_sections() {
    let heading = Regex::new(r"(?m)^## (Outbox\w+)$").unwrap();
    let page = read("book/src/runbooks.md");
    let sections: BTreeSet<_> =
        heading.captures_iter(&page).map(|found| format!("runbooks.html#{}", found[1].to_lowercase())).collect();
    assert!(read("book/src/SUMMARY.md").contains("(runbooks.md)"), "the runbooks are not in the summary");
    let referenced: BTreeSet<_> = alerts()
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
    assert_eq!(referenced, sections);
}

#[test]
#[ignore = "requires promtool"]
fn dashboard_queries_are_valid_and_cover_all_metrics() {
    let mut shown = BTreeSet::new();
    let mut rules = Vec::new();
    for (expression, legend) in queries() {
        shown.extend(check_expression(&expression, &legend));
        let expression = expression.replace("$__rate_interval", "5m").replace("$job", ".*");
        rules.push(json!({ "record": "query", "expr": expression, "labels": { "number": rules.len().to_string() } }));
    }
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("queries.json");
    fs::write(&file, json!({ "groups": [{ "name": "dashboard", "rules": rules }] }).to_string()).unwrap();
    promtool(&["check", "rules"], &file);
    let defined: BTreeSet<_> = metrics::ALL.iter().map(|metric| metric.name).collect();
    assert_eq!(shown, defined);
}
