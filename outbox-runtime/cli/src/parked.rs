//! `outbox parked`.

use std::{
    collections::BTreeSet,
    fmt::Write as _,
    io,
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand, builder::NonEmptyStringValueParser};
use outbox_runtime::{
    Envelope,
    admin::{
        self, AdminError,
        repair::{self, Audit, Change, EventRepair, ParkedEvent, Reason, RepairFilter, Replacement, Target},
        unstable::{ParkedCount, StoredError, shell_word, spelling, tenant_of},
    },
    event::{Erased, EventDescriptor, Payload as _},
};
use sea_orm::DatabaseConnection;
use serde_json::{Value, json};
use uuid::Uuid;

use super::{
    consumers::{self, REVEAL_HINT, with_reveal_hint},
    error::{CliError, EXIT_FAILURE, error_chain},
    locked_schema, names,
    options::{DisplayArgs, ModeArgs, PageArgs, RepairArgs, example, ignored_yes},
    output::{Output, escape, format_aggregate, format_elapsed, format_time, plural, table, truncate, with_fields},
    prompt::confirm,
};

#[derive(Debug, Subcommand)]
pub(super) enum ParkedCommand {
    /// Count parked events by cause, type and error
    #[command(after_help = example("parked groups --consumer billing"))]
    Groups {
        #[command(flatten)]
        target: TargetArgs,
        #[command(flatten)]
        filter: FilterArgs,
        /// Maximum number of groups to list, largest first
        #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=1_000))]
        limit: u32,
        /// Show error messages that may quote redacted fields
        #[arg(long)]
        reveal: bool,
    },
    /// List the outbox's quarantined events, or a consumer's parked events
    #[command(after_help = example("parked list --consumer billing --event-type order.placed"))]
    List {
        #[command(flatten)]
        target: TargetArgs,
        #[command(flatten)]
        filter: FilterArgs,
        #[command(flatten)]
        page: PageArgs,
        /// Show error messages that may quote redacted fields
        #[arg(long)]
        reveal: bool,
    },
    /// Show an event's error and payload
    #[command(after_help = example(r#"parked show "$EVENT_ID" --consumer billing"#))]
    Show {
        /// ID of the event
        event_id: Uuid,
        #[command(flatten)]
        target: TargetArgs,
        #[command(flatten)]
        display: DisplayArgs,
    },
    /// Retry one event, or all quarantined events
    #[command(after_help = example("parked retry --all --consumer billing --error timeout"))]
    #[command(arg = ignored_yes())]
    Retry {
        /// ID of the event
        #[arg(required_unless_present = "all", conflicts_with_all = BULK_OPTIONS)]
        event_id: Option<Uuid>,
        /// Retry all events that match the filters, preserving the order within each aggregate
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        filter: FilterArgs,
        /// Reason to record in the audit log
        #[arg(long, default_value = "retried from the command line")]
        reason: String,
        /// Name to record in the audit log
        #[arg(long, env = "USER", hide_env_values = true, default_value = "unknown")]
        actor: String,
        #[command(flatten)]
        target: TargetArgs,
        #[command(flatten)]
        mode: ModeArgs,
    },
    /// Replace an event's payload and retry it
    #[command(after_help = example(
        r#"parked replace "$EVENT_ID" --payload fixed.json --schemas schemas --reason typo"#
    ))]
    Replace {
        /// ID of the event
        event_id: Uuid,
        #[command(flatten)]
        target: TargetArgs,
        /// JSON file with a payload of the current schema version, or `-` for standard input
        #[arg(long, value_name = "FILE")]
        payload: PathBuf,
        /// Validate against the latest locked schema in this directory; required unless the event type is linked into
        /// this program
        #[arg(long, value_name = "DIR")]
        schemas: Option<PathBuf>,
        #[command(flatten)]
        args: RepairArgs,
    },
    /// Skip one event, or all quarantined events; consumers get a marker in place of each
    #[command(after_help = example(r#"parked skip "$EVENT_ID" --consumer billing --reason "test order""#))]
    Skip {
        /// ID of the event
        #[arg(required_unless_present = "all", conflicts_with_all = BULK_OPTIONS)]
        event_id: Option<Uuid>,
        /// Skip all events that match the filters, except those that fail after they were counted
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        filter: FilterArgs,
        #[command(flatten)]
        target: TargetArgs,
        #[command(flatten)]
        args: RepairArgs,
    },
    /// Let a consumer apply an event although earlier events are missing
    #[command(after_help = example(
        r#"parked accept-gap "$EVENT_ID" --consumer billing --reason "events expired""#
    ))]
    AcceptGap {
        /// ID of the first event after the gap
        event_id: Uuid,
        /// Consumer that parked the event
        #[arg(long, value_name = "NAME")]
        consumer: String,
        #[command(flatten)]
        args: RepairArgs,
    },
    /// Remove a parked event whose sequence is wrong, without moving the consumer's position
    #[command(after_help = example(r#"parked discard "$EVENT_ID" --consumer billing --reason "wrong sequence""#))]
    Discard {
        /// ID of the event
        event_id: Uuid,
        /// Consumer that parked the event
        #[arg(long, value_name = "NAME")]
        consumer: String,
        #[command(flatten)]
        args: RepairArgs,
    },
}

impl ParkedCommand {
    pub(super) fn target(&self) -> Target<'_> {
        match self {
            Self::Groups { target, .. }
            | Self::List { target, .. }
            | Self::Show { target, .. }
            | Self::Retry { target, .. }
            | Self::Replace { target, .. }
            | Self::Skip { target, .. } => target.consumer.as_deref().map_or(Target::Outbox, Target::Consumer),
            Self::AcceptGap { consumer, .. } | Self::Discard { consumer, .. } => Target::Consumer(consumer),
        }
    }
}

#[derive(Clone, Debug, Args)]
pub(super) struct TargetArgs {
    /// Operate on this consumer's parked events instead of the outbox
    #[arg(long, value_name = "NAME")]
    consumer: Option<String>,
}

#[derive(Clone, Debug, Args)]
pub(super) struct FilterArgs {
    /// Filter by aggregate type
    #[arg(long, value_name = "NAME")]
    aggregate_type: Option<String>,
    /// Filter by tenant; omits the events of shared sequences
    #[arg(long)]
    tenant: Option<String>,
    /// Filter by event type
    #[arg(long, value_name = "TYPE")]
    event_type: Option<String>,
    /// Filter by why the events are parked; a repair of a consumer's events defaults to `quarantined`
    #[arg(long, value_parser = parse_cause)]
    cause: Option<Reason>,
    /// Filter by a part of the error message
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    error: Option<String>,
    /// Filter by an error group that `parked groups` has listed
    #[arg(long, value_name = "GROUP")]
    error_group: Option<String>,
}

impl FilterArgs {
    pub(super) fn filter(&self) -> RepairFilter<'_> {
        let mut filter = RepairFilter::default();
        filter.aggregate_type = self.aggregate_type.as_deref();
        filter.tenant = self.tenant.as_deref();
        filter.event_type = self.event_type.as_deref();
        filter.reason = self.cause.as_ref();
        filter.error = self.error.as_deref();
        filter.error_group = self.error_group.as_deref();
        filter
    }
}

const BULK_OPTIONS: [&str; 7] = ["all", "aggregate_type", "tenant", "event_type", "cause", "error", "error_group"];

fn parse_cause(text: &str) -> Result<Reason, String> {
    let reason = Reason::from_stored(&text.replace([' ', '-'], "_"));
    if Reason::ALL.contains(&reason) {
        return Ok(reason);
    }
    Err(format!("expected one of: {}", Reason::ALL.iter().map(Reason::as_str).collect::<Vec<_>>().join(", ")))
}

pub(super) async fn run(db: &DatabaseConnection, command: &ParkedCommand) -> Result<Output, CliError> {
    let consumer = match command.target() {
        Target::Consumer(name) => Some(names::check_consumer(db, name).await?),
        Target::Outbox => None,
    };
    let target = consumer.as_deref().map_or(Target::Outbox, Target::Consumer);
    match command {
        ParkedCommand::Groups { filter, limit, reveal, .. } => {
            groups(db, target, &filter.filter(), *limit, *reveal).await
        }
        ParkedCommand::List { filter, page, reveal, .. } => list(db, target, &filter.filter(), *page, *reveal).await,
        ParkedCommand::Show { event_id, display, .. } => show(db, target, *event_id, display).await,
        ParkedCommand::Retry { event_id: Some(id), actor, reason, mode, .. } => {
            retry(db, target, *id, Audit::new(actor, reason), mode.dry_run).await
        }
        ParkedCommand::Retry { all: true, filter, actor, reason, mode, .. } => {
            retry_all(db, target, &filter.filter(), Audit::new(actor, reason), mode.dry_run).await
        }
        ParkedCommand::Replace { event_id, payload, schemas, args, .. } => {
            replace(db, target, *event_id, payload, schemas.as_deref(), args).await
        }
        ParkedCommand::Skip { event_id: Some(id), args, .. } => skip(db, target, *id, args).await,
        ParkedCommand::Skip { all: true, filter, args, .. } => skip_all(db, target, &filter.filter(), args).await,
        ParkedCommand::Retry { .. } | ParkedCommand::Skip { .. } => {
            Err(CliError::Usage("specify an event ID or --all".into()))
        }
        ParkedCommand::AcceptGap { event_id, args, .. } => accept_gap(db, target, *event_id, args).await,
        ParkedCommand::Discard { event_id, args, .. } => discard(db, target, *event_id, args).await,
    }
}

async fn check_names(db: &DatabaseConnection, target: Target<'_>, filter: &RepairFilter<'_>) -> Result<(), CliError> {
    if let Some(problem) = filter.error_group.and_then(|group| spelling::of_text("error group", group)) {
        return Err(problem.into());
    }
    names::check_aggregate_type(db, target, filter.aggregate_type).await?;
    names::check_known_tenant(db, target, filter.tenant).await?;
    names::check_event_type(db, target, filter.event_type).await
}

async fn nothing_found(
    db: &DatabaseConnection,
    target: Target<'_>,
    filter: &RepairFilter<'_>,
    subcommand: &str,
) -> Result<Output, CliError> {
    check_names(db, target, filter).await?;
    let mut lines = parked_elsewhere(db, target, subcommand).await?;
    match target {
        _ if !repair::list(db, target, None, 1).await?.is_empty() => lines.insert(0, "No matching events.".to_owned()),
        // As the first line, this would suggest that the consumers need no repair either.
        Target::Outbox => lines.push("No quarantined events in the outbox.".to_owned()),
        Target::Consumer(consumer) => lines.insert(0, format!("Consumer `{consumer}` has no events awaiting repair.")),
    }
    let mut output = Output::new(lines.join("\n"), json!([]));
    output.add_hints(filter.error.and_then(|text| spelling::of_text("error text", text)));
    Ok(output)
}

/// Returns a line for each other consumer that has parked events.
async fn parked_elsewhere(
    db: &DatabaseConnection,
    target: Target<'_>,
    subcommand: &str,
) -> Result<Vec<String>, CliError> {
    let parked = admin::unstable::status(db).await?.parked;
    let consumers: BTreeSet<&str> = parked.iter().map(|count| count.consumer.as_str()).collect();
    let others = consumers.into_iter().filter(|&consumer| Target::Consumer(consumer) != target);
    Ok(others.map(|consumer| describe_parked(consumer, &parked, subcommand)).collect())
}

/// Points to the consumers' parked events if `--all` has matched nothing in the outbox.
async fn with_hint(
    db: &DatabaseConnection,
    target: Target<'_>,
    matched: u64,
    text: String,
) -> Result<String, CliError> {
    let mut lines = vec![text];
    if matched == 0 && target == Target::Outbox {
        lines.extend(parked_elsewhere(db, target, "list").await?);
    }
    Ok(lines.join("\n"))
}

/// Counts the parked events of `consumer`, and suggests the command that shows them.
fn describe_parked(consumer: &str, parked: &[ParkedCount], subcommand: &str) -> String {
    let own = parked.iter().filter(|count| count.consumer == consumer);
    let total: u64 = own.clone().map(|count| count.events).sum();
    let quarantined: u64 =
        own.filter(|count| count.reason == Some(Reason::Quarantined)).map(|count| count.events).sum();
    let dead_letters = plural(quarantined, "quarantined event", "quarantined events");
    let events = match (quarantined, total - quarantined) {
        (_, 0) => dead_letters,
        (0, others) => plural(others, "parked event", "parked events"),
        (_, others) => format!("{dead_letters} and {}", plural(others, "other parked event", "other parked events")),
    };
    let name = escape(consumer);
    let quoted = shell_word(&name);
    format!("Consumer `{name}` has {events}; run `outbox parked {subcommand} --consumer {quoted}`.")
}

/// Replaces `shown` with the redacted form of `stored`. Returns whether that hides the error.
fn redact_error(shown: &mut Option<String>, stored: Option<&StoredError>, event_type: &str) -> bool {
    let visible = stored.map(|error| error.redacted(Some(event_type)));
    let is_hidden = visible != *shown;
    *shown = visible;
    is_hidden
}

async fn groups(
    db: &DatabaseConnection,
    target: Target<'_>,
    filter: &RepairFilter<'_>,
    limit: u32,
    reveal: bool,
) -> Result<Output, CliError> {
    let mut groups = repair::groups(db, target, filter, limit).await?;
    let mut is_hidden = false;
    for group in groups.iter_mut().filter(|_| !reveal) {
        is_hidden |= redact_error(&mut group.error, group.stored_error.as_ref(), &group.event_type);
    }
    if groups.is_empty() {
        return nothing_found(db, target, filter, "groups").await;
    }
    let rows = groups.iter().map(|group| {
        vec![
            group.count.events.to_string(),
            format_elapsed(group.since),
            group.reason.to_string(),
            group.event_type.clone(),
            group.error_group.clone(),
            truncate(group.error.as_deref().unwrap_or_default(), if reveal { usize::MAX } else { 80 }),
        ]
    });
    let mut text = table(&["EVENTS", "OLDEST", "CAUSE", "TYPE", "ERROR GROUP", "EXAMPLE"], rows);
    if is_hidden {
        text.push_str(REVEAL_HINT);
    }
    if groups.len() == limit as usize {
        text.push_str("\n\nThere may be smaller groups; raise --limit or add a filter.");
    }
    let json = groups.iter().map(|group| {
        json!({
            "events": group.count.events,
            "since": format_time(group.since),
            "reason": group.reason.to_string(),
            "event_type": group.event_type,
            "error_group": group.error_group,
            "error": group.error,
        })
    });
    Ok(Output::new(text, json.collect()))
}

async fn list(
    db: &DatabaseConnection,
    target: Target<'_>,
    filter: &RepairFilter<'_>,
    page: PageArgs,
    reveal: bool,
) -> Result<Output, CliError> {
    let mut events = repair::search(db, target, filter, page.after, page.limit).await?;
    let mut is_hidden = false;
    for event in events.iter_mut().filter(|_| !reveal) {
        is_hidden |= redact_error(&mut event.error, event.stored_error.as_ref(), &event.event_type);
    }
    let Some(last) = events.last() else { return nothing_found(db, target, filter, "list").await };
    let rows = events.iter().map(|event| {
        vec![
            event.event_id.to_string(),
            format_elapsed(event.since),
            event.event_type.clone(),
            aggregate(event),
            event.attempts.to_string(),
            describe_reason(event),
            truncate(&explain(event).unwrap_or_default(), if reveal { usize::MAX } else { 60 }),
        ]
    });
    let mut text = table(&["EVENT", "AGE", "TYPE", "AGGREGATE", "ATTEMPTS", "REASON", "ERROR"], rows);
    if is_hidden {
        text.push_str(REVEAL_HINT);
    }
    if events.len() == page.limit as usize {
        let _ = write!(text, "\n\nNext page: --after {}", last.event_id);
    }
    Ok(Output::new(text, events.iter().map(to_json).collect()))
}

async fn show(
    db: &DatabaseConnection,
    target: Target<'_>,
    event_id: Uuid,
    display: &DisplayArgs,
) -> Result<Output, CliError> {
    let mut event = find(db, target, event_id).await?;
    let error =
        event.stored_error.as_ref().map(|error| locked_schema::visible_error(&event.event_type, error, display));
    event.error = error.transpose()?;
    let envelope = repair::envelope(db, target, event_id).await?;
    let headers = json!(envelope.as_ref().filter(|_| target != Target::Outbox).map(|found| &found.context.headers));
    let Envelope { event_type, schema_version, payload, .. } =
        envelope.unwrap_or_else(|| Envelope::new("", 0, Value::Null));
    let payload = locked_schema::visible_payload(&event_type, schema_version, &payload, display)?;
    let headers_line = if headers.is_null() { String::new() } else { format!("headers     {headers}\n") };
    let mut text = format!(
        "event       {event_id}\n\
         type        {} version {schema_version}\n\
         aggregate   {}, sequence {}\n\
         reason      {}\n\
         attempts    {}\n\
         since       {} ({} ago)\n\
         error       {}\n\
         {headers_line}payload\n{payload:#}",
        escape(&event.event_type),
        escape(&aggregate(&event)),
        event.aggregate_sequence,
        describe_reason(&event),
        event.attempts,
        format_time(event.since),
        format_elapsed(event.since),
        escape(explain(&event).as_deref().unwrap_or("none")),
    );
    let mut history = Value::Null;
    if let Target::Consumer(name) = target {
        let attempts = admin::unstable::attempts(db, name, event_id).await?;
        let output = consumers::history(&attempts, &|attempt| {
            locked_schema::visible_error(&attempt.event_type, &attempt.error, display)
        })?;
        let _ = write!(text, "\n\n{}", output.text);
        history = output.json;
    }
    Ok(Output::new(
        with_reveal_hint(text),
        with_fields(
            to_json(&event),
            [
                ("schema_version", schema_version.into()),
                ("headers", headers),
                ("payload", payload),
                ("history", history),
            ],
        ),
    ))
}

async fn retry(
    db: &DatabaseConnection,
    target: Target<'_>,
    event_id: Uuid,
    audit: Audit<'_>,
    dry_run: bool,
) -> Result<Output, CliError> {
    let event = find(db, target, event_id).await?;
    if let (Reason::Gap, Target::Consumer(consumer)) = (&event.reason, target) {
        let cause = explain(&event).unwrap_or_default();
        let quoted = shell_word(consumer);
        let remedy = format!(
            "resend with `outbox verify --consumer {quoted} --repair --reason TEXT`, or run \
             `outbox parked accept-gap {event_id} --consumer {quoted} --reason TEXT`; for a projection, \
             rebuild it instead"
        );
        return Err(format!("cannot retry event {event_id}: {cause}; {remedy}").into());
    }
    if dry_run {
        repair::check(db, target, event_id, &Change::Retry).await?;
    } else {
        EventRepair::new(target, event_id, Change::Retry).expect_revision(event.revision).apply(db, audit).await?;
    }
    Ok(report(target, &event, "retry", "scheduled for retry", dry_run))
}

async fn retry_all(
    db: &DatabaseConnection,
    target: Target<'_>,
    filter: &RepairFilter<'_>,
    audit: Audit<'_>,
    dry_run: bool,
) -> Result<Output, CliError> {
    check_names(db, target, filter).await?;
    let (count, verb) = if dry_run {
        (repair::count_parked(db, target, filter).await?.events, "would")
    } else {
        (repair::retry_all(db, target, filter, audit).await?, "will")
    };
    let text = format!("{} {verb} be retried.", plural(count, "event", "events"));
    Ok(Output::new(with_hint(db, target, count, text).await?, json!({ "events": count, "dry_run": dry_run })))
}

async fn skip_all(
    db: &DatabaseConnection,
    target: Target<'_>,
    filter: &RepairFilter<'_>,
    args: &RepairArgs,
) -> Result<Output, CliError> {
    args.audit().validate()?;
    check_names(db, target, filter).await?;
    let counted = repair::count_parked(db, target, filter).await?;
    let events = plural(counted.events, "event", "events");
    let dry_run = args.mode.dry_run;
    if dry_run || counted.events == 0 {
        let text = if dry_run { format!("{events} would be skipped.") } else { "No matching events.".to_owned() };
        let json = json!({ "events": counted.events, "not_skipped": 0, "errors": [], "dry_run": dry_run });
        return Ok(Output::new(with_hint(db, target, counted.events, text).await?, json));
    }
    confirm(&format!("Skip {events}? Their payloads will not be processed."), args.yes)?;
    let report = repair::skip_all(db, target, filter, counted, args.audit()).await?;
    let mut text = format!("Skipped {} of {events}.", report.skipped);
    if report.not_skipped > 0 {
        text.push_str(" The others changed after they were counted, or could not be skipped.");
    }
    let mut errors = Vec::new();
    for (event_id, error) in &report.errors {
        let error = error_chain(error);
        let _ = write!(text, "\n{event_id}: {}", escape(&error));
        errors.push(json!({ "event_id": event_id, "error": error }));
    }
    let json =
        json!({ "events": report.skipped, "not_skipped": report.not_skipped, "errors": errors, "dry_run": false });
    Ok(Output { exit_code: if report.not_skipped > 0 { EXIT_FAILURE } else { 0 }, ..Output::new(text, json) })
}

async fn replace(
    db: &DatabaseConnection,
    target: Target<'_>,
    event_id: Uuid,
    file: &Path,
    schemas: Option<&Path>,
    args: &RepairArgs,
) -> Result<Output, CliError> {
    args.audit().validate()?;
    let event = find(db, target, event_id).await?;
    let Some(stored) = repair::envelope(db, target, event_id).await? else {
        let error =
            if target == Target::Outbox { AdminError::not_in_log(event_id) } else { AdminError::corrupt(event_id) };
        return Err(error.into());
    };
    // Reject an invalid payload before prompting, and in a dry run.
    let (replacement, version) = validate(&stored.event_type, &read_payload(file)?, schemas)?;
    // Consumers would upcast an edited copy of the newer payload again. For a consumer that is not upgraded yet,
    // replacing an event with an older version is a valid repair.
    if version < stored.schema_version && event.reason != Reason::NewerVersion {
        return Err(format!(
            "cannot replace event {event_id} of version {} with a version {version} payload; use the schemas of the \
             deployed release",
            stored.schema_version
        )
        .into());
    }
    let change = Change::Replace(replacement);
    repair::check(db, target, event_id, &change).await?;
    if !args.mode.dry_run {
        confirm(&format!("Replace {} with this version {version} payload?", describe(&event)), args.yes)?;
        EventRepair::new(target, event_id, change).expect_revision(event.revision).apply(db, args.audit()).await?;
    }
    Ok(report(target, &event, "replace", "replaced", args.mode.dry_run))
}

/// Validates `payload` as the latest locked or linked version of its event type, and also returns that version.
fn validate(event_type: &str, payload: &Value, schemas: Option<&Path>) -> Result<(Replacement, u16), CliError> {
    if let Some(directory) = schemas {
        let version = locked_schema::validate(directory, event_type, payload)?;
        let locked = locked_schema::read(directory, event_type)?.remove(&version).map(|locked| locked.schema);
        return Ok((Replacement::unchecked(event_type, version, payload)?.with_schemas(locked.as_slice()), version));
    }
    let Some(version) = EventDescriptor::find(event_type).map(|linked| linked.latest_version) else {
        return Err(CliError::Usage(format!(
            "cannot validate the replacement: event type `{event_type}` is not linked into this program; pass \
             --schemas DIR to validate it against the locked schemas"
        )));
    };
    Ok((Replacement::from_json(event_type, version, payload)?, version))
}

async fn skip(
    db: &DatabaseConnection,
    target: Target<'_>,
    event_id: Uuid,
    args: &RepairArgs,
) -> Result<Output, CliError> {
    args.audit().validate()?;
    let event = find(db, target, event_id).await?;
    repair::check(db, target, event_id, &Change::Skip).await?;
    let warning = if event.event_type == Erased::TYPE {
        " Personal data may remain; fix the cause and erase the ID again."
    } else {
        ""
    };
    if !args.mode.dry_run {
        confirm(&format!("Skip {}? Its payload will not be processed.{warning}", describe(&event)), args.yes)?;
        EventRepair::new(target, event_id, Change::Skip)
            .expect_revision(event.revision)
            .apply(db, args.audit())
            .await?;
    }
    let mut output = report(target, &event, "skip", "skipped", args.mode.dry_run);
    output.text.push_str(warning);
    Ok(output)
}

async fn accept_gap(
    db: &DatabaseConnection,
    target: Target<'_>,
    event_id: Uuid,
    args: &RepairArgs,
) -> Result<Output, CliError> {
    args.audit().validate()?;
    let event = find(db, target, event_id).await?;
    repair::check(db, target, event_id, &Change::AcceptGap).await?;
    let missing = plural(event.missing_events(), "missing event", "missing events");
    if !args.mode.dry_run {
        confirm(&format!("Accept the gap before {} and give up {missing}?", describe(&event)), args.yes)?;
        EventRepair::new(target, event_id, Change::AcceptGap)
            .expect_revision(event.revision)
            .apply(db, args.audit())
            .await?;
    }
    Ok(report(target, &event, "accept_gap", &format!("unblocked by accepting the gap of {missing}"), args.mode.dry_run))
}

async fn discard(
    db: &DatabaseConnection,
    target: Target<'_>,
    event_id: Uuid,
    args: &RepairArgs,
) -> Result<Output, CliError> {
    args.audit().validate()?;
    let event = find(db, target, event_id).await?;
    repair::check(db, target, event_id, &Change::Discard).await?;
    if !args.mode.dry_run {
        confirm(&format!("Discard {}? Its payload will not be processed.", describe(&event)), args.yes)?;
        EventRepair::new(target, event_id, Change::Discard)
            .expect_revision(event.revision)
            .apply(db, args.audit())
            .await?;
    }
    Ok(report(target, &event, "discard", "discarded", args.mode.dry_run))
}

async fn find(db: &DatabaseConnection, target: Target<'_>, event_id: Uuid) -> Result<ParkedEvent, CliError> {
    if let Some(event) = repair::find(db, target, event_id).await? {
        return Ok(event);
    }
    let not_held = format!("is not quarantined or being retried; check its state with `outbox events show {event_id}`");
    let advice = match target {
        Target::Outbox => not_held.as_str(),
        Target::Consumer(_) => "is not awaiting repair; it may have been applied or be parked behind an earlier event",
    };
    let hint = consumer_hint(db, target).await?;
    Err(format!("event {event_id} {advice}{hint}").into())
}

/// Lists the other consumers with parked events, in case `--consumer` is missing or names the wrong one.
async fn consumer_hint(db: &DatabaseConnection, target: Target<'_>) -> Result<String, CliError> {
    let mut consumers: Vec<_> =
        admin::unstable::status(db).await?.parked.into_iter().map(|parked| parked.consumer).collect();
    consumers.dedup();
    consumers.retain(|consumer| Target::Consumer(consumer.as_str()) != target);
    if consumers.is_empty() {
        return Ok(String::new());
    }
    Ok(format!("; to see a consumer's parked events, pass --consumer with one of: {}", escape(&consumers.join(", "))))
}

fn read_payload(file: &Path) -> Result<Value, CliError> {
    let text = if file == Path::new("-") {
        io::read_to_string(io::stdin())?
    } else {
        std::fs::read_to_string(file).map_err(|error| format!("failed to read {}: {error}", file.display()))?
    };
    serde_json::from_str(&text).map_err(|error| CliError::from(format!("invalid JSON in {}: {error}", file.display())))
}

fn report(target: Target<'_>, event: &ParkedEvent, action: &str, outcome: &str, dry_run: bool) -> Output {
    let verb = if dry_run { "would be" } else { "was" };
    let mut text = format!("Event {} {verb} {outcome}.", escape(&describe(event)));
    // Only a discard is complete once it is stored.
    if !dry_run && action != "discard" {
        let event_id = event.event_id;
        let _ = match target {
            Target::Outbox => {
                write!(text, "\nThe repair is under way; `outbox events show {event_id}` shows its result.")
            }
            Target::Consumer(name) => {
                let quoted = shell_word(&escape(name));
                write!(
                    text,
                    "\nThe repair is under way; `outbox parked list --consumer {quoted}` lists the event until it succeeds."
                )
            }
        };
    }
    Output::new(text, json!({ "event_id": event.event_id, "action": action, "dry_run": dry_run }))
}

fn describe(event: &ParkedEvent) -> String {
    let ParkedEvent { event_id, event_type, aggregate_sequence, .. } = event;
    format!("{event_id} (`{event_type}`, sequence {aggregate_sequence} of {})", aggregate(event))
}

fn describe_reason(event: &ParkedEvent) -> String {
    if repair::is_under_way(event) { "repair under way".to_owned() } else { event.reason.to_string() }
}

fn aggregate(event: &ParkedEvent) -> String {
    let tenant = tenant_of(&event.sequence_id, &event.aggregate_id);
    format_aggregate(&event.aggregate_type, &event.aggregate_id, tenant.as_deref())
}

/// Returns the event's last error, or else a description of the condition that it is waiting for.
fn explain(event: &ParkedEvent) -> Option<String> {
    event.error.clone().or_else(|| match event.reason {
        Reason::Gap if event.last_applied_sequence.unwrap_or(0) == 0 => Some(format!(
            "{}; if the consumer needs no earlier events, set `ConsumerBuilder::join_mid_stream`",
            describe_gap(event)
        )),
        Reason::Gap => Some(describe_gap(event)),
        Reason::NewerVersion => Some(
            "will be applied automatically once the consumer is upgraded; if its handler was removed, run \
             `outbox consumers drop-type NAME TYPE --reason TEXT`"
                .to_owned(),
        ),
        Reason::SequenceConflict => Some(format!("sequence {} was already processed", event.aggregate_sequence)),
        _ => None,
    })
}

fn describe_gap(event: &ParkedEvent) -> String {
    let first = event.last_applied_sequence.unwrap_or(0).saturating_add(1);
    match event.missing_events() {
        // The gap has closed, but the consumer has not retried the event yet.
        0 => "the gap has closed and the event will be applied shortly".to_owned(),
        1 => format!("sequence {first} of its aggregate is missing"),
        _ => format!("sequences {first} to {} of its aggregate are missing", event.aggregate_sequence - 1),
    }
}

fn to_json(event: &ParkedEvent) -> Value {
    json!({
        "event_id": event.event_id,
        "event_type": event.event_type,
        "aggregate_type": event.aggregate_type,
        "aggregate_id": event.aggregate_id,
        "sequence_id": event.sequence_id,
        "aggregate_sequence": event.aggregate_sequence,
        "reason": event.reason.to_string(),
        "under_way": repair::is_under_way(event),
        "missing_events": event.missing_events(),
        "attempts": event.attempts,
        "error": explain(event),
        "since": format_time(event.since),
    })
}
