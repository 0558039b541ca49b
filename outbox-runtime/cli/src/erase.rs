//! `outbox erase` and `outbox erasures`.

use std::{
    collections::BTreeSet,
    fmt::{self, Write as _},
    fs,
    path::{Path, PathBuf},
};

use clap::Args;
use outbox_runtime::{
    admin::{
        self, AdminError, Schema,
        erasure::{self, EraseOptions, ErasureReport, ErasureState},
        unstable::{events::EventFilter, shell_word, spelling},
    },
    aggregate::{Erasure, with_tenant},
    event::{AggregateDescriptor, EventDescriptor},
};
use sea_orm::DatabaseConnection;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    databases::{self, DEFAULT_CONNECTIONS},
    error::{CliError, EXIT_FAILURE, EXIT_UNKNOWN, error_chain},
    names,
    options::RepairArgs,
    output::{Output, escape, format_aggregate, format_time, plural, table},
    prompt::confirm,
};

const OUT_OF_REACH: &str = "consumers in other databases, brokers, archives, log files, backups, external services, \
                            other aggregates and shards, and the read models of removed consumers";

#[derive(Clone, Debug, Args)]
pub(super) struct EraseArgs {
    /// Aggregate type, or the name of a saga
    #[arg(required_unless_present = "from")]
    pub(super) aggregate_type: Option<String>,
    /// Aggregate ID, as shown by `events list`
    #[arg(required_unless_present = "from")]
    pub(super) aggregate_id: Option<String>,
    /// Tenant of the aggregate, if its events were saved inside `with_tenant`
    #[arg(long, conflicts_with = "from")]
    pub(super) tenant: Option<String>,
    /// Select the aggregate without a tenant, although its type now requires one
    #[arg(long, conflicts_with_all = ["from", "tenant", "partial"])]
    pub(super) no_tenant: bool,
    /// Erase the events of --tenant, and keep those of the same ID that have no tenant
    #[arg(long, conflicts_with = "from")]
    pub(super) partial: bool,
    /// Erase an ID and notify consumers even if the outbox has never seen it
    #[arg(long)]
    pub(super) force: bool,
    /// Repeat the erasures that `erasures --json` has written to this file
    #[arg(long, value_name = "FILE", conflicts_with_all = ["aggregate_type", "aggregate_id"])]
    pub(super) from: Option<PathBuf>,
    #[command(flatten)]
    pub(super) repair: RepairArgs,
}

#[derive(derive_more::Debug, Args)]
pub(super) struct ErasuresArgs {
    /// Aggregate type, or the name of a saga
    #[arg(requires = "aggregate_id")]
    pub(super) aggregate_type: Option<String>,
    /// Aggregate ID
    pub(super) aggregate_id: Option<String>,
    /// Tenant of the aggregate
    #[arg(long, requires = "aggregate_id")]
    pub(super) tenant: Option<String>,
    /// Select the aggregate without a tenant, although its type now requires one
    #[arg(long, requires = "aggregate_id", conflicts_with = "tenant")]
    pub(super) no_tenant: bool,
    /// Database URL of consumers; can be repeated, and defaults to the producer's database
    #[arg(long = "inbox", value_name = "URL", requires = "aggregate_id")]
    #[debug(skip)]
    pub(super) inboxes: Vec<String>,
}

/// An entry in the output of `outbox erasures --json`.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Target {
    aggregate_type: String,
    aggregate_id: String,
    tenant: Option<String>,
}

impl Target {
    /// Returns an error with `message` and any misspelling of this target.
    async fn not_found(&self, db: &DatabaseConnection, message: String) -> CliError {
        let mut filter = EventFilter::default();
        filter.aggregate_type = Some(&self.aggregate_type);
        filter.aggregate_id = Some(&self.aggregate_id);
        filter.tenant = self.tenant.as_deref();
        names::with_causes(message, spelling::of_events(db, &filter).await.unwrap_or_default())
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&escape(&format_aggregate(&self.aggregate_type, &self.aggregate_id, self.tenant.as_deref())))
    }
}

/// The combined result of erasing several targets.
#[derive(Default)]
struct Summary<'a> {
    aggregates: u64,
    total: Erasure,
    unknown: Vec<&'a Target>,
    running_sagas: Vec<&'a Target>,
}

impl Summary<'_> {
    fn subject(&self) -> String {
        let events = plural(self.total.events, "event", "events");
        format!("{} with {events} in the log", plural(self.aggregates, "aggregate", "aggregates"))
    }

    /// `report` is the command that shows the progress of the erasure.
    fn output(&self, dry_run: bool, report: &str) -> Output {
        let mut lines = vec![format!("{} {}.", if dry_run { "Would erase" } else { "Erased" }, self.subject())];
        lines.extend(describe_fields(&self.total));
        lines.extend(self.unknown.iter().map(|target| format!("Unknown to this outbox: {target}")));
        lines.extend(
            self.running_sagas
                .iter()
                .map(|target| format!("Not erased, because it is running or has buffered events: {target}")),
        );
        if !self.total.markers.is_empty() {
            lines.push(format!("Run {report} to see which consumers have cleared their copies."));
        }
        let json = json!({
            "aggregates": self.aggregates, "events": self.total.events, "dry_run": dry_run,
            "cleared": self.total.cleared, "unchanged": self.total.unchanged,
            "unknown": self.unknown, "running_sagas": self.running_sagas,
        });
        let exit_code = if self.running_sagas.is_empty() { 0 } else { EXIT_FAILURE };
        Output { exit_code, ..Output::new(lines.join("\n"), json) }
    }
}

pub(super) async fn run(db: &DatabaseConnection, args: &EraseArgs) -> Result<Output, CliError> {
    let EraseArgs { aggregate_type, aggregate_id, tenant, force, from, repair, .. } = args;
    repair.audit().validate()?;
    if args.partial && tenant.is_none() {
        let message = "--partial requires --tenant; to erase events that were saved without one, pass --no-tenant";
        return Err(CliError::Usage(message.into()));
    }
    // Lock files cannot tell which erased values the event types decode.
    if EventDescriptor::all().next().is_none() && AggregateDescriptor::all().next().is_none() {
        return Err(CliError::Usage(
            "cannot erase: this program links no event types; embed `outbox_cli::Cli` in the service that defines \
             them, and run `erase` there (see \"Embedding the command line\" in the guide)"
                .into(),
        ));
    }
    let targets = match (aggregate_type.clone().zip(aggregate_id.clone()), from) {
        (Some((aggregate_type, aggregate_id)), _) => {
            BTreeSet::from([Target { aggregate_type, aggregate_id, tenant: tenant.clone() }])
        }
        (None, Some(file)) => read(file)?,
        (None, None) => return Err(CliError::Usage("pass an aggregate type and ID, or --from".into())),
    };
    // Checking every aggregate first keeps an unknown event from interrupting a list.
    let planned = erase_all(db, &targets, args, true).await?;
    if let Some(target) = planned.unknown.first().filter(|_| from.is_none() && !*force) {
        let remedy = "check the ID and the tenant; for a row without events, pass --force to notify the consumers";
        let message = format!("cannot erase {target}: this outbox has no record of it; {remedy}");
        return Err(target.not_found(db, message).await);
    }
    let report = if args.no_tenant {
        "`outbox erasures TYPE ID --no-tenant`"
    } else if targets.iter().any(|target| target.tenant.is_some()) {
        "`outbox erasures TYPE ID --tenant TENANT`"
    } else {
        "`outbox erasures TYPE ID`"
    };
    if repair.mode.dry_run {
        return Ok(planned.output(true, report));
    }
    confirm(&format!("Permanently erase {}?", planned.subject()), repair.yes)?;
    let erased = erase_all(db, &targets, args, false).await?;
    Ok(erased.output(false, report))
}

async fn erase_all<'a>(
    db: &DatabaseConnection,
    targets: &'a BTreeSet<Target>,
    args: &EraseArgs,
    dry_run: bool,
) -> Result<Summary<'a>, CliError> {
    // Each exported entry stands for the events of one tenant, or for those without one.
    let options =
        EraseOptions { partial: args.partial || args.no_tenant || args.from.is_some(), force: args.force, dry_run };
    let mut summary = Summary::default();
    for target in targets {
        let name = target.aggregate_type.as_str();
        let id = target.aggregate_id.as_str();
        let erasing = erasure::erase(db, name, id, args.repair.audit(), options);
        let result = match target.tenant.clone() {
            Some(tenant) => with_tenant(tenant, erasing).await,
            None => erasing.await,
        };
        match result {
            Ok(erased) => {
                summary.aggregates += 1;
                summary.unknown.extend((!erased.is_known).then_some(target));
                summary.total.events += erased.events;
                summary.total.markers.extend(erased.markers);
                summary.total.unchanged.extend(erased.unchanged);
                for (event_type, fields) in erased.cleared {
                    summary.total.cleared.entry(event_type).or_default().extend(fields);
                }
            }
            Err(AdminError::InUse(_)) if args.from.is_some() => summary.running_sagas.push(target),
            Err(error) if dry_run => return Err(error.into()),
            Err(error) => {
                let done = summary.aggregates;
                let count = targets.len();
                return Err(format!("erased {done} of {count} aggregates: {}", error_chain(&error)).into());
            }
        }
    }
    summary.total.unchanged.retain(|event_type| !summary.total.cleared.contains_key(event_type));
    Ok(summary)
}

fn describe_fields(erasure: &Erasure) -> Vec<String> {
    let cleared = erasure.cleared.iter().map(|(name, fields)| format!("Cleared in {}: {}", escape(name), join(fields)));
    cleared.chain([format!("Unchanged event types: {}", join(&erasure.unchanged))]).collect()
}

fn join<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    let names: Vec<&str> = names.into_iter().map(String::as_str).collect();
    if names.is_empty() { "none".to_owned() } else { escape(&names.join(", ")) }
}

fn read(file: &Path) -> Result<BTreeSet<Target>, CliError> {
    let invalid = |problem: String| CliError::Usage(format!("cannot read {}: {problem}", file.display()));
    let text = fs::read_to_string(file).map_err(|error| invalid(error.to_string()))?;
    serde_json::from_str(&text)
        .map_err(|error| invalid(format!("{error}; expected the output of `outbox erasures --json`")))
}

pub(super) async fn report(db: &DatabaseConnection, args: &ErasuresArgs) -> Result<Output, CliError> {
    let (Some(name), Some(id)) = (&args.aggregate_type, &args.aggregate_id) else { return list(db).await };
    if args.tenant.is_none() && !args.no_tenant {
        names::check_tenant(db, &[name]).await?;
    }
    let target = Target { aggregate_type: name.clone(), aggregate_id: id.clone(), tenant: args.tenant.clone() };
    let mut inboxes = Vec::new();
    for url in databases::split_urls(&args.inboxes) {
        inboxes.push(databases::connect(databases::options(url, DEFAULT_CONNECTIONS)).await?);
    }
    if inboxes.is_empty() && admin::unstable::installed_schemas(db).await?.contains(&Schema::Inbox) {
        inboxes.push(db.clone());
    }
    let reports = erasure::history(db, name, id, args.tenant.as_deref(), &inboxes).await?;
    let Some(newest) = reports.last() else {
        let message = format!("{target} has not been erased in this outbox; check the ID and the tenant");
        return Err(target.not_found(db, message).await);
    };
    let (sections, entries): (Vec<String>, Vec<Value>) =
        reports.iter().enumerate().map(|(index, report)| describe(report, index + 1 == reports.len())).unzip();
    let examined: Vec<String> = inboxes.iter().map(admin::unstable::database_name).collect();
    let unexamined = &newest.unexamined;
    let mut text = format!("Erasure of {target}\n\n{}\n\nInboxes examined: {}", sections.join("\n\n"), join(&examined));
    if newest.entry.erasure.markers.is_empty() && !newest.entry.erasure.is_known {
        text.push_str("\nNothing was erased; check the ID, the tenant and the database");
    } else if !unexamined.is_empty() {
        let _ = write!(text, "\nConsumers not examined: {}; add --inbox with their databases", join(unexamined));
    } else if newest.consumers.is_empty() && !newest.entry.erasure.markers.is_empty() {
        text.push_str("\nNo consumer was examined; add --inbox with the databases of the consumers");
    }
    let _ = write!(text, "\nNot covered: {OUT_OF_REACH}");
    let json = json!({
        "aggregate_type": name, "aggregate_id": id, "tenant": args.tenant, "erasures": entries, "inboxes": examined,
        "not_examined": unexamined, "not_covered": OUT_OF_REACH, "is_finished": newest.is_finished(),
    });
    Ok(Output { exit_code: if newest.is_finished() { 0 } else { EXIT_UNKNOWN }, ..Output::new(text, json) })
}

fn describe(report: &ErasureReport, is_newest: bool) -> (String, Value) {
    let entry = &report.entry;
    let erasure = &report.entry.erasure;
    let time = format_time(entry.erased_at);
    let mut lines = vec![format!("Erased at {time} by {}: {}", entry.actor, entry.reason)];
    lines.push(format!("Events in the log: {}", erasure.events));
    lines.extend(describe_fields(erasure));
    if !erasure.is_known {
        lines.push("The ID was unknown to this outbox. If it had events, check the ID and the tenant.".to_owned());
    }
    if erasure.markers.is_empty() {
        lines.push("No consumer was notified, because this outbox did not own the sequence.".to_owned());
    }
    lines.extend(report.unpublished.iter().map(|marker| format!("Not yet published: `outbox.erased` {marker}")));
    if report.has_later_values {
        lines.push("A later `outbox.changed` has values of this aggregate; erase the ID again".to_owned());
    }
    if let Some(newest) = report.newest_response {
        lines.push(format!("Calls of `transact_once` up to {} may have stored the data", format_time(newest)));
        lines.push("  a service or relay clears it after 25 hours by default; if it remains, check its log".to_owned());
    }
    let mut consumers = Vec::new();
    for found in &report.consumers {
        let state = match found.state {
            None => "does_not_read",
            Some(ErasureState::NotReceived) => "not_received",
            Some(ErasureState::Parked) => "parked",
            Some(ErasureState::Skipped) => "skipped",
            Some(ErasureState::Unconfirmed) => "unconfirmed",
            Some(ErasureState::Erasing) => "erasing",
            Some(ErasureState::Finished) => "finished",
            Some(_) => "unknown",
        };
        let shown = if found.needs_handler && found.state == Some(ErasureState::Finished) {
            "needs a handler".to_owned()
        } else {
            state.replace('_', " ")
        };
        lines.push(format!("Consumer {} in {}: {shown}", found.consumer, found.database));
        if found.needs_handler {
            let fix = "add a handler for `Erased`, or call `stores_no_personal_data()` on its builder";
            lines.push(format!("  may keep the erased values; {fix}"));
        }
        if found.state == Some(ErasureState::Parked) {
            let quoted = shell_word(&found.consumer);
            lines.push(format!(
                "  outbox.erased is parked, or waits behind the event at which a projection is halted; run \
                 `outbox parked list --consumer {quoted}` on that database"
            ));
        }
        if matches!(found.state, Some(ErasureState::Unconfirmed | ErasureState::Skipped)) {
            let advice = if is_newest { "erase the ID again" } else { "see the newest erasure below" };
            lines.push(format!("  its handler for outbox.erased may not have run; {advice}"));
        }
        for omission in &found.omissions {
            let part = if omission.only_effects { "the effects of " } else { "" };
            let doubt = if omission.in_doubt { "; an earlier call may have taken effect" } else { "" };
            lines.push(format!("  omitted {part}{} {}{doubt}", omission.event_type, omission.event_id));
        }
        consumers.push(json!({
            "consumer": found.consumer, "database": found.database, "state": state, "omissions": found.omissions,
            "has_handler": found.has_handler, "needs_handler": found.needs_handler,
        }));
    }
    let json = json!({
        "erased_at": time, "actor": entry.actor, "reason": entry.reason, "is_known": erasure.is_known,
        "events": erasure.events, "cleared": erasure.cleared, "unchanged": erasure.unchanged,
        "markers": erasure.markers, "unpublished": report.unpublished, "consumers": consumers,
        "newest_response": report.newest_response.map(format_time),
    });
    (lines.iter().map(String::as_str).map(escape).collect::<Vec<_>>().join("\n"), json)
}

async fn list(db: &DatabaseConnection) -> Result<Output, CliError> {
    let mut rows = Vec::new();
    let mut entries = Vec::new();
    for erased in erasure::list(db).await? {
        let time = format_time(erased.erased_at);
        entries.push(json!({
            "aggregate_type": erased.aggregate_type, "aggregate_id": erased.aggregate_id, "tenant": erased.tenant,
            "erased_at": time,
        }));
        rows.push(vec![time, erased.aggregate_type, erased.aggregate_id, erased.tenant.unwrap_or_default()]);
    }
    let text =
        if rows.is_empty() { "No erasures.".to_owned() } else { table(&["ERASED", "AGGREGATE", "ID", "TENANT"], rows) };
    Ok(Output::new(text, entries.into()))
}
