//! `outbox events`.

use std::{fmt::Write as _, io::Write};

use clap::{Subcommand, ValueEnum};
use indicatif::ProgressBar;
use outbox_runtime::{
    admin::{
        Consumption, DecodeReport, Schema, check_events,
        repair::Target,
        unstable::{
            MISSED_HEADER, StoredError, consumptions,
            events::{self, ConsumerReplacement, EventDetails, EventFilter, EventState, LoggedEvent},
            installed_schemas, redacted_error, tenant_of,
        },
    },
    event::{EventDescriptor, OrderingKey},
};
use sea_orm::DatabaseConnection;
use serde_json::{Value, json};
use uuid::Uuid;

use super::{
    error::{CliError, EXIT_PROBLEMS_FOUND},
    locked_schema::{visible_error, visible_payload},
    names,
    options::{DisplayArgs, PageArgs, example},
    output::{Output, escape, format_aggregate, format_elapsed, format_time, plural, table, truncate, with_fields},
};

#[derive(Debug, Subcommand)]
pub(super) enum EventsCommand {
    /// List events, newest first by default
    #[command(after_help = example("events list --aggregate-type order --aggregate-id 42"))]
    List {
        /// Filter by aggregate type
        #[arg(long, value_name = "NAME")]
        aggregate_type: Option<String>,
        /// Filter by aggregate ID; a tenant's aggregate also requires --tenant
        #[arg(long, value_name = "ID")]
        aggregate_id: Option<String>,
        /// Filter by tenant; may read the whole log without --aggregate-id
        #[arg(long)]
        tenant: Option<String>,
        /// Select the aggregate without a tenant, although its type now requires one
        #[arg(long, requires = "aggregate_id", conflicts_with = "tenant")]
        no_tenant: bool,
        /// Filter by event type
        #[arg(long, value_name = "TYPE")]
        event_type: Option<String>,
        /// Filter by correlation ID; may read the whole log
        #[arg(long, value_name = "ID")]
        correlation_id: Option<String>,
        /// List the events that handlers of this event have emitted; may read the whole log
        #[arg(long, value_name = "EVENT_ID")]
        caused_by: Option<Uuid>,
        /// List only unpublished events, oldest first
        #[arg(long)]
        unpublished: bool,
        /// Filter by state; implies --unpublished
        #[arg(long, value_enum)]
        state: Option<UnpublishedState>,
        #[command(flatten)]
        page: PageArgs,
    },
    /// Show an event's state, headers and payload
    #[command(after_help = example(r#"events show "$EVENT_ID" --schemas schemas"#))]
    Show {
        /// ID of the event
        event_id: Uuid,
        #[command(flatten)]
        display: DisplayArgs,
    },
    /// Check that this program can decode every logged event, timer and parked event
    #[command(after_help = example("events check --ignore order.placed@1"))]
    Check {
        /// Omit an event type, or one version of it, from the result; can be repeated
        #[arg(long, value_name = "TYPE[@VERSION]")]
        ignore: Vec<String>,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum UnpublishedState {
    /// Ready to be published
    Pending,
    /// Parked behind an earlier event of its aggregate
    Parked,
    /// Failed and will be retried
    Retrying,
    /// Needs a repair
    Quarantined,
}

pub(super) async fn run(
    db: &DatabaseConnection,
    command: &EventsCommand,
    err: &mut (dyn Write + Send),
) -> Result<Output, CliError> {
    match command {
        EventsCommand::List {
            aggregate_type,
            aggregate_id,
            tenant,
            no_tenant,
            event_type,
            correlation_id,
            caused_by,
            unpublished,
            state,
            page,
        } => {
            let state = state.map(|state| match state {
                UnpublishedState::Pending => EventState::Pending,
                UnpublishedState::Parked => EventState::Parked,
                UnpublishedState::Retrying => EventState::Retrying,
                UnpublishedState::Quarantined => EventState::Quarantined,
            });
            let mut filter = EventFilter::default();
            filter.aggregate_type = aggregate_type.as_deref();
            filter.aggregate_id = aggregate_id.as_deref();
            filter.tenant = tenant.as_deref();
            filter.without_tenant = *no_tenant;
            filter.event_type = event_type.as_deref();
            filter.correlation_id = correlation_id.as_deref();
            filter.caused_by = *caused_by;
            filter.only_unpublished = *unpublished;
            filter.state = state.as_ref();
            filter.after = page.after;
            let mut found = events::list(db, &filter, page.limit).await?;
            let may_lack_tenant = aggregate_id.is_some() && tenant.is_none() && !no_tenant;
            if may_lack_tenant {
                let types: Vec<&str> =
                    found.iter().map(|event| &*event.aggregate_type).chain(filter.aggregate_type).collect();
                names::check_tenant(db, &types).await?;
            }
            for event in &mut found {
                event.error = event.error.as_deref().map(|error| redacted_error(Some(&event.event_type), error));
            }
            if found.is_empty() {
                names::check_aggregate_type(db, Target::Outbox, aggregate_type.as_deref()).await?;
                names::check_event_type(db, Target::Outbox, event_type.as_deref()).await?;
                names::explain_empty(db, &filter, err).await?;
                if aggregate_id.is_some() && tenant.is_some() && page.after.is_none() {
                    let _ = writeln!(err, "warning: no events found; check the ID and the tenant");
                }
            }
            if omits_events_without_tenant(db, &filter).await? {
                let _ = writeln!(err, "warning: this ID also has events without a tenant; list them with --no-tenant");
            }
            Ok(list(&found, page.limit))
        }
        EventsCommand::Show { event_id, display } => match events::find(db, *event_id).await? {
            Some((mut event, stored)) => {
                let error = event.error.as_deref().map(StoredError::without_kind);
                event.error = error.map(|error| visible_error(&event.event_type, &error, display)).transpose()?;
                let superseded_in = superseding_consumers(db, &event, &stored).await?;
                let replacements = events::replacements(db, *event_id).await?;
                show(&event, &stored, &superseded_in, &replacements, display)
            }
            None => Err(format!(
                "event {event_id} is not in the log; it was never committed, or was deleted after publication"
            )
            .into()),
        },
        EventsCommand::Check { ignore } => check(db, ignore).await,
    }
}

/// Returns whether `filter` selects a tenant's aggregate whose ID was already in use before the tenants were added.
async fn omits_events_without_tenant(db: &DatabaseConnection, filter: &EventFilter<'_>) -> Result<bool, CliError> {
    if filter.tenant.is_none() || filter.aggregate_id.is_none() {
        return Ok(false);
    }
    let mut earlier = EventFilter::default();
    earlier.aggregate_type = filter.aggregate_type;
    earlier.aggregate_id = filter.aggregate_id;
    earlier.without_tenant = true;
    Ok(!events::list(db, &earlier, 1).await?.is_empty())
}

async fn check(db: &DatabaseConnection, ignore: &[String]) -> Result<Output, CliError> {
    if EventDescriptor::all().next().is_none() {
        return Err(CliError::Usage(
            "cannot check events: this program links no event types; embed `outbox_cli::Cli` in your service, and run \
             `events check` there (see \"Embedding the command line\" in the guide)"
                .into(),
        ));
    }
    let bar = ProgressBar::new(0);
    let progress = |done, total| {
        bar.set_length(total);
        bar.set_position(done);
    };
    let result = check_events(db, progress).await;
    bar.finish_and_clear();
    let mut report = result?;
    report.counts.retain(|(name, version), _| !ignore.contains(name) && !ignore.contains(&format!("{name}@{version}")));
    Ok(describe(&report))
}

fn describe(report: &DecodeReport) -> Output {
    let rows = report.counts.iter().map(|((name, version), count)| {
        let numbers = [u64::from(*version), count.events, count.timers, count.parked, count.unknown, count.failed];
        [name.clone()].into_iter().chain(numbers.iter().map(u64::to_string)).collect::<Vec<_>>()
    });
    let mut text = table(&["TYPE", "VERSION", "EVENTS", "TIMERS", "PARKED", "UNKNOWN", "FAILED"], rows);
    let failed: u64 = report.counts.values().map(|count| count.failed).sum();
    let _ = write!(text, "\n\nFound {}.", plural(failed, "failure", "failures"));
    let mut entries = Vec::new();
    for ((name, version), count) in &report.counts {
        let mut failures = Vec::new();
        for (id, error) in &count.failures {
            let _ = write!(text, "\n{}@{version} {id} {}", escape(name), escape(error));
            failures.push(json!({ "id": id, "error": error }));
        }
        entries.push(json!({
            "event_type": name,
            "schema_version": version,
            "events": count.events,
            "timers": count.timers,
            "parked": count.parked,
            "unknown": count.unknown,
            "failed": count.failed,
            "failures": failures,
        }));
    }
    if failed > 0 {
        text.push_str(
            "\n\nInspect them with `outbox events show EVENT_ID`, `outbox timers list --aggregate-id ID` or\n\
             `outbox parked show EVENT_ID --consumer NAME`.\n\
             Then fix the event type or its upcaster, and check again.",
        );
    }
    let exit_code = if report.is_ok() { 0 } else { EXIT_PROBLEMS_FOUND };
    Output { exit_code, ..Output::new(text, Value::Array(entries)) }
}

fn list(events: &[LoggedEvent], limit: u32) -> Output {
    let rows = events.iter().map(|event| {
        vec![
            event.event_id.to_string(),
            format_elapsed(event.recorded_at),
            event.event_type.clone(),
            aggregate(event),
            event.aggregate_sequence.to_string(),
            event.state.to_string(),
            event.error.as_deref().map(|error| truncate(error, 60)).unwrap_or_default(),
        ]
    });
    let mut text = table(&["EVENT", "AGE", "TYPE", "AGGREGATE", "SEQUENCE", "STATE", "ERROR"], rows);
    match events.last() {
        None => "No matching events.".clone_into(&mut text),
        Some(last) if events.len() == limit as usize => {
            let _ = write!(text, "\n\nNext page: --after {}", last.event_id);
        }
        Some(_) => {}
    }
    Output::new(text, events.iter().map(to_json).collect())
}

fn aggregate(event: &LoggedEvent) -> String {
    let tenant = tenant_of(&event.sequence_id, &event.aggregate_id);
    format_aggregate(&event.aggregate_type, &event.aggregate_id, tenant.as_deref())
}

fn to_json(event: &LoggedEvent) -> Value {
    json!({
        "event_id": event.event_id,
        "event_type": event.event_type,
        "schema_version": event.schema_version,
        "aggregate_type": event.aggregate_type,
        "aggregate_id": event.aggregate_id,
        "sequence_id": event.sequence_id,
        "aggregate_sequence": event.aggregate_sequence,
        "recorded_at": format_time(event.recorded_at),
        "state": event.state.to_string(),
        "attempts": event.attempts,
        "error": event.error,
    })
}

/// Returns the consumers in this database in which a newer occurrence has superseded the event.
async fn superseding_consumers(
    db: &DatabaseConnection,
    event: &LoggedEvent,
    stored: &EventDetails,
) -> Result<Vec<String>, CliError> {
    if stored.headers.get(MISSED_HEADER).is_none() || !installed_schemas(db).await?.contains(&Schema::Inbox) {
        return Ok(Vec::new());
    }
    let states = consumptions(db, std::slice::from_ref(event)).await?.into_values().flatten();
    Ok(states.filter(|(_, state)| *state == Consumption::Superseded).map(|(name, _)| name).collect())
}

fn show(
    event: &LoggedEvent,
    stored: &EventDetails,
    superseded_in: &[String],
    replacements: &[ConsumerReplacement],
    display: &DisplayArgs,
) -> Result<Output, CliError> {
    let payload = visible_payload(&event.event_type, event.schema_version, &stored.payload, display)?;
    let mut text = String::new();
    let mut line = |name: &str, value: &dyn std::fmt::Display| {
        let _ = writeln!(text, "{name:<12}{}", escape(&value.to_string()));
    };
    line("event", &event.event_id);
    line("type", &format_args!("{} version {}", event.event_type, event.schema_version));
    line("aggregate", &format_args!("{}, sequence {}", aggregate(event), event.aggregate_sequence));
    let key = OrderingKey { producer_id: &stored.producer_id, name: &stored.sequence_name, id: &stored.sequence_id };
    line("key", &key);
    line("emitted", &format_time(stored.occurred_at));
    line("recorded", &format_args!("{} ({} ago)", format_time(event.recorded_at), format_elapsed(event.recorded_at)));
    line("state", &event.state);
    if event.state == EventState::Published {
        if let Some(at) = stored.published_at {
            line("published", &format_time(at));
        }
    } else if event.state != EventState::Delegated {
        line("attempts", &event.attempts);
    }
    if let Some(error) = &event.error {
        line("error", error);
    }
    if !superseded_in.is_empty() {
        line("superseded", &format_args!("by a newer occurrence in {}", superseded_in.join(", ")));
    }
    let repair = stored.repair.as_ref().map(|repair| -> Result<Value, CliError> {
        let repaired_at = format_time(repair.repaired_at);
        let reason = &repair.reason;
        line("repaired", &format_args!("{} by {}, {repaired_at}: {reason}", repair.kind, repair.actor));
        let version = repair.schema_version.and_then(|version| u16::try_from(version).ok()).unwrap_or(0);
        let payload = repair.payload.as_ref().filter(|_| repair.kind == "replace");
        let payload =
            payload.map(|payload| visible_payload(&event.event_type, version, payload, display)).transpose()?;
        Ok(json!({
            "kind": repair.kind,
            "actor": repair.actor,
            "reason": reason,
            "repaired_at": repaired_at,
            "payload": payload,
        }))
    });
    let repair = repair.transpose()?;
    line("headers", &stored.headers);
    let _ = write!(text, "payload\n{payload:#}");
    if let Some(replacement) = repair.as_ref().and_then(|repair| repair.get("payload")).filter(|json| !json.is_null()) {
        let _ = write!(text, "\nreplacement\n{replacement:#}");
    }
    let mut replaced_in = Vec::new();
    for replacement in replacements {
        let output = show_replacement(replacement, display)?;
        let _ = write!(text, "\n\n{}", output.text);
        replaced_in.push(output.json);
    }
    let details = [
        ("ordering_key", key.to_string().into()),
        ("headers", stored.headers.clone()),
        ("payload", payload),
        ("repair", repair.into()),
        ("replaced_in", replaced_in.into()),
        ("superseded_in", superseded_in.into()),
    ];
    Ok(Output::new(text, with_fields(to_json(event), details)))
}

fn show_replacement(replacement: &ConsumerReplacement, display: &DisplayArgs) -> Result<Output, CliError> {
    let ConsumerReplacement { consumer, actor, reason, repaired_at, event, .. } = replacement;
    let repaired_at = format_time(*repaired_at);
    let payload = match event {
        Some(event) => visible_payload(&event.event_type, event.schema_version, &event.payload, display)?,
        None => Value::Null,
    };
    let title = escape(&format!("replaced in consumer {consumer} by {actor}, {repaired_at}: {reason}"));
    let text = format!("{title}\n{payload:#}");
    let json = json!({
        "consumer": consumer,
        "actor": actor,
        "reason": reason,
        "repaired_at": repaired_at,
        "payload": payload,
    });
    Ok(Output::new(text, json))
}
