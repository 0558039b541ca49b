//! What is wrong, or will be, and what to do about it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use chrono::TimeDelta;
use sea_orm::{DatabaseConnection, DbBackend};

use super::{ParkedCount, RebuildInfo, Status, parked::Reason, status};
use crate::{
    db::{StoreError, autocommit::is_behind_pooler},
    store::stats::{doctor, survey},
    telemetry,
};

/// How bad something is.
///
/// ```
/// use outbox_runtime::admin::Severity;
///
/// assert!(Severity::Problem > Severity::Warning);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Severity {
    /// As it should be.
    Good,
    /// Worth knowing.
    Note,
    /// Will hurt one day, or under load.
    Warning,
    /// Events are not published or consumed, or may be lost.
    Problem,
}

/// One thing that was examined.
///
/// ```
/// use outbox_runtime::admin::{Finding, Severity};
///
/// fn is_urgent(found: &Finding) -> bool {
///     found.severity == Severity::Problem
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// What was examined: `tables`, `indexes`, `relays`, …
    pub subject: &'static str,
    /// How bad it is.
    pub severity: Severity,
    /// What was found.
    pub found: String,
    /// What to do; empty where nothing is wrong.
    pub remedy: String,
}

/// Examines the tables, the server's settings, clocks, relays and this login's rights. Changes nothing.
///
/// # Errors
/// [`StoreError`] if the database cannot be asked. Missing tables are a finding.
///
/// ```
/// use outbox_runtime::{StoreError, admin::{self, Severity}};
///
/// async fn complaints(db: &sea_orm::DatabaseConnection) -> Result<Vec<String>, StoreError> {
///     let found = admin::examine(db).await?;
///     Ok(found.into_iter().filter(|found| found.severity >= Severity::Warning).map(|found| found.remedy).collect())
/// }
/// ```
pub async fn examine(db: &DatabaseConnection) -> Result<Vec<Finding>, StoreError> {
    let mut tables = doctor::tables(db).await?;
    if !tables.contains("outbox_events") && !tables.contains("processed_events") {
        // Others may have names that begin like ours.
        tables.clear();
    }
    tables.retain(|table| OURS.iter().any(|prefix| table.starts_with(prefix)));
    let mut findings = vec![of_tables(&tables)];
    if tables.is_empty() {
        return Ok(findings);
    }
    let missing = doctor::missing_indexes(db, &tables).await?;
    findings.push(if missing.is_empty() {
        good("indexes", "all there")
    } else {
        let names: Vec<_> = missing.iter().map(|(table, index)| format!("{index} of {table}")).collect();
        let remedy =
            "create them anew as the migration does (PostgreSQL: REINDEX INDEX CONCURRENTLY for an invalid one)";
        bad("indexes", Severity::Problem, format!("missing or invalid: {}", names.join(", ")), remedy)
    });
    findings.extend(of_settings(db.get_database_backend(), &doctor::settings(db).await?));
    findings.push(of_clock(doctor::clock(db).await?));
    let (age, sees_all) = doctor::oldest_transaction(db).await?;
    if !sees_all {
        let found = "this login does not see for how long others have transactions open";
        let remedy = "GRANT pg_read_all_stats TO it, if it may read the statements of all: one that is never ended keeps VACUUM \
             from removing rows";
        findings.push(bad("transactions", Severity::Note, found, remedy));
    }
    if let Some(age) = age.filter(|age| *age > OLD) {
        let found = format!("a transaction is open for {} minutes", age.as_secs() / 60);
        let remedy =
            "end it (pg_stat_activity names it): VACUUM removes no row that it could still see, so tables grow";
        findings.push(bad("transactions", Severity::Warning, found, remedy));
    }
    // A database may have the tables of producers, of consumers, or both.
    let publishes = tables.contains("outbox_pending");
    match status(db).await {
        Ok(status) => {
            findings.extend(if publishes { of_relays(&status) } else { Vec::new() });
            findings.extend(status.parked.iter().filter_map(of_parked));
            findings.extend(status.rebuilds.iter().map(of_rebuild));
        }
        // A missing index or right: the findings beside it say which.
        Err(error) => {
            let found = format!("the tables cannot be read: {}", telemetry::chain(&error));
            findings.push(bad("relays", Severity::Problem, found, "mend what else is found, and look again"));
        }
    }
    if publishes {
        findings.extend(of_notifications(db).await?);
    }
    for (ability, refusal) in doctor::abilities(db, &tables).await {
        findings.push(match refusal {
            None => good("rights", format!("this login may {ability}")),
            Some(words) => {
                let found = format!("this login may not {ability}: {words}");
                bad("rights", Severity::Note, found, "grant what the role needs, if it is meant to")
            }
        });
    }
    Ok(findings)
}

/// How the names of our tables begin.
const OURS: [&str; 3] = ["outbox_", "consumer_", "processed_events"];
/// Open for so long, a transaction is a fault.
const OLD: Duration = Duration::from_mins(10);
/// A relay needs milliseconds.
const SLOW: Duration = Duration::from_secs(30);
/// Nor does a backlog take so long, unless it is a very long one.
const STUCK: Duration = Duration::from_mins(5);
/// Clocks that differ by more make schedules and ages misleading.
const APART: TimeDelta = TimeDelta::seconds(5);

fn good(subject: &'static str, found: impl Into<String>) -> Finding {
    Finding { subject, severity: Severity::Good, found: found.into(), remedy: String::new() }
}

fn bad(subject: &'static str, severity: Severity, found: impl Into<String>, remedy: &str) -> Finding {
    Finding { subject, severity, found: found.into(), remedy: remedy.to_owned() }
}

/// The newest table of each half tells whether all migrations ran.
fn of_tables(tables: &BTreeSet<String>) -> Finding {
    let halves = [("outbox_events", "outbox_audit"), ("processed_events", "consumer_effects")];
    let old: Vec<_> =
        halves.iter().filter(|(first, newest)| tables.contains(*first) && !tables.contains(*newest)).collect();
    match (tables.is_empty(), old.first()) {
        (true, _) => {
            let found = "this database has no tables of the outbox, or this login may not see them";
            bad(
                "tables",
                Severity::Problem,
                found,
                "look at the URL, which names a schema if it is not the usual one: `postgres://…/shop?options=-csearch_path%3DNAME`. Where there are none yet, run `outbox migrate`",
            )
        }
        (_, Some((_, newest))) => {
            let found = format!("they are of an older version: `{newest}` is missing");
            bad("tables", Severity::Problem, found, "run your migrations with this version of the library")
        }
        _ => good("tables", format!("{} there", tables.len())),
    }
}

fn of_settings(backend: DbBackend, settings: &BTreeMap<String, String>) -> Vec<Finding> {
    let is = |name: &str, wanted: &str| settings.get(name).is_some_and(|value| value.eq_ignore_ascii_case(wanted));
    let mut findings = Vec::new();
    let mut complain = |is_wrong: bool, severity, found: &str, remedy| {
        if is_wrong {
            findings.push(bad("settings", severity, found, remedy));
        }
    };
    let serializable = |name| is(name, "serializable");
    match backend {
        DbBackend::Postgres => {
            let off = is("autovacuum", "off") || is("track_counts", "off");
            let remedy = "ALTER SYSTEM SET autovacuum = on, track_counts likewise, then SELECT pg_reload_conf(): the queue is written all the time, and its \
                 dead rows slow every read down until they are removed";
            complain(off, Severity::Problem, "autovacuum is switched off", remedy);
            let remedy = "ALTER SYSTEM SET fsync = on, then SELECT pg_reload_conf(): after a power cut the database may be damaged";
            complain(is("fsync", "off"), Severity::Problem, "fsync is off", remedy);
            let remedy = "set it to `on` for the writers: a crash of the server may undo the last commits, events and rows alike";
            complain(is("synchronous_commit", "off"), Severity::Note, "synchronous_commit is off", remedy);
            let found = "this server only reads: it is a replica, or was told so";
            complain(is("transaction_read_only", "on"), Severity::Problem, found, "use the URL of the primary");
            let found = "transactions are serializable by default";
            let remedy =
                "nothing, if saves run inside `transact`, which runs them again; else READ COMMITTED is enough";
            complain(serializable("default_transaction_isolation"), Severity::Note, found, remedy);
        }
        DbBackend::MySql => {
            let by_statement = is("log_bin", "ON") && is("binlog_format", "STATEMENT");
            let found = "the binary log writes statements, which InnoDB refuses at READ COMMITTED, where repairs run";
            complain(by_statement, Severity::Problem, found, "SET GLOBAL binlog_format = 'ROW' (or MIXED)");
            let is_lazy = settings.get("innodb_flush_log_at_trx_commit").is_some_and(|value| value != "1");
            let remedy = "set it to 1: a crash of the machine may undo the last commits, events and rows alike";
            complain(is_lazy, Severity::Note, "innodb_flush_log_at_trx_commit is not 1", remedy);
            let small = settings.get("max_allowed_packet").and_then(|bytes| bytes.parse().ok()).unwrap_or(u64::MAX);
            let remedy = "set max_allowed_packet to 16M or more: a save with more than that in it fails";
            complain(small < 4 << 20, Severity::Warning, "max_allowed_packet is below 4 MiB", remedy);
            let remedy = "use the address of the primary";
            complain(is("read_only", "ON"), Severity::Problem, "this server only reads", remedy);
            let found = "transactions are serializable by default";
            let remedy = "nothing, if saves run inside `transact`, which runs them again; else the default is enough";
            complain(
                serializable("tx_isolation") || serializable("transaction_isolation"),
                Severity::Note,
                found,
                remedy,
            );
        }
        _ => {
            let blocks = !is("journal_mode", "wal") && !is("journal_mode", "memory");
            let remedy = "PRAGMA journal_mode = WAL, once: the relay then reads while a save writes";
            complain(blocks, Severity::Warning, "readers and writers block each other", remedy);
        }
    }
    if findings.is_empty() {
        findings.push(good("settings", "nothing that hurts"));
    }
    findings
}

fn of_clock((ahead, exactly): (TimeDelta, Duration)) -> Finding {
    let found =
        format!("the database is {} ms ahead of this machine, ± {} ms", ahead.num_milliseconds(), exactly.as_millis());
    if ahead.abs() <= APART + TimeDelta::from_std(exactly).unwrap_or_default() {
        return good("clock", found);
    }
    let remedy = "let both follow a time server: leases and retries go by the database's clock alone, but `occurred_at`, lags \
         and what you schedule come from programs";
    bad("clock", Severity::Warning, found, remedy)
}

fn of_relays(status: &Status) -> Vec<Finding> {
    let live = status.relays.iter().filter(|relay| relay.is_live).count();
    let free = status.lanes.iter().filter(|lane| lane.relay.is_none()).count();
    let mut findings = Vec::new();
    findings.push(if live == 0 {
        let severity = if status.backlog.pending > 0 { Severity::Problem } else { Severity::Note };
        let found = format!("none runs, and {} events wait", status.backlog.pending);
        bad("relays", severity, found, "start the program that has the relay, and look why it ended")
    } else if free > 0 {
        let found = format!("{live} run, and {free} of {} lanes belong to none", status.lanes.len());
        let remedy =
            "look again after a lease (15 s unless set): if they stay free, a relay has no connection, or stops";
        bad("relays", Severity::Warning, found, remedy)
    } else {
        good("relays", format!("{live} run and hold all {} lanes", status.lanes.len()))
    });
    if let Some(oldest) = status.backlog.oldest_free.filter(|oldest| live > 0 && *oldest > SLOW) {
        let age = oldest.as_secs();
        let severity = if oldest > STUCK { Severity::Problem } else { Severity::Warning };
        let found = format!("relays run, and the oldest event waits for {age} s");
        let remedy = "look whether `outbox top` shows a backlog that shrinks. If not, the broker does not answer or refuses the login: \
             the relay's log and its `health` say which. Nothing is lost, and it goes on by itself";
        findings.push(bad("broker", severity, found, remedy));
    }
    if live > status.lanes.len() {
        let found = format!("{live} relays share {} lanes", status.lanes.len());
        findings.push(bad("relays", Severity::Warning, found, "run fewer: a relay without a lane does nothing"));
    }
    if status.backlog.quarantined > 0 {
        let found = format!("{} aggregates wait for a repair", status.backlog.quarantined);
        findings.push(bad("quarantine", Severity::Problem, found, "look at `outbox quarantine list`"));
    }
    findings
}

/// `None`: it waits behind another of them.
fn of_parked(parked: &ParkedCount) -> Option<Finding> {
    let reason = parked.reason.as_ref()?;
    let (consumer, events, age) = (&parked.consumer, parked.events, parked.oldest.as_secs());
    let found = format!("`{consumer}` has parked {events} ({reason}), the oldest for {age} s");
    let remedy = format!("look at `outbox quarantine list --consumer {consumer}`");
    // Nothing else mends these.
    let waits_for_somebody = matches!(reason, Reason::Quarantined | Reason::SequenceConflict);
    let severity = if waits_for_somebody { Severity::Problem } else { Severity::Warning };
    Some(bad("consumers", severity, found, &remedy))
}

/// It keeps the consumer still as long as it runs, and for ever if its program has ended.
fn of_rebuild(rebuild: &RebuildInfo) -> Finding {
    let RebuildInfo { consumer, replay_id, age, is_running } = rebuild;
    let found =
        format!("`{consumer}` has applied nothing for {} s: replay {replay_id} builds its state anew", age.as_secs());
    let again = "resume it with `Replay::resume_rebuild`, or begin another with `Replay::instead_of`";
    match is_running {
        Some(false) => bad("consumers", Severity::Problem, format!("{found}, and nobody runs it"), again),
        // Only the log's database knows.
        None if *age > STUCK => {
            let remedy = format!("look whether the program that does it still runs. If not, {again}");
            bad("consumers", Severity::Problem, found, &remedy)
        }
        _ => bad("consumers", Severity::Note, found, "let it come to its end"),
    }
}

async fn of_notifications(db: &DatabaseConnection) -> Result<Option<Finding>, StoreError> {
    let Some(usage) = survey::notifications(db).await? else { return Ok(None) };
    Ok(Some(if usage > 0.5 {
        let found = format!("the server's queue of notifications is full to {:.0} %", usage * 100.0);
        let remedy = "end the session that listens inside an open transaction: when the queue is full, commits fail";
        bad("notifications", Severity::Problem, found, remedy)
    } else if is_behind_pooler(db) {
        let found = "this connection is set up for a pooler, through which none arrive";
        bad("notifications", Severity::Note, found, "give relays a direct connection to listen on, or let them poll")
    } else {
        good("notifications", "the server's queue is empty enough")
    }))
}
