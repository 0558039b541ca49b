//! Diagnoses problems with the database, relays and consumers, and suggests remedies.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use chrono::SecondsFormat;
use sea_orm::{DatabaseConnection, DbBackend};
use uuid::Uuid;

use super::{
    repair::Reason,
    sagas::SagaProblems,
    status::{Status, status},
};
use crate::{
    db::StoreError,
    retention::policy::is_forever,
    store::{
        cleanup::{lease::log_retention_ms, projections},
        inbox::{
            erasure::doubtful_omission,
            halts,
            instances::{ConsumerState, HEARTBEAT_TIMEOUT},
            record::{ConsumerProgress, Verdict},
            registry,
        },
        migrations::{
            Schema,
            indexes::{self, Defect, Index},
        },
        outbox::{debezium, history, local_types, owner::OTHER_BROKER},
        stats::{
            consumers::{self, ConsumerHealth, Inputs},
            doctor,
            overview::{self, FailingJob, ParkedCount, RelayInfo},
            slots::{SlotInfo, SlotState},
            subscriptions::{self, SubscriptionInfo},
            verify,
        },
    },
    telemetry::{self, format_duration, shell_word},
};

/// A publishing delay that causes a warning. A healthy relay needs milliseconds.
const SLOW_THRESHOLD: Duration = Duration::from_secs(30);
/// The delay after which publishing is considered stuck.
const STUCK_THRESHOLD: Duration = Duration::from_mins(5);
/// How long an event, a job or an index may keep failing before it is a problem. Matches `OutboxConsumerFailing`.
const FAILING_THRESHOLD: Duration = Duration::from_mins(2);
/// A replication slot is reported once it uses this fraction of its retention limit.
const MAX_SLOT_RETENTION_USAGE: f64 = 0.75;
const MAX_SLOT_LAG_BYTES: u64 = 1 << 30;
const MAX_CONSUMER_LAG: u64 = 1_000;
const MAX_PROJECTION_LAG: Duration = Duration::from_mins(5);
/// A running consumer is reported once it has kept cleanup from deleting anything for this long.
const MAX_LOG_PROTECTION: Duration = Duration::from_hours(24);
/// The number of recent events whose sequences are compared with the log.
const SEQUENCE_CHECK_EVENTS: u32 = 100_000;
const MAX_LISTED_SEQUENCES: usize = 5;
/// The growing tables that no retention applies to.
const PERMANENT_TABLES: [&str; 7] = [
    "outbox_sequences",
    "outbox_audit",
    "consumer_positions",
    "consumer_repairs",
    "consumer_erasures",
    "consumer_omissions",
    "consumer_saga_keys",
];
const AFTER_REMOVAL: &str = "If you switch the consumer back to the feed after the removal, it waits if any of its \
    events have expired, even those that it has applied";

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
    /// The area that was checked, such as `tables`, `settings` or `relays`.
    pub subject: &'static str,
    /// The severity of the condition.
    pub severity: Severity,
    /// A description of the condition.
    pub found: String,
    /// The suggested action. Empty if the check passed.
    pub remedy: String,
    /// The consumer and the ID of the parked event that causes the condition, if a single event does.
    pub parked_event: Option<(String, Uuid)>,
}

impl Finding {
    /// Describes the event at which the projection `name` is halted. Returns `None` for any other `progress`.
    pub fn for_halted_projection(name: &str, progress: &ConsumerProgress) -> Option<Self> {
        let ConsumerProgress::Halted { event_id, reason, age, is_erasure } = progress else { return None };
        let quoted = shell_word(name);
        let show = format!("`outbox parked show {event_id} --consumer {quoted} --reveal`");
        let retry = format!("`outbox parked retry {event_id} --consumer {quoted}`");
        let skip = format!("`outbox parked skip {event_id} --consumer {quoted} --reason TEXT`");
        let alternative = if *is_erasure {
            "Skipping this erasure can leave personal data in the read model until you erase the ID again".to_owned()
        } else {
            format!("To continue without the event, run {skip}")
        };
        let remedy = match reason {
            Reason::NewerVersion => format!(
                "deploy a release that handles the event's type and version; see {show}. Only if no release handles \
                 that type any more, run `outbox consumers drop-type {quoted} TYPE --reason TEXT`"
            ),
            Reason::SequenceConflict => {
                format!(
                    "check the event with {show}. If it is a duplicate, run {skip}. Otherwise rebuild the projection"
                )
            }
            Reason::Unavailable => {
                format!("find the error with {show} and restore the dependency; the event is retried automatically")
            }
            Reason::Failing => format!(
                "find the error with {show} and fix its cause; the event is retried automatically. If it is erased, \
                 check `is_erased` in the handler. If it needs table rows of an erased event that was omitted, \
                 rebuild the projection. {alternative}"
            ),
            _ => format!("find the error with {show}, fix its cause and run {retry}. {alternative}"),
        };
        let found = format!("projection `{name}` is {progress}; the event has waited for {}", format_age(*age));
        let parked_event = Some((name.to_owned(), *event_id));
        Some(Self { parked_event, ..finding("consumers", Severity::Problem, found, &remedy) })
    }
}

/// Checks the schema, indexes, privileges, sequences, server settings, relays, consumers and sagas. Changes no data.
///
/// It also looks for aggregates that were renamed without `formerly`, which reads the whole log.
/// Two notes report the disk use and the tables that retention never deletes from. On PostgreSQL, it lists the
/// roles that can read or write the tables.
///
/// # Errors
/// Returns [`StoreError`] if the database cannot be queried. Missing tables and an incompatible revision are reported
/// as findings instead.
///
/// ```
/// use outbox_runtime::{StoreError, admin::{self, unstable::Severity}};
///
/// async fn print_warnings(db: &sea_orm::DatabaseConnection) -> Result<(), StoreError> {
///     for finding in admin::unstable::examine(db).await? {
///         if finding.severity >= Severity::Warning {
///             println!("{}: {} ({})", finding.subject, finding.found, finding.remedy);
///         }
///     }
///     Ok(())
/// }
/// ```
pub async fn examine(db: &DatabaseConnection) -> Result<Vec<Finding>, StoreError> {
    let (mut findings, tables) = run_bounded_checks(db).await?;
    let mut schemas = Vec::new();
    for schema in Schema::ALL {
        // Another revision may have other indexes and columns, and is already a finding.
        if tables.contains(schema.main_table()) && StoreError::unless_denied(Box::pin(schema.check(db)).await).is_ok() {
            schemas.push(schema);
        }
    }
    if !schemas.is_empty() {
        findings.extend(Box::pin(check_indexes(db, &schemas)).await);
        findings.extend(Box::pin(check_privileges(db, &schemas)).await);
        findings.extend(Box::pin(check_access(db, &schemas)).await);
    }
    if tables.contains("outbox_pending") {
        findings.extend(Box::pin(check_local_types(db)).await);
        findings.push(check_sequences(db).await);
        let numbers = Box::pin(check_sequence_numbers(db)).await;
        // Both checks can fail for the same reason.
        if !findings.contains(&numbers) {
            findings.push(numbers);
        }
    }
    // A halt is a problem already, and so is a table that cannot be read.
    findings.extend(Box::pin(check_delayed_erasures(db)).await.unwrap_or_default());
    // If the sizes cannot be read, `status` has failed too, which is already a finding.
    findings.extend(Box::pin(check_disk(db)).await.unwrap_or_default());
    Ok(findings)
}

/// Like [`examine`], but omits indexes, privileges, the log and disk use. Its cost is independent of the log's size.
///
/// # Errors
/// Returns [`StoreError`] if the database cannot be queried.
pub async fn examine_quickly(db: &DatabaseConnection) -> Result<Vec<Finding>, StoreError> {
    Ok(run_bounded_checks(db).await?.0)
}

/// Returns the findings and the library's tables.
async fn run_bounded_checks(db: &DatabaseConnection) -> Result<(Vec<Finding>, BTreeSet<String>), StoreError> {
    let mut tables = doctor::table_names(db).await?;
    let schemas: Vec<Schema> = Schema::ALL.into_iter().filter(|schema| tables.contains(schema.main_table())).collect();
    if schemas.is_empty() {
        let found = "no outbox or inbox tables exist, or this role cannot access them";
        let remedy = "run `outbox migrate` to create them. If they are in another schema, add it to the URL: \
            `postgres://…/shop?options=-csearch_path%3Dpublic,NAME`";
        return Ok((vec![finding("tables", Severity::Problem, found, remedy)], BTreeSet::new()));
    }
    tables.retain(|table| Schema::ALL.iter().any(|schema| schema.tables().contains(&table.as_str())));

    let mut findings = Vec::new();
    let mut blocking = Vec::new();
    let mut is_copy = false;
    for schema in schemas {
        findings.extend(check_revision(db, schema).await?);
        // `check_revision` has reported why the meta table cannot be read.
        is_copy |= schema.is_copy(db).await.unwrap_or(false);
        match schema.check_settings(db).await {
            Err(StoreError::Setting { problem, remedy }) => {
                blocking.push(finding("settings", Severity::Problem, problem, remedy));
            }
            result => result?,
        }
    }
    blocking.dedup();
    if findings.is_empty() {
        findings.push(passed("tables", format!("{} present", tables.len())));
    }
    if is_copy {
        let found = "this database is marked as a copy, so services need OUTBOX_COPY and run no effects";
        let remedy = "if it is the production database, run `outbox mark-copy --undo --reason TEXT`";
        findings.push(finding("copy", Severity::Warning, found, remedy));
    }
    let settings = doctor::settings(db).await?;
    // Other findings report an inbox that cannot be read.
    if tables.contains("consumer_registry") && registry::list(db).await.is_ok_and(|all| !all.is_empty()) {
        blocking.extend(check_idle_transactions(&settings));
    }
    findings.extend(check_settings(db.get_database_backend(), &settings, blocking));

    let has_outbox = tables.contains("outbox_pending");
    let mut consumers = Vec::new();
    let mut cut_off = Vec::new();
    match status(db).await {
        Ok(status) => {
            // Other findings report an inbox that cannot be read.
            let inputs = Box::pin(consumers::inputs(db)).await.unwrap_or_default();
            let unserved = find_unserved(&status, &inputs);
            if has_outbox && (status.debezium_slot.is_none() || status.backlog.pending > 0) {
                findings.extend(check_relays(&status, &unserved));
            }
            findings.extend(check_feed(&status));
            findings.extend(check_timers(&status));
            findings.extend(status.debezium_slot.as_ref().map(check_slot));
            // The query fails on a standby.
            if has_outbox
                && let Ok(Some(connector)) = debezium::connector_state(db).await
                && !connector.has_publication
            {
                let found =
                    format!("publication `{}` was altered or dropped, so Debezium may miss events", connector.slot);
                let remedy = "stop the connector, run `outbox debezium enable` with the same slot, and start it again";
                findings.push(finding("slots", Severity::Problem, found, remedy));
            }
            findings.extend(status.consumers.iter().flat_map(check_consumer));
            findings.extend(status.parked.iter().filter_map(check_parked));
            if !status.parked.is_empty() {
                let jobs = StoreError::unless_denied(Box::pin(overview::failing_jobs(db)).await)?;
                findings.extend(jobs.iter().flatten().filter_map(check_job));
            }
            findings.extend(status.consumers.iter().filter_map(check_progress));
            findings.extend(status.consumers.iter().filter_map(check_versions));
            findings.extend(status.consumers.iter().filter_map(check_documents));
            findings.extend(status.consumers.iter().filter_map(check_projection_lag));
            for projection in status.consumers.iter().filter(|consumer| consumer.is_projection) {
                findings.extend(Box::pin(check_omissions(db, &projection.name)).await?);
            }
            findings.extend(status.consumers.iter().map(check_verification));
            findings.extend(status.sagas.iter().flat_map(check_saga));
            add_outbox_advice(&mut findings, &status, &inputs);
            if status.uses_only_feed() {
                cut_off = unserved;
            }
            consumers = status.consumers;
        }
        // Continue, because other findings usually show the cause, such as a missing table or privilege.
        Err(error) => {
            let found = format!("the tables cannot be read: {}", telemetry::chain(&error));
            findings.push(finding("relays", Severity::Problem, found, "fix the other findings, then check again"));
        }
    }
    if has_outbox {
        // Other findings show why the query fails, such as a missing table or privilege.
        let subscriptions = Box::pin(subscriptions::list(db)).await.unwrap_or_default();
        // A consumer that is cut off needs its subscription to recover, so its removal must not be suggested.
        for subscription in subscriptions.iter().filter(|subscription| !cut_off.contains(&subscription.consumer)) {
            let health = consumers.iter().find(|consumer| consumer.name == subscription.consumer);
            findings.push(check_subscription(subscription, health));
        }
        findings
            .extend(Box::pin(check_retention(db)).await.unwrap_or_else(|error| vec![not_checked("retention", &error)]));
    }
    Ok((findings, tables))
}

/// Reports the projections that keep a live process from applying its retention.
async fn check_retention(db: &DatabaseConnection) -> Result<Vec<Finding>, StoreError> {
    // Other findings report an inbox that cannot be read.
    let names = projections::keeping_log(db).await.unwrap_or_default();
    let retention_ms = if names.is_empty() { 0 } else { log_retention_ms(db).await? };
    if retention_ms == 0 || is_forever(retention_ms) {
        return Ok(Vec::new());
    }
    let describe = |name: &String| {
        let quoted = shell_word(name);
        let found = format!("projection `{name}` overrides the retention, so no events are deleted");
        let remedy = format!(
            "replace `retention` with `inbox_retention`, or deploy the projection with `allow_log_expiry`, which \
             gives up rebuilds. If it is obsolete, run `outbox consumers remove {quoted} --reason TEXT`"
        );
        finding("retention", Severity::Problem, found, &remedy)
    };
    Ok(names.iter().map(describe).collect())
}

/// Returns the consumers that read this outbox through a broker, if nothing publishes it.
fn find_unserved(status: &Status, inputs: &[Inputs]) -> Vec<String> {
    let is_published = status.debezium_slot.is_some() || status.relays.iter().any(|relay| relay.is_live);
    let Some(producer_id) = status.producer_id.as_ref().filter(|_| !is_published) else { return Vec::new() };
    inputs.iter().filter(|one| one.needs_relay_of(producer_id)).map(|one| one.consumer.clone()).collect()
}

/// Completes the remedies that verify a consumer of another database's events.
fn add_outbox_advice(findings: &mut [Finding], status: &Status, inputs: &[Inputs]) {
    let own_id = status.producer_id.as_ref().filter(|_| !status.only_consumes);
    for one in inputs.iter().filter(|one| own_id.is_none_or(|own| one.producers.iter().any(|id| id != own))) {
        let commands = ['`', ' '].map(|end| format!("verify --consumer {}{end}", shell_word(&one.consumer)));
        for finding in &mut *findings {
            if commands.iter().any(|command| finding.remedy.contains(command)) {
                finding.remedy.push_str(". Pass each producer's database to `verify` with `--outbox URL`");
            }
        }
    }
}

/// `health` is `None` if the consumer's inbox is in another database.
fn check_subscription(subscription: &SubscriptionInfo, health: Option<&ConsumerHealth>) -> Finding {
    let SubscriptionInfo { consumer, backlog, instances, protects_log_for, .. } = subscription;
    let quoted = shell_word(consumer);
    let age = subscription.oldest.unwrap_or_default();
    let mut conditions = Vec::new();
    if *backlog > 0 {
        conditions.push(format!("has a backlog of {backlog} events, the oldest from {} seconds ago", age.as_secs()));
    }
    let retention = if let Some(time) = protects_log_for {
        conditions.push(format!("has protected the whole log for {}", format_age(*time)));
        "Cleanup deletes no events until it has caught up, regardless of the retention"
    } else {
        "Cleanup keeps its unread events and all later ones, regardless of the retention"
    };
    let condition = conditions.join(", and ");
    let protection = protects_log_for.unwrap_or_default();
    if *instances == 0 && health.is_some_and(ConsumerHealth::has_left_feed) {
        let found = format!("consumer `{consumer}` has switched to a broker, but still has a subscription to the feed");
        let remedy = format!(
            "once you no longer need to roll back, run `outbox subscriptions remove {quoted} --reason TEXT`. \
             Until then, cleanup keeps all events since the switch, regardless of the retention. {AFTER_REMOVAL}"
        );
        finding("subscriptions", Severity::Warning, found, &remedy)
    } else if *instances == 0 && !health.is_some_and(is_running_unconnected) && !conditions.is_empty() {
        let severity = if age.max(protection) > STUCK_THRESHOLD { Severity::Problem } else { Severity::Warning };
        let remedy = format!(
            "start it, or run `outbox subscriptions remove {quoted} --reason TEXT` if it is obsolete or has \
             caught up on a broker. {AFTER_REMOVAL}. {retention}"
        );
        finding("subscriptions", severity, format!("consumer `{consumer}` is not running and {condition}"), &remedy)
    } else if age > STUCK_THRESHOLD || protection > MAX_LOG_PROTECTION {
        let action =
            if protects_log_for.is_some() || health.is_some_and(|health| health.is_projection || health.is_index) {
                "check its progress with `outbox consumers list`"
            } else {
                "check the consumer's health, or add instances"
            };
        let found = format!("consumer `{consumer}` {condition}");
        finding("subscriptions", Severity::Warning, found, &format!("{action}. {retention}"))
    } else {
        passed("subscriptions", format!("consumer `{consumer}` has a backlog of {backlog} events"))
    }
}

/// Returns whether the consumer is running in a state that needs no connection to its source.
///
/// A heartbeat alone is not enough: a consumer that has switched to a broker has abandoned its subscription.
fn is_running_unconnected(consumer: &ConsumerHealth) -> bool {
    match consumer.progress {
        ConsumerProgress::Halted { .. } | ConsumerProgress::Waiting { .. } | ConsumerProgress::CatchingUp { .. } => {
            !consumer.instances.is_empty()
        }
        _ => matches!(consumer.state, ConsumerState::Halted | ConsumerState::Waiting),
    }
}

fn format_age(age: Duration) -> String {
    match age.as_secs() {
        seconds @ ..120 => count(seconds, "second"),
        seconds @ ..7_200 => count(seconds / 60, "minute"),
        seconds => count(seconds / 3_600, "hour"),
    }
}

fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

fn passed(subject: &'static str, found: impl Into<String>) -> Finding {
    finding(subject, Severity::Good, found, "")
}

fn finding(subject: &'static str, severity: Severity, found: impl Into<String>, remedy: &str) -> Finding {
    Finding { subject, severity, found: found.into(), remedy: remedy.to_owned(), parked_event: None }
}

/// Returns `None` if this build can use the revision of `schema`.
async fn check_revision(db: &DatabaseConnection, schema: Schema) -> Result<Option<Finding>, StoreError> {
    let name = schema.name();
    let migrate = "run `outbox migrate` with this version of the library";
    Ok(Some(match StoreError::unless_denied(schema.check(db).await) {
        Ok(Some(())) => return Ok(None),
        Ok(None) => {
            let found = format!("this role cannot read the {name} schema revision");
            finding("tables", Severity::Note, found, "use a role with the privileges of `outbox_operator`")
        }
        Err(StoreError::Setting { .. }) => finding(
            "tables",
            Severity::Problem,
            format!("the {name} schema revision cannot be checked"),
            "fix the settings",
        ),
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

async fn check_local_types(db: &DatabaseConnection) -> Option<Finding> {
    let names = Vec::from_iter(local_types::list(db).await.ok()?);
    let found = format!("brokers get only markers for the local event types `{}`", names.join("`, `"));
    let remedy = "to publish a type, deploy it without `local` and run `outbox publish-type TYPE --reason TEXT`";
    (!names.is_empty()).then(|| finding("events", Severity::Note, found, remedy))
}

async fn check_sequences(db: &DatabaseConnection) -> Finding {
    match Box::pin(doctor::split_aggregates(db)).await {
        Ok(split) if split.is_empty() => passed("sequences", "each aggregate type has one original name"),
        Ok(split) => {
            let found = format!("aggregate types {split:?} have several original names, which splits their sequences");
            let remedy = "use the same `formerly` in every producer and in outbox_aggregates, and call `migrate` at \
                startup. Events under different original names are not ordered, and are reported while in the log";
            finding("sequences", Severity::Problem, found, remedy)
        }
        Err(error) => not_checked("sequences", &error),
    }
}

/// A missing privilege or a timeout on a large log must not hide the other findings.
fn not_checked(subject: &'static str, error: &StoreError) -> Finding {
    let found = format!("not checked: {}", telemetry::chain(error));
    finding(subject, Severity::Note, found, "check again as `outbox_operator`, without a statement timeout")
}

async fn check_sequence_numbers(db: &DatabaseConnection) -> Finding {
    let behind = match doctor::sequences_behind(db, SEQUENCE_CHECK_EVENTS).await {
        Ok(behind) => behind,
        Err(error) => return not_checked("sequences", &error),
    };
    if behind.is_empty() {
        return passed("sequences", format!("none is behind the newest {SEQUENCE_CHECK_EVENTS} events of the log"));
    }
    let names: Vec<_> = behind.iter().take(MAX_LISTED_SEQUENCES).map(|(name, id)| format!("{name}/{id}")).collect();
    let found =
        format!("found {} behind the log, including {}", count(behind.len() as u64, "sequence"), names.join(", "));
    let remedy = "saves of these aggregates fail or reuse numbers. In outbox_sequences, raise `last_sequence` to the \
        sequence's highest `aggregate_sequence` in outbox_events, or insert a missing row with that event's \
        `producer_id`. Restore these tables only together, and never insert into outbox_events directly";
    finding("sequences", Severity::Problem, found, remedy)
}

async fn check_indexes(db: &DatabaseConnection, schemas: &[Schema]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for &schema in schemas {
        match indexes::defects(db, schema).await {
            Ok(defects) => findings.extend(defects.iter().map(|(index, defect)| describe_index(index, *defect))),
            Err(error) => findings.push(not_checked("indexes", &error)),
        }
    }
    if findings.is_empty() {
        findings.push(passed("indexes", "none is missing from this role's tables"));
    }
    findings
}

fn describe_index(Index { table, name, create }: &Index, defect: Defect) -> Finding {
    let (state, remedy) = match defect {
        Defect::Missing => ("missing", format!("as the table's owner, run `{create}`")),
        Defect::Invalid => (
            "invalid",
            format!("unless it is still being built, run `REINDEX INDEX CONCURRENTLY {name}` as the table's owner"),
        ),
    };
    finding("indexes", Severity::Problem, format!("index {name} of {table} is {state}"), &remedy)
}

/// Missing privileges are only a note, because each role should have just those that it needs.
async fn check_privileges(db: &DatabaseConnection, schemas: &[Schema]) -> Option<Finding> {
    if db.get_database_backend() == DbBackend::Sqlite {
        return None;
    }
    let mut denied = Vec::new();
    for schema in schemas {
        denied.extend(match schema {
            Schema::Outbox => doctor::denied_outbox_activities(db).await,
            Schema::Inbox => doctor::denied_inbox_activities(db).await,
        });
    }
    let found = format!("this role cannot: {}", denied.join(", "));
    let remedy = "if it needs to, add the grants from \"Database privileges\" in the guide";
    (!denied.is_empty()).then(|| finding("role", Severity::Note, found, remedy))
}

/// Lists the roles that can use the tables on PostgreSQL, where default privileges give access without a `GRANT`.
async fn check_access(db: &DatabaseConnection, schemas: &[Schema]) -> Option<Finding> {
    if db.get_database_backend() != DbBackend::Postgres {
        return None;
    }
    let mut tables: Vec<&str> = Vec::new();
    for schema in schemas {
        tables.extend_from_slice(schema.tables());
        tables.extend_from_slice(schema.views());
    }
    let roles = match doctor::roles_with_access(db, &tables).await {
        Ok(roles) => roles,
        Err(error) => return Some(not_checked("access", &error)),
    };
    if roles.is_empty() {
        return Some(passed("access", "only the owner and superusers have privileges to read or write the tables"));
    }
    let readers = format_roles(roles.iter().filter_map(|(name, reads, _)| reads.then_some(name.as_deref())));
    let writers = format_roles(roles.iter().filter_map(|(name, _, writes)| writes.then_some(name.as_deref())));
    let found = format!(
        "besides the owner and superusers, some or all tables can be read by {readers}, and written by {writers}"
    );
    let remedy = "revoke any unintended access. In psql, `\\dp` shows the grants, and `\\ddp` shows the default \
        privileges that new tables get. See \"Database privileges\" in the guide";
    let severity = if roles.iter().any(|(name, ..)| name.is_none()) { Severity::Warning } else { Severity::Note };
    Some(finding("access", severity, found, remedy))
}

/// `None` stands for `PUBLIC`, which includes all other roles.
fn format_roles<'a>(roles: impl Iterator<Item = Option<&'a str>>) -> String {
    match roles.collect::<Option<Vec<_>>>() {
        None => "every role (PUBLIC)".to_owned(),
        Some(names) if names.is_empty() => "no role".to_owned(),
        Some(names) => format!("`{}`", names.join("`, `")),
    }
}

async fn check_disk(db: &DatabaseConnection) -> Result<Vec<Finding>, StoreError> {
    let mut tables = overview::tables(db).await?;
    if tables.is_empty() {
        return Ok(Vec::new());
    }
    tables.sort_by_key(|table| Reverse(table.bytes));
    let describe = |table: &overview::TableStats| match table.bytes {
        Some(bytes) => format!("{} ({})", table.name, format_size(bytes)),
        None => table.name.clone(),
    };
    let found = if db.get_database_backend() == DbBackend::Sqlite {
        format!("the database file uses {}", format_size(overview::sqlite_file_bytes(db).await?))
    } else {
        let total = format_size(tables.iter().filter_map(|table| table.bytes).sum());
        let largest: Vec<_> = tables.iter().take(3).map(describe).collect();
        format!("this role's outbox and inbox tables use {total}; the largest are {}", largest.join(", "))
    };
    let mut findings = vec![finding("disk", Severity::Note, found, "to limit growth, see \"Retention\" in the guide")];
    tables.retain(|table| PERMANENT_TABLES.contains(&table.name.as_str()));
    if !tables.is_empty() {
        let names: Vec<_> = tables.iter().map(describe).collect();
        let found = format!("retention never deletes from {}", names.join(", "));
        findings.push(finding("disk", Severity::Note, found, "allow space for every aggregate, repair and erasure"));
    }
    Ok(findings)
}

fn format_size(bytes: i64) -> String {
    if bytes < 100_000 {
        return "under 0.1 MB".to_owned();
    }
    let (tenths, unit) = if bytes < 1_000_000_000 { (bytes / 100_000, "MB") } else { (bytes / 100_000_000, "GB") };
    format!("{}.{} {unit}", tenths / 10, tenths % 10)
}

/// Reports if MariaDB or MySQL lets a frozen consumer keep its locks. Unlike PostgreSQL, they have no limit that a
/// consumer could set for its own transactions only.
fn check_idle_transactions(settings: &BTreeMap<String, String>) -> Option<Finding> {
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
fn check_settings(backend: DbBackend, settings: &BTreeMap<String, String>, mut findings: Vec<Finding>) -> Vec<Finding> {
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

/// Reports on a feed that has a relay beside it.
fn check_feed(status: &Status) -> Vec<Finding> {
    let mut findings = Vec::new();
    if status.has_relay_beside_feed && !status.uses_feed {
        let found = "the feed has no subscriptions, but still grows with every event";
        let remedy = "start a consumer of the database transport. If none is needed, deploy the service with only its \
            broker, and run `outbox retire feed --reason TEXT`";
        findings.push(finding("feed", Severity::Warning, found, remedy));
    }
    if let Some(since) = status.relay_since {
        // A replay until a rounded time would omit events.
        let since = since.to_rfc3339_opts(SecondsFormat::Micros, true);
        let found = format!("the relay publishes the events recorded since {since}; the broker may lack earlier ones");
        let remedy = format!(
            "if a consumer of the broker ran earlier, run `outbox verify --consumer NAME --repair --reason TEXT` on \
             its database, with `--outbox URL` for this one, and follow its advice; a replay cannot restore events \
             that precede a mid-stream join. If a new one needs them, start it from `Beginning`, and pass this \
             database to its `outbox` method or run \
             `outbox replay --to URL --consumer NAME --until {since}`"
        );
        findings.push(finding("feed", Severity::Note, found, &remedy));
    }
    findings
}

/// `unserved` are the consumers that wait for a relay.
fn check_relays(status: &Status, unserved: &[String]) -> Vec<Finding> {
    if status.only_consumes {
        return vec![passed("relays", "not needed, because the outbox is unused")];
    }
    let describe = |name: &String| format!("consumer `{name}` reads this outbox through a broker, but no relay runs");
    if status.uses_only_feed() && !unserved.is_empty() {
        let remedy = "switch it to the feed, and keep any subscription that it has. Or deploy `publish_to`, and run \
            `outbox verify --consumer NAME --repair --reason TEXT`. If it is obsolete, run \
            `outbox consumers remove NAME --reason TEXT`";
        return unserved.iter().map(|name| finding("relays", Severity::Problem, describe(name), remedy)).collect();
    }
    if status.uses_only_feed() {
        return vec![passed("relays", "not needed with the database transport")];
    }
    let live = status.relays.iter().filter(|relay| relay.is_live).count();
    let free = status.lanes.iter().filter(|lane| lane.relay.is_none()).count();
    let mut findings = Vec::new();
    findings.push(if live == 0 {
        let severity = if status.backlog.pending > 0 { Severity::Problem } else { Severity::Note };
        let pending = count(status.backlog.pending, "event");
        let found = format!("no relay is running, with {pending} pending");
        if status.lacks_transport {
            let found = format!("no consumer has subscribed to this outbox, with {pending} pending");
            let remedy = "start a consumer of the database transport; if one has exited, check its logs. To publish \
                to a broker instead, start a relay";
            finding("transport", severity, found, remedy)
        } else if status.has_relay_beside_feed {
            let found = format!("{found} for the broker; consumers of the feed are not affected");
            let remedy = "start a relay, or a service with `publish_to`. Cleanup keeps these events until then. If the \
                broker is no longer needed, run `outbox retire relay --discard-backlog --reason TEXT`";
            finding("relays", severity.max(Severity::Warning), found, remedy)
        } else {
            let remedy = "start a relay, or a consumer of the database transport; if one has exited, check its logs";
            finding("relays", severity, found, remedy)
        }
    } else if free > 0 {
        let found = format!("no running relay has claimed {free} of the {} lanes", status.lanes.len());
        let remedy = if status.relays.iter().all(|relay| !relay.is_live || (relay.is_standby && relay.error.is_some()))
        {
            "fix the relays' errors, which are reported separately. A relay claims lanes once it can publish"
        } else {
            "check again after one lease period (15 s by default). If lanes remain unclaimed, a relay is disconnected \
             from the database or shutting down"
        };
        finding("relays", Severity::Warning, found, remedy)
    } else {
        passed("relays", format!("{live} running, all {} lanes claimed", status.lanes.len()))
    });
    if status.has_relay_beside_feed || status.backlog.pending > 0 {
        let remedy = "start a relay, or switch the consumer to the feed";
        findings.extend(unserved.iter().map(|name| finding("relays", Severity::Warning, describe(name), remedy)));
    }
    findings.extend(status.relays.iter().filter_map(check_relay_error));
    if let Some(oldest) = status.backlog.oldest_ready.filter(|oldest| live > 0 && *oldest > SLOW_THRESHOLD) {
        let age = oldest.as_secs();
        let severity = if oldest > STUCK_THRESHOLD { Severity::Problem } else { Severity::Warning };
        let found = format!("relays are running, but the oldest ready event has been pending for {age} s");
        let remedy = "watch the backlog with `outbox top`. If it does not shrink, the broker may be unavailable or \
            rejecting the credentials; check the relay's logs and health. Publishing resumes automatically, and no \
            events are lost";
        findings.push(finding("broker", severity, found, remedy));
    }
    if live > status.lanes.len() {
        let found = format!("{live} relays share {} lanes", status.lanes.len());
        findings.push(finding("relays", Severity::Warning, found, "run at most one relay per lane"));
    }
    if status.backlog.quarantined > 0 {
        let found = format!(
            "the outbox has {} that no relay could publish",
            count(status.backlog.quarantined, "quarantined event")
        );
        findings.push(finding("quarantine", Severity::Problem, found, "run `outbox parked list`"));
    }
    findings
}

fn check_timers(status: &Status) -> Option<Finding> {
    let overdue = status.backlog.overdue_timers;
    let remedy = "run `outbox timers list`. If it shows no errors, start the service, a relay or `outbox timers run`, \
                  and look for a long transaction that has locked the aggregate. A recurring timer needs a service \
                  that declares it; if its schedule was removed, run `outbox timers cancel TIMER_ID --reason TEXT`";
    let found = format!("the outbox has {}", count(overdue, "overdue timer"));
    (overdue > 0).then(|| finding("timers", Severity::Problem, found, remedy))
}

fn check_relay_error(relay: &RelayInfo) -> Option<Finding> {
    let id = &relay.relay;
    let error = relay.error.as_ref().filter(|_| relay.is_live)?;
    Some(if let Some((identities, _)) = error.split_once(OTHER_BROKER) {
        let found = format!("relay {id} cannot publish: its broker's identity is not the recorded one");
        let remedy = format!(
            "correct this relay's broker address: {identities}{OTHER_BROKER}. If the address is right, stop the relays \
             that use another one, run `outbox reset-owner --reason TEXT`, and then recover lost events with \
             `outbox verify --consumer NAME --repair --reason TEXT`"
        );
        finding("relays", Severity::Problem, found, &remedy)
    } else if relay.is_standby {
        let remedy = "check this relay's broker address, network and credentials. It claims lanes again automatically";
        finding("relays", Severity::Warning, format!("relay {id} has left its lanes to others: {error}"), remedy)
    } else {
        let remedy = "fix the cause, and publishing resumes automatically. If only some events fail, find them with \
            `outbox events list --state retrying`";
        finding("relays", Severity::Problem, format!("relay {id} cannot publish: {error}"), remedy)
    })
}

fn check_slot(slot: &SlotInfo) -> Finding {
    let SlotInfo { name, state, lag_bytes, retained_bytes, .. } = slot;
    let lag = lag_bytes >> 20;
    let retained = retained_bytes >> 20;
    let found = format!("slot `{name}` is {state}, is {lag} MiB behind and retains {retained} MiB");
    let catch_up = "check the connector, and end long write transactions";
    match state {
        SlotState::Lost | SlotState::Missing => {
            let remedy = "drop the slot if it exists, and start the connector so that it takes a new snapshot. Cleanup \
                          is paused until then";
            finding("slots", Severity::Problem, format!("slot `{name}` is {state}"), remedy)
        }
        _ if slot.retention_usage() > MAX_SLOT_RETENTION_USAGE => {
            let found = format!("{found}, which is {:.0}% of its limit", slot.retention_usage() * 100.0);
            finding("slots", Severity::Problem, found, &format!("{catch_up}, or raise max_slot_wal_keep_size"))
        }
        SlotState::Inactive => {
            let remedy = "start the connector, or wait for its snapshot. Cleanup is paused until then";
            finding("slots", Severity::Problem, found, remedy)
        }
        SlotState::Active if *lag_bytes > MAX_SLOT_LAG_BYTES => finding("slots", Severity::Warning, found, catch_up),
        SlotState::Active if slot.headroom_bytes.is_none() => {
            let remedy = "set max_slot_wal_keep_size, so that a connector outage cannot fill the disk";
            finding("slots", Severity::Note, format!("{found}, without a limit"), remedy)
        }
        SlotState::Active => passed("slots", found),
    }
}

fn check_consumer(consumer: &ConsumerHealth) -> Vec<Finding> {
    let ConsumerHealth { name, instances, .. } = consumer;
    let mut findings = Vec::new();
    let mut report = |severity, found: String, remedy: &str| {
        findings.push(finding("consumer health", severity, format!("consumer `{name}` {found}"), remedy));
    };
    let quoted = shell_word(name);
    let check_logs = "check its last error with `outbox consumers list`, and its logs";
    if let Some(stopped_for) = consumer.stopped_for {
        // A deployment may stop the old instance before it starts the new one.
        let severity = if stopped_for < HEARTBEAT_TIMEOUT { Severity::Note } else { Severity::Problem };
        let remedy =
            format!("start it. If it is no longer needed, run `outbox consumers remove {quoted} --reason TEXT`");
        report(severity, format!("has been stopped for {} s", stopped_for.as_secs()), &remedy);
    }
    if let Some(paused_for) = consumer.paused_for {
        let remedy = format!("run `outbox consumers resume {quoted} --reason TEXT` before a broker's retention ends");
        report(Severity::Warning, format!("has been paused for {} s", paused_for.as_secs()), &remedy);
    }
    let mut started = instances.iter().filter(|instance| instance.age >= HEARTBEAT_TIMEOUT);
    if let Some(problem) = started.find_map(|instance| instance.problem.as_ref()) {
        let ready = consumer.ready_instances();
        let total = instances.len();
        let describe = |(age, error): &(Duration, String)| format!("; last error, {} s ago: {error}", age.as_secs());
        let error = consumer.last_error.as_ref().map(describe).unwrap_or_default();
        report(Severity::Warning, format!("has {ready} of {total} instances ready: {problem}{error}"), check_logs);
    }
    let lag = consumer.lag.unwrap_or(0);
    let is_blocked = matches!(consumer.state, ConsumerState::Halted | ConsumerState::Waiting);
    match consumer.state {
        ConsumerState::Stalled => {
            report(Severity::Warning, format!("is {lag} events behind and is making no progress"), check_logs);
        }
        _ if lag > MAX_CONSUMER_LAG && consumer.paused_for.is_none() && !is_blocked => {
            let remedy = if consumer.is_projection || consumer.is_index {
                "if the lag does not shrink, speed up the handlers or use batches"
            } else {
                "if the lag does not shrink, speed up the handlers, use batches or raise `concurrency`"
            };
            let cause = consumer.unbatched_reason.as_ref().map(|why| format!(" and does not batch, because {why}"));
            report(Severity::Warning, format!("is {lag} events behind{}", cause.unwrap_or_default()), remedy);
        }
        _ => {}
    }
    if consumer.has_lost_messages {
        let remedy = format!(
            "recover the events with `outbox verify --consumer {quoted} --repair --reason TEXT`, and raise the \
             broker's retention. This warning ends after an hour"
        );
        report(Severity::Warning, "has missed messages, which its broker dropped".to_owned(), &remedy);
    }
    if findings.is_empty() {
        let ready = consumer.ready_instances();
        let total = instances.len();
        findings.push(passed("consumer health", format!("consumer `{name}` has {ready} of {total} instances ready")));
    }
    findings
}

fn check_verification(consumer: &ConsumerHealth) -> Finding {
    let name = &consumer.name;
    let quoted = shell_word(name);
    let remedy = format!("run `outbox verify --consumer {quoted}`");
    let Some((last, age)) = consumer.verification.as_ref().zip(consumer.verification_age) else {
        let remedy = format!("{remedy}, or set `verify_every` on its service");
        return finding("verification", Severity::Note, format!("consumer `{name}` has not been verified"), &remedy);
    };
    let age = format_duration(Duration::from_secs(age.as_secs()));
    let found = |result: &str| format!("consumer `{name}` {result}, as of {age} ago");
    match last.verdict {
        Verdict::Complete => passed("verification", found("has lost no events")),
        Verdict::Unknown => finding("verification", Severity::Warning, found("is not known to be complete"), &remedy),
        Verdict::Lost => {
            // The events that a projection needs a rebuild for are not counted.
            let result = match last.lost {
                0 => "needed a rebuild".to_owned(),
                events => format!("has lost {}", count(events, "event")),
            };
            finding("verification", Severity::Problem, found(&result), &remedy)
        }
    }
}

/// Returns `None` for events that are only blocked by another parked event.
fn check_parked(parked: &ParkedCount) -> Option<Finding> {
    let reason = parked.reason.as_ref()?;
    let consumer = &parked.consumer;
    let events = count(parked.events, "event");
    let condition = match reason {
        Reason::Quarantined => format!("has quarantined {events}"),
        Reason::Failing => format!("is retrying {events}"),
        Reason::Unavailable => format!("cannot apply {events} until a dependency is available"),
        Reason::Gap => format!("cannot apply {events} until earlier events arrive"),
        Reason::NewerVersion => {
            format!("cannot apply {events} until it is upgraded, or a removed handler's type is dropped")
        }
        Reason::SequenceConflict => format!("has received {events} with a sequence that it has already applied"),
        other => format!("has parked {events} as {other}"),
    };
    let age = format_age(parked.oldest);
    let found = format!("consumer `{consumer}` {condition}; the oldest has waited for {age}");
    let quoted = shell_word(consumer);
    let mut remedy = format!("run `outbox parked list --consumer {quoted}`");
    if matches!(reason, Reason::Gap) {
        remedy = format!(
            "if they do not arrive, replay them or run `outbox verify --consumer {quoted} --repair --reason TEXT`. \
             To see the gaps, {remedy}"
        );
    }
    let needs_operator = matches!(reason, Reason::Quarantined | Reason::SequenceConflict);
    let keeps_failing = matches!(reason, Reason::Failing | Reason::Unavailable) && parked.oldest >= FAILING_THRESHOLD;
    let severity = if needs_operator || keeps_failing { Severity::Problem } else { Severity::Warning };
    Some(finding("consumers", severity, found, &remedy))
}

fn check_job(FailingJob { consumer, name, failing_for }: &FailingJob) -> Option<Finding> {
    let found = format!("job `{name}` of consumer `{consumer}` has been failing for {}", format_age(*failing_for));
    let remedy = format!(
        "find the error with `outbox parked list --consumer {} --reveal` and fix its cause; the job then runs \
         automatically",
        shell_word(consumer)
    );
    (*failing_for >= FAILING_THRESHOLD).then(|| finding("consumers", Severity::Problem, found, &remedy))
}

fn check_versions(consumer: &ConsumerHealth) -> Option<Finding> {
    let mismatch = consumer.mismatch.as_ref()?;
    let (problem, remedy) = mismatch.explain(&consumer.name);
    let severity =
        if mismatch.is_stuck() && !mismatch.is_owner_running { Severity::Problem } else { Severity::Warning };
    Some(finding("consumers", severity, format!("`{}`: {problem}", consumer.name), &remedy))
}

fn check_progress(consumer: &ConsumerHealth) -> Option<Finding> {
    if consumer.mismatch.as_ref().is_some_and(|mismatch| !mismatch.is_owner_running) {
        // `check_versions` reports this.
        return None;
    }
    let ConsumerHealth { name, progress, .. } = consumer;
    let mut found = format!("`{name}`: {progress}");
    let quoted = shell_word(name);
    let verify = format!("check it with `outbox verify --consumer {quoted}`");
    let rebuild = format!(
        "if none of its events have expired, rebuild the projection. Otherwise keep its data: correct it with snapshot events, or \
         repeat any missed erasures with `erase --from`. Then run \
         `outbox verify --consumer {quoted} --accept-loss --reason TEXT`"
    );
    let (severity, remedy) = match progress {
        ConsumerProgress::Halted { .. } => return Finding::for_halted_projection(name, progress),
        ConsumerProgress::Waiting { .. } => (Severity::Problem, "resolve this, because it processes nothing meanwhile"),
        ConsumerProgress::NeedsRebuild { .. } => (Severity::Problem, rebuild.as_str()),
        ConsumerProgress::Unknown { .. } => (Severity::Warning, verify.as_str()),
        ConsumerProgress::CatchingUp { .. } if consumer.lacks_reader => {
            found.push_str(", but no instance is reading its logs");
            let severity = if consumer.instances.is_empty() { Severity::Problem } else { Severity::Warning };
            (severity, "start an instance, or check its last error with `outbox consumers list`")
        }
        ConsumerProgress::CatchingUp { total: 1.., .. } | ConsumerProgress::CatchingUp { read: 1.., .. } => {
            (Severity::Note, "wait for the catch-up to finish")
        }
        ConsumerProgress::Filling { error: Some(_), .. } => {
            (Severity::Problem, "fix the cause, and the fill continues automatically")
        }
        ConsumerProgress::Filling { .. } => (Severity::Note, "wait for the fill to finish"),
        _ => return None,
    };
    Some(finding("consumers", severity, found, remedy))
}

fn check_documents(index: &ConsumerHealth) -> Option<Finding> {
    let ConsumerHealth { name, failing_documents, failing_for, .. } = index;
    let documents = match failing_documents {
        0 => failing_for.map(|_| "its documents".to_owned())?,
        number => count(*number, "document"),
    };
    let time = failing_for.map(|time| format!(" for {}", format_age(time))).unwrap_or_default();
    let found = format!("index `{name}` has failed to send {documents}{time}");
    let quoted = shell_word(name);
    let remedy = format!(
        "find the errors in its logs or with `outbox consumers documents {quoted} --reveal`, and correct the rows or \
         restore the index; the documents are retried automatically"
    );
    // Like a quarantined event, a rejected document needs an operator.
    let is_problem = index.has_rejected_documents || *failing_for >= Some(FAILING_THRESHOLD);
    Some(finding("consumers", if is_problem { Severity::Problem } else { Severity::Warning }, found, &remedy))
}

/// Counts the erasures that each halted projection has yet to apply. Scans the log if there is such a projection.
async fn check_delayed_erasures(db: &DatabaseConnection) -> Result<Vec<Finding>, StoreError> {
    let mut halted = Vec::new();
    for entry in registry::list(db).await? {
        if let Some(halt) = halts::find(db, &entry).await? {
            halted.push((entry, halt));
        }
    }
    if halted.is_empty() {
        return Ok(Vec::new());
    }
    let all = history::markers(db, chrono::DateTime::UNIX_EPOCH).await?;
    let mut findings = Vec::new();
    for (entry, halt) in halted {
        let markers: Vec<_> =
            all.iter().filter(|marker| entry.record.coverage.reads_erasures(&marker.sequence_name)).collect();
        let mut delayed = 0;
        for page in markers.chunks(500) {
            let keys: Vec<_> =
                page.iter().map(|marker| (marker.key().to_string(), marker.aggregate_sequence)).collect();
            // Unlike inbox rows, positions never expire.
            let spans = verify::spans(db, &entry.name, &keys).await?;
            for ((key, sequence), span) in keys.into_iter().zip(spans) {
                // In a filtered sequence, a marker raises the first number instead, even if it then fails.
                let is_ahead = span.is_none_or(|(first, position)| position < sequence && first <= sequence);
                delayed += u64::from(is_ahead || (key == halt.ordering_key && sequence >= halt.aggregate_sequence));
            }
        }
        if delayed > 0 {
            let found =
                format!("the halt of projection `{}` delays {} behind it", entry.name, count(delayed, "erasure"));
            let remedy = "end the halt, because the tables may keep personal data until then. If a handler rejects \
                an erased event, make it check `is_erased`";
            findings.push(finding("consumers", Severity::Problem, found, remedy));
        }
    }
    Ok(findings)
}

async fn check_omissions(db: &DatabaseConnection, name: &str) -> Result<Option<Finding>, StoreError> {
    let Some(Some(event_id)) = StoreError::unless_denied(doubtful_omission(db, name).await)? else { return Ok(None) };
    let quoted = shell_word(name);
    let found = format!("projection `{name}` has omitted the erased event {event_id}, which it failed to apply");
    let remedy = format!(
        "if that error was temporary or later events need the event's rows, fix the cause and rebuild the projection. \
         Otherwise run `outbox verify --consumer {quoted} --dismiss --event {event_id} --reason TEXT`"
    );
    Ok(Some(finding("consumers", Severity::Problem, found, &remedy)))
}

fn check_projection_lag(consumer: &ConsumerHealth) -> Option<Finding> {
    let ConsumerProgress::Live { lag: Some(lag), .. } = consumer.progress else { return None };
    let name = &consumer.name;
    let quoted = shell_word(name);
    let found = format!("{} `{name}` may lack the events of the last {}", consumer.kind(), format_age(lag));
    let remedy = format!(
        "find parked events with `outbox parked list --consumer {quoted}`, and unpublished ones with \
         `outbox status` on the producer's database. If there are none and the {} is running, {}",
        consumer.kind(),
        if consumer.is_index {
            "check its errors and the speed of `send`"
        } else {
            "speed up its handlers or use batches"
        }
    );
    (lag > MAX_PROJECTION_LAG && consumer.paused_for.is_none())
        .then(|| finding("consumer health", Severity::Warning, found, &remedy))
}

fn check_saga(SagaProblems { name, stuck, overdue }: &SagaProblems) -> impl Iterator<Item = Finding> {
    let quoted = shell_word(name);
    let problems = [
        (*stuck, "stuck", format!("run `outbox saga list --name {quoted} --stuck`")),
        (*overdue, "overdue", "check that a ready consumer runs this saga, and see `outbox saga buffered`".to_owned()),
    ];
    problems.into_iter().filter(|(number, ..)| *number > 0).map(move |(number, state, remedy)| {
        let found = format!("saga `{name}` has {}", count(number, &format!("{state} instance")));
        finding("sagas", Severity::Problem, found, &remedy)
    })
}
