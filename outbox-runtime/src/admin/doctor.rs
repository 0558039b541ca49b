//! Diagnoses problems with the database, relays and consumers, and suggests remedies.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use chrono::TimeDelta;
use sea_orm::{DatabaseConnection, DbBackend};

use super::{
    repair::Reason,
    status::{ParkedCount, Status, status},
};
use crate::{
    db::{StoreError, is_behind_pooler},
    store::{
        migrations::Schema,
        stats::{
            doctor,
            overview::{self, RebuildInfo},
        },
    },
    telemetry,
};

/// Transactions older than this are reported because they hold back `VACUUM`.
const MAX_TRANSACTION_AGE: Duration = Duration::from_mins(10);
/// A publishing delay that causes a warning. A healthy relay needs milliseconds.
const SLOW_THRESHOLD: Duration = Duration::from_secs(30);
/// The delay after which publishing, or a rebuild in an unknown state, is considered stuck.
const STUCK_THRESHOLD: Duration = Duration::from_mins(5);
/// A larger skew makes scheduled times and reported ages misleading.
const MAX_CLOCK_SKEW: TimeDelta = TimeDelta::seconds(5);

/// The severity of a [`Finding`], ordered from least to most severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Severity {
    /// The check passed.
    Good,
    /// Informational; the condition may be intended.
    Note,
    /// The condition is likely to cause problems over time or under load.
    Warning,
    /// Events are not being published or consumed, or may be lost.
    Problem,
}

/// The result of one check made by [`examine`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// The area that was checked, such as `tables`, `indexes` or `relays`.
    pub subject: &'static str,
    /// The severity of the condition.
    pub severity: Severity,
    /// A description of the condition.
    pub found: String,
    /// The suggested action. Empty if the check passed.
    pub remedy: String,
}

/// Checks the schema, server settings, clock skew, relays, consumers and the role's privileges. Changes no data.
///
/// # Errors
/// Returns [`StoreError`] if the database cannot be queried. Missing tables and a schema version mismatch are reported
/// as findings instead.
///
/// ```
/// use outbox_runtime::{StoreError, admin::{self, Severity}};
///
/// async fn print_warnings(db: &sea_orm::DatabaseConnection) -> Result<(), StoreError> {
///     for finding in admin::examine(db).await? {
///         if finding.severity >= Severity::Warning {
///             println!("{}: {} ({})", finding.subject, finding.found, finding.remedy);
///         }
///     }
///     Ok(())
/// }
/// ```
pub async fn examine(db: &DatabaseConnection) -> Result<Vec<Finding>, StoreError> {
    let mut tables = doctor::table_names(db).await?;
    let schemas: Vec<Schema> = Schema::ALL.into_iter().filter(|schema| tables.contains(schema.main_table())).collect();
    if schemas.is_empty() {
        let found = "this database has no tables of the outbox, or this login may not see them";
        let remedy = "look at the URL, which names a schema if it is not the usual one: \
            `postgres://…/shop?options=-csearch_path%3DNAME`. Where there are none yet, run `outbox migrate`";
        return Ok(vec![finding("tables", Severity::Problem, found, remedy)]);
    }
    tables.retain(|table| Schema::ALL.iter().any(|schema| schema.tables().contains(&table.as_str())));

    let mut findings = Vec::new();
    for schema in schemas {
        findings.extend(check_version(db, schema).await?);
    }
    if findings.is_empty() {
        findings.push(passed("tables", format!("{} there", tables.len())));
    }
    findings.push(check_indexes(db, &tables).await?);
    findings.extend(check_settings(db.get_database_backend(), &doctor::settings(db).await?));
    findings.push(check_clock(doctor::clock_skew(db).await?));
    findings.extend(check_transactions(db).await?);

    let has_outbox = tables.contains("outbox_pending");
    match status(db).await {
        Ok(status) => {
            if has_outbox {
                findings.extend(check_relays(&status));
            }
            findings.extend(status.parked.iter().filter_map(check_parked));
            findings.extend(status.rebuilds.iter().map(check_rebuild));
        }
        // Continue, because other findings usually show the cause, such as a missing index or privilege.
        Err(error) => {
            let found = format!("the tables cannot be read: {}", telemetry::chain(&error));
            findings.push(finding("relays", Severity::Problem, found, "mend what else is found, and look again"));
        }
    }
    if has_outbox {
        findings.extend(check_notifications(db).await?);
    }
    for (activity, error) in doctor::probe_privileges(db, &tables).await {
        findings.push(match error {
            None => passed("rights", format!("this login may {activity}")),
            Some(error) => {
                let found = format!("this login may not {activity}: {error}");
                finding("rights", Severity::Note, found, "grant what the role needs, if it is meant to")
            }
        });
    }
    Ok(findings)
}

fn passed(subject: &'static str, found: impl Into<String>) -> Finding {
    finding(subject, Severity::Good, found, "")
}

fn finding(subject: &'static str, severity: Severity, found: impl Into<String>, remedy: &str) -> Finding {
    Finding { subject, severity, found: found.into(), remedy: remedy.to_owned() }
}

/// Returns `None` if `schema` has the required version.
async fn check_version(db: &DatabaseConnection, schema: Schema) -> Result<Option<Finding>, StoreError> {
    let name = schema.name();
    let migrate = "run your migrations with this version of the library";
    Ok(Some(match StoreError::unless_denied(schema.check(db).await) {
        Ok(Some(())) => return Ok(None),
        Ok(None) => {
            let found = format!("this role cannot read the {name} schema version");
            finding("tables", Severity::Note, found, "use a role with the privileges of `outbox_operator`")
        }
        Err(StoreError::NotMigrated) => {
            finding("tables", Severity::Problem, format!("the {name} migration has not finished"), migrate)
        }
        Err(ref error @ StoreError::SchemaVersion { found, expected, .. }) => {
            let remedy = if found < expected { migrate } else { "upgrade to the release that migrated this database" };
            finding("tables", Severity::Problem, error.to_string(), remedy)
        }
        Err(error) => return Err(error),
    }))
}

async fn check_indexes(db: &DatabaseConnection, tables: &BTreeSet<String>) -> Result<Finding, StoreError> {
    let missing = doctor::missing_indexes(db, tables).await?;
    if missing.is_empty() {
        return Ok(passed("indexes", "all there"));
    }
    let names: Vec<_> = missing.iter().map(|(table, index)| format!("{index} of {table}")).collect();
    let remedy = "create them anew as the migration does (PostgreSQL: REINDEX INDEX CONCURRENTLY for an invalid one)";
    Ok(finding("indexes", Severity::Problem, format!("missing or invalid: {}", names.join(", ")), remedy))
}

async fn check_transactions(db: &DatabaseConnection) -> Result<Vec<Finding>, StoreError> {
    let Some(transactions) = doctor::open_transactions(db).await? else { return Ok(Vec::new()) };
    let mut findings = Vec::new();
    if !transactions.all_visible {
        let found = "this login does not see for how long others have transactions open";
        let remedy = "GRANT pg_read_all_stats TO it, if it may read the statements of all: one that is never ended \
            keeps VACUUM from removing rows";
        findings.push(finding("transactions", Severity::Note, found, remedy));
    }
    if transactions.oldest > MAX_TRANSACTION_AGE {
        let found = format!("a transaction is open for {} minutes", transactions.oldest.as_secs() / 60);
        let remedy =
            "end it (pg_stat_activity names it): VACUUM removes no row that it could still see, so tables grow";
        findings.push(finding("transactions", Severity::Warning, found, remedy));
    }
    Ok(findings)
}

fn check_settings(backend: DbBackend, settings: &BTreeMap<String, String>) -> Vec<Finding> {
    let equals =
        |name: &str, expected: &str| settings.get(name).is_some_and(|value| value.eq_ignore_ascii_case(expected));
    let mut findings = Vec::new();
    let mut report_if = |condition: bool, severity, found: &str, remedy| {
        if condition {
            findings.push(finding("settings", severity, found, remedy));
        }
    };
    let serializable = |name| equals(name, "serializable");
    match backend {
        DbBackend::Postgres => {
            let off = equals("autovacuum", "off") || equals("track_counts", "off");
            let remedy = "ALTER SYSTEM SET autovacuum = on, track_counts likewise, then SELECT pg_reload_conf(): the \
                queue is written all the time, and its dead rows slow every read down until they are removed";
            report_if(off, Severity::Problem, "autovacuum is switched off", remedy);
            let remedy = "ALTER SYSTEM SET fsync = on, then SELECT pg_reload_conf(): after a power cut the database \
                may be damaged";
            report_if(equals("fsync", "off"), Severity::Problem, "fsync is off", remedy);
            let remedy = "set it to `on` for the writers: a crash of the server may undo the last commits, events \
                and rows alike";
            report_if(equals("synchronous_commit", "off"), Severity::Note, "synchronous_commit is off", remedy);
            let found = "this server only reads: it is a replica, or was told so";
            report_if(equals("transaction_read_only", "on"), Severity::Problem, found, "use the URL of the primary");
            let found = "transactions are serializable by default";
            let remedy =
                "nothing, if saves run inside `transact`, which runs them again; else READ COMMITTED is enough";
            report_if(serializable("default_transaction_isolation"), Severity::Note, found, remedy);
        }
        DbBackend::MySql => {
            let logs_statements = equals("log_bin", "ON") && equals("binlog_format", "STATEMENT");
            let found = "the binary log writes statements, which InnoDB refuses at READ COMMITTED, where repairs run";
            report_if(logs_statements, Severity::Problem, found, "SET GLOBAL binlog_format = 'ROW' (or MIXED)");
            let defers_flush = settings.get("innodb_flush_log_at_trx_commit").is_some_and(|value| value != "1");
            let remedy = "set it to 1: a crash of the machine may undo the last commits, events and rows alike";
            report_if(defers_flush, Severity::Note, "innodb_flush_log_at_trx_commit is not 1", remedy);
            let max_packet =
                settings.get("max_allowed_packet").and_then(|bytes| bytes.parse().ok()).unwrap_or(u64::MAX);
            let remedy = "set max_allowed_packet to 16M or more: a save with more than that in it fails";
            report_if(max_packet < 4 << 20, Severity::Warning, "max_allowed_packet is below 4 MiB", remedy);
            let remedy = "use the address of the primary";
            report_if(equals("read_only", "ON"), Severity::Problem, "this server only reads", remedy);
            let found = "transactions are serializable by default";
            let remedy = "nothing, if saves run inside `transact`, which runs them again; else the default is enough";
            report_if(
                serializable("tx_isolation") || serializable("transaction_isolation"),
                Severity::Note,
                found,
                remedy,
            );
        }
        _ => {
            let blocks = !equals("journal_mode", "wal") && !equals("journal_mode", "memory");
            let remedy = "PRAGMA journal_mode = WAL, once: the relay then reads while a save writes";
            report_if(blocks, Severity::Warning, "readers and writers block each other", remedy);
        }
    }
    if findings.is_empty() {
        findings.push(passed("settings", "nothing that hurts"));
    }
    findings
}

fn check_clock((ahead, margin): (TimeDelta, Duration)) -> Finding {
    let found =
        format!("the database is {} ms ahead of this machine, ± {} ms", ahead.num_milliseconds(), margin.as_millis());
    if ahead.abs() <= MAX_CLOCK_SKEW + TimeDelta::from_std(margin).unwrap_or_default() {
        return passed("clock", found);
    }
    let remedy = "let both follow a time server: leases and retries go by the database's clock alone, but \
        `occurred_at`, lags and what you schedule come from programs";
    finding("clock", Severity::Warning, found, remedy)
}

fn check_relays(status: &Status) -> Vec<Finding> {
    let live = status.relays.iter().filter(|relay| relay.is_live).count();
    let free = status.lanes.iter().filter(|lane| lane.relay.is_none()).count();
    let mut findings = Vec::new();
    findings.push(if live == 0 {
        let severity = if status.backlog.pending > 0 { Severity::Problem } else { Severity::Note };
        let found = format!("none runs, and {} events wait", status.backlog.pending);
        finding("relays", severity, found, "start the program that has the relay, and look why it ended")
    } else if free > 0 {
        let found = format!("{live} run, and {free} of {} lanes belong to none", status.lanes.len());
        let remedy =
            "look again after a lease (15 s unless set): if they stay free, a relay has no connection, or stops";
        finding("relays", Severity::Warning, found, remedy)
    } else {
        passed("relays", format!("{live} run and hold all {} lanes", status.lanes.len()))
    });
    if let Some(oldest) = status.backlog.oldest_ready.filter(|oldest| live > 0 && *oldest > SLOW_THRESHOLD) {
        let age = oldest.as_secs();
        let severity = if oldest > STUCK_THRESHOLD { Severity::Problem } else { Severity::Warning };
        let found = format!("relays run, and the oldest event waits for {age} s");
        let remedy = "look whether `outbox top` shows a backlog that shrinks. If not, the broker does not answer or \
            refuses the login: the relay's log and its `health` say which. Nothing is lost, and it goes on by \
            itself";
        findings.push(finding("broker", severity, found, remedy));
    }
    if live > status.lanes.len() {
        let found = format!("{live} relays share {} lanes", status.lanes.len());
        findings.push(finding("relays", Severity::Warning, found, "run fewer: a relay without a lane does nothing"));
    }
    if status.backlog.quarantined > 0 {
        let found = format!("{} aggregates wait for a repair", status.backlog.quarantined);
        findings.push(finding("quarantine", Severity::Problem, found, "look at `outbox quarantine list`"));
    }
    findings
}

/// Returns `None` for events that are only blocked by another parked event or by a rebuild.
fn check_parked(parked: &ParkedCount) -> Option<Finding> {
    let reason = parked.reason.as_ref()?;
    let (consumer, events, age) = (&parked.consumer, parked.events, parked.oldest.as_secs());
    let found = format!("`{consumer}` has parked {events} ({reason}), the oldest for {age} s");
    let remedy = format!("look at `outbox quarantine list --consumer {consumer}`");
    let needs_operator = matches!(reason, Reason::Quarantined | Reason::SequenceConflict);
    let severity = if needs_operator { Severity::Problem } else { Severity::Warning };
    Some(finding("consumers", severity, found, &remedy))
}

/// Reports a rebuild. It blocks its consumer until it finishes, even if its process has died.
fn check_rebuild(rebuild: &RebuildInfo) -> Finding {
    let RebuildInfo { consumer, replay_id, age, is_running } = rebuild;
    let found =
        format!("`{consumer}` has applied nothing for {} s: replay {replay_id} builds its state anew", age.as_secs());
    let resume = "resume it with `Replay::resume_rebuild`, or begin another with `Replay::replaces`";
    match is_running {
        Some(false) => finding("consumers", Severity::Problem, format!("{found}, and nobody runs it"), resume),
        // The replay's heartbeat is unavailable, so judge by age.
        None if *age > STUCK_THRESHOLD => {
            let remedy = format!("look whether the program that does it still runs. If not, {resume}");
            finding("consumers", Severity::Problem, found, &remedy)
        }
        _ => finding("consumers", Severity::Note, found, "let it come to its end"),
    }
}

async fn check_notifications(db: &DatabaseConnection) -> Result<Option<Finding>, StoreError> {
    let Some(usage) = overview::notification_queue_usage(db).await? else { return Ok(None) };
    Ok(Some(if usage > 0.5 {
        let found = format!("the server's queue of notifications is full to {:.0} %", usage * 100.0);
        let remedy = "end the session that listens inside an open transaction: when the queue is full, commits fail";
        finding("notifications", Severity::Problem, found, remedy)
    } else if is_behind_pooler(db) {
        let found = "this connection is set up for a pooler, through which none arrive";
        finding(
            "notifications",
            Severity::Note,
            found,
            "give relays a direct connection to listen on, or let them poll",
        )
    } else {
        passed("notifications", "the server's queue is empty enough")
    }))
}
