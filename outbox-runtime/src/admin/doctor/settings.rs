//! Checks the settings of the database server.

use std::collections::BTreeMap;

use sea_orm::DbBackend;

use super::finding::{Finding, Severity, finding, passed};

/// Reports if MariaDB or MySQL lets a frozen consumer keep its locks. Unlike PostgreSQL, they have no limit that a
/// consumer could set for its own transactions only.
pub(super) fn check_idle_transactions(settings: &BTreeMap<String, String>) -> Option<Finding> {
    const MAX_SECONDS: u64 = 600;
    let seconds = |name: &str| settings.get(name).and_then(|value| value.parse::<u64>().ok());
    let specific = seconds("idle_transaction_timeout");
    let limit = specific.filter(|seconds| *seconds > 0).or(seconds("wait_timeout"))?;
    let name = if specific.is_some() { "idle_transaction_timeout" } else { "wait_timeout" };
    let found = format!("{name} lets a frozen consumer keep its locks for {limit} seconds");
    let remedy = format!(
        "set {name} on the server to between twice the longest `handler_timeout` and {MAX_SECONDS} seconds; \
         otherwise no other instance can take over its work"
    );
    (limit > MAX_SECONDS).then(|| finding("settings", Severity::Warning, found, &remedy))
}

/// Adds the findings about the server's settings to `findings`.
pub(super) fn check_settings(
    backend: DbBackend,
    settings: &BTreeMap<String, String>,
    mut findings: Vec<Finding>,
) -> Vec<Finding> {
    let equals =
        |name: &str, expected: &str| settings.get(name).is_some_and(|value| value.eq_ignore_ascii_case(expected));
    let mut report_if = |condition: bool, severity, found: &str, remedy| {
        if condition {
            findings.push(finding("settings", severity, found, remedy));
        }
    };
    match backend {
        DbBackend::Postgres => {
            let off = equals("autovacuum", "off") || equals("track_counts", "off");
            let remedy = "enable autovacuum and track_counts with ALTER SYSTEM, then SELECT pg_reload_conf(); \
                otherwise dead rows accumulate in the queue and slow down every read";
            report_if(off, Severity::Problem, "autovacuum is disabled", remedy);
            let remedy = "ALTER SYSTEM SET fsync = on, then SELECT pg_reload_conf(); otherwise a power failure can \
                corrupt the database";
            report_if(equals("fsync", "off"), Severity::Problem, "fsync is off", remedy);
            let remedy = "set it to `on` for producers; otherwise a server crash can lose recent commits";
            report_if(equals("synchronous_commit", "off"), Severity::Note, "synchronous_commit is off", remedy);
            let accepts_any = settings.get("synchronous_standby_names").is_some_and(|names| names.contains('*'));
            let found = "synchronous_standby_names contains `*`, which also matches logical replication clients";
            let remedy = "list the standbys by name; otherwise commits can wait for Debezium";
            report_if(accepts_any && equals("wal_level", "logical"), Severity::Warning, found, remedy);
            let found = "the server is a replica, or the connection is configured as read-only";
            let remedy = "if this is a replica, use the URL of the primary. Otherwise, use a role and a database for \
                which default_transaction_read_only is off";
            report_if(equals("transaction_read_only", "on"), Severity::Problem, found, remedy);
        }
        DbBackend::MySql => {
            let defers_flush = settings.get("innodb_flush_log_at_trx_commit").is_some_and(|value| value != "1");
            let remedy = "set it to 1; otherwise a crash can lose recent commits";
            report_if(defers_flush, Severity::Note, "innodb_flush_log_at_trx_commit is not 1", remedy);
            let remedy = "use the URL of the primary";
            report_if(equals("read_only", "ON"), Severity::Problem, "the server is read-only", remedy);
        }
        _ => {
            let blocks = !equals("journal_mode", "wal") && !equals("journal_mode", "memory");
            let remedy = "run PRAGMA journal_mode = WAL once, so that events can be read during writes";
            report_if(blocks, Severity::Warning, "readers and writers block each other", remedy);
        }
    }
    if findings.is_empty() {
        findings.push(passed("settings", "no problems found"));
    }
    findings
}
