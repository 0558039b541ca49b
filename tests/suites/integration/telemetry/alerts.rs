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

/// Returns the severity, name and delay of each finding that the sampler exports.
fn findings() -> Vec<[String; 3]> {
    let source = read("outbox-runtime/src/admin/doctor/alert.rs");
    let definition = Regex::new(r#"Alert =\s+(\w+)\("(\w+)", "(\w+)"\);"#).unwrap();
    let found: Vec<_> =
        definition.captures_iter(&source).map(|found| found.extract::<3>().1.map(str::to_owned)).collect();
    assert_eq!(found.len(), source.matches(": Alert =").count());
    found
}

fn is_about_findings(alert: &Value) -> bool {
    alert["expr"].as_str().unwrap().contains(metrics::FINDING)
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
    let files = ["admin/doctor/alert.rs", "store/stats/overview.rs"];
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

/// A finding whose severity and delay have no rule would never raise an alert.
#[test]
fn each_severity_and_delay_of_a_finding_has_one_rule() {
    let mut covered = BTreeSet::new();
    for alert in alerts().into_iter().filter(is_about_findings) {
        let (severity, delay) = (alert["labels"]["severity"].as_str().unwrap(), alert["for"].as_str().unwrap());
        let selector = format!(r#"(outbox_finding{{severity="{severity}",delay="{delay}"}}) > 0"#);
        assert!(alert["expr"].as_str().unwrap().ends_with(&selector), "{alert}");
        assert!(covered.insert((severity.to_owned(), delay.to_owned())), "{alert}");
    }
    let used: BTreeSet<_> = findings().into_iter().map(|[severity, _, delay]| (severity, delay)).collect();
    assert_eq!(covered, used);
}

#[test]
fn each_finding_and_other_alert_has_one_runbook() {
    assert!(read("book/src/SUMMARY.md").contains("(runbooks.md)"), "the runbooks are not in the summary");
    let mut names: Vec<_> = findings().into_iter().map(|[_, name, _]| name).collect();
    for alert in alerts() {
        let anchor = if is_about_findings(&alert) {
            "{{ $labels.finding | toLower }}".to_owned()
        } else {
            let name = alert["alert"].as_str().unwrap();
            names.push(name.to_owned());
            name.to_lowercase()
        };
        let url = alert["annotations"]["runbook_url"].as_str().unwrap();
        assert!(url.ends_with(&format!("/runbooks.html#{anchor}")), "{alert}");
    }
    let heading = Regex::new(r"(?m)^## (Outbox\w+)$").unwrap();
    let page = read("book/src/runbooks.md");
    let sections: Vec<_> = heading.captures_iter(&page).map(|found| found[1].to_owned()).collect();
    let unique: BTreeSet<_> = sections.iter().collect();
    assert_eq!(unique, names.iter().collect::<BTreeSet<_>>());
    assert_eq!((sections.len(), names.len()), (unique.len(), unique.len()), "a name is repeated");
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
