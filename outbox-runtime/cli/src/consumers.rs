//! `outbox consumers`.

use std::{fmt::Write as _, time::Duration};

use clap::{Args, Subcommand};
use indicatif::ProgressBar;
use outbox_runtime::{
    admin::{
        self, AdminError, ConsumerHealth, ConsumerProgress, RebuildError, RebuildReport, Schema,
        repair::Audit,
        unstable::{Finding, InboxPolicy, ParkedCount, ResetPositions, shell_word},
    },
    transport::StartFrom,
};
use sea_orm::DatabaseConnection;
use serde_json::{Value, json};
use uuid::Uuid;

use super::{
    databases::{self, DEFAULT_CONNECTIONS},
    error::CliError,
    names,
    options::{RepairArgs, example},
    output::{Output, escape, format_age, format_time, plural, table, with_fields},
    prompt::confirm,
};

pub(super) const REVEAL_HINT: &str = "\n\nSome errors may quote redacted fields. Add --reveal to show them.";
/// Starts the form of an error that hides its text.
const REDACTED_ERROR: &str = "[redacted: error group ";

#[derive(derive_more::Debug, Subcommand)]
pub(super) enum ConsumersCommand {
    /// List consumers and projections with their state, progress, lag and last error
    #[command(after_help = example("consumers list"))]
    List,
    /// Show a consumer's latest failed attempts at an event, even after a successful retry
    #[command(after_help = example(r#"consumers attempts billing "$EVENT_ID""#))]
    Attempts {
        /// Name of the consumer
        name: String,
        /// ID of the event
        event_id: Uuid,
        /// Show error messages that may quote redacted fields
        #[arg(long)]
        reveal: bool,
    },
    /// List the documents that an index has failed to send
    #[command(after_help = example("consumers documents search --reveal"))]
    Documents {
        /// Name of the index
        name: String,
        /// Maximum number of documents to list, starting with the most attempts
        #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
        limit: u32,
        /// Show error messages, which may quote the documents
        #[arg(long)]
        reveal: bool,
    },
    /// Stop a consumer from processing events, even after a restart
    #[command(after_help = example(r#"consumers pause billing --reason "provider maintenance""#))]
    Pause(ConsumerArgs),
    /// End a consumer's pause
    #[command(after_help = example(r#"consumers resume billing --reason "maintenance ended""#))]
    Resume(ConsumerArgs),
    /// Give a waiting consumer its start
    #[command(after_help = example(r#"consumers start billing --from now --reason "older orders are billed""#))]
    Start {
        #[command(flatten)]
        consumer: ConsumerArgs,
        /// `beginning`, `now` or a time such as 2026-01-31T12:00:00Z; earlier events are never processed
        #[arg(long, value_name = "START", value_parser = parse_start)]
        from: StartFrom,
    },
    /// Stop parking the events of a type whose handler was removed
    #[command(after_help = example(r#"consumers drop-type billing order.viewed --reason "handler removed""#))]
    DropType {
        #[command(flatten)]
        consumer: ConsumerArgs,
        /// Event type, such as order.placed
        event_type: String,
    },
    /// Make a running instance clear a projection and apply its events again
    #[command(after_help = example(r#"consumers rebuild revenue --reason "release rolled back""#))]
    Rebuild {
        #[command(flatten)]
        consumer: ConsumerArgs,
        /// Rebuild although the logs lack events, which permanently deletes the data that came from them
        #[arg(long)]
        accept_partial_history: bool,
        /// Apply skipped and replaced events in their original form, also in later rebuilds
        #[arg(long)]
        forget_repairs: bool,
        /// Return once the request is stored
        #[arg(long)]
        no_wait: bool,
    },
    /// Give a projection's tables to its running version without a rebuild
    #[command(after_help = example(r#"consumers keep-tables revenue --reason "old events have expired""#))]
    KeepTables(ConsumerArgs),
    /// Make an index send the documents of all rows again
    #[command(after_help = example(r#"consumers fill search --reason "rows were imported without events""#))]
    Fill(ConsumerArgs),
    /// Remove a stopped consumer and its subscription to the database transport
    #[command(after_help = example(r#"consumers remove billing --reason "service retired""#))]
    Remove {
        #[command(flatten)]
        consumer: ConsumerArgs,
        /// Also delete its inbox, so that a later consumer of this name is new (always done for an external index)
        #[arg(long)]
        delete_inbox: bool,
    },
    /// Lower a consumer's positions after a producer has lost commits
    #[command(after_help = example(r#"consumers reset-positions billing --reason "producer restored" --dry-run"#))]
    ResetPositions {
        #[command(flatten)]
        consumer: ConsumerArgs,
        /// Database URL of a producer, not of a replica; can be repeated, and defaults to the consumer's database
        #[arg(long = "outbox", value_name = "URL")]
        #[debug(skip)]
        outboxes: Vec<String>,
    },
}

#[derive(Debug, Args)]
pub(super) struct ConsumerArgs {
    /// Name of the consumer
    pub(super) name: String,
    #[command(flatten)]
    pub(super) args: RepairArgs,
}

fn parse_start(text: &str) -> Result<StartFrom, &'static str> {
    match (text, text.parse()) {
        ("beginning", _) => Ok(StartFrom::Beginning),
        ("now", _) => Ok(StartFrom::Now),
        (_, Ok(time)) => Ok(StartFrom::At(time)),
        _ => Err("expected `beginning`, `now` or a time such as 2026-01-31T12:00:00Z"),
    }
}

pub(super) async fn run(db: &DatabaseConnection, command: &ConsumersCommand) -> Result<Output, CliError> {
    use ConsumersCommand::{
        Attempts, Documents, DropType, Fill, KeepTables, List, Pause, Rebuild, Remove, Resume, Start,
    };

    let consumers = admin::consumer_health(db).await?;
    let (action, ConsumerArgs { name, args }) = match command {
        List if consumers.is_empty() => return Ok(Output::new("No consumers.", json!([]))),
        // The status also reads the outbox, which a consumer's role may be unable to do.
        List => return Ok(list(&consumers, &admin::unstable::status(db).await.unwrap_or_default().parked)),
        Attempts { name, event_id, reveal } => return attempts(db, name, *event_id, *reveal).await,
        Documents { name, limit, reveal } => return documents(db, name, *limit, *reveal).await,
        Pause(consumer) => ("pause", consumer),
        Resume(consumer) => ("resume", consumer),
        Start { consumer, .. } => ("start", consumer),
        DropType { consumer, .. } => ("drop_type", consumer),
        Rebuild { consumer, .. } => ("rebuild", consumer),
        KeepTables(consumer) => ("keep_tables", consumer),
        Fill(consumer) => ("fill", consumer),
        Remove { consumer, .. } => ("remove", consumer),
        ConsumersCommand::ResetPositions { consumer, .. } => ("reset_positions", consumer),
    };
    let audit = args.audit();
    audit.validate()?;
    let name = names::check_consumer(db, name).await?;
    check_applies(command, &name, consumers.iter().find(|consumer| consumer.name == name))?;
    let plan = describe(command, action, &name);
    let json = json!({ "consumer": name, "action": action, "dry_run": args.mode.dry_run });
    if args.mode.dry_run {
        if matches!(command, Remove { delete_inbox: false, .. }) {
            InboxPolicy::Keep.check(db, &name).await?;
        }
        return Ok(Output::new(format!("Would {plan}."), json));
    }
    confirm(&format!("Really {plan}?"), args.yes)?;
    let (is_changed, result) = match command {
        Pause(_) => (
            admin::unstable::pause_consumer(db, &name, audit).await?,
            "is paused. Its instances notice within about two seconds, and running handlers finish",
        ),
        List | Attempts { .. } | Documents { .. } => (false, ""),
        Resume(_) => (admin::unstable::resume_consumer(db, &name, audit).await?, "is resumed"),
        Start { from, .. } => {
            admin::unstable::start_consumer(db, &name, *from, audit).await?;
            let was_waiting = consumers
                .iter()
                .any(|found| found.name == name && matches!(found.progress, ConsumerProgress::Waiting { .. }));
            let result = if was_waiting { "has its start" } else { "was not waiting, and already has this start" };
            return Ok(Output::new(format!("Consumer `{name}` {result}."), json));
        }
        DropType { event_type, .. } => {
            let Some(parked) = admin::unstable::drop_event_type(db, &name, event_type, audit).await? else {
                let message = format!("cannot drop `{event_type}`: consumer `{name}` does not handle this type");
                let cause = admin::unstable::spelling::of_event_type(db, Some(event_type.as_str())).await?;
                return Err(names::with_causes(message, cause));
            };
            let events = plural(parked, "parked event", "parked events");
            let text = format!("Consumer `{name}` no longer needs a handler for this type, which has {events}.");
            return Ok(Output::new(text, with_fields(json, [("changed", true.into()), ("parked", parked.into())])));
        }
        Rebuild { accept_partial_history, forget_repairs, no_wait, .. } => {
            let request = admin::Rebuild::new(&name)
                .accept_partial_history(*accept_partial_history)
                .forget_repairs(*forget_repairs);
            if !no_wait {
                return rebuild(db, &name, &request, audit, json).await;
            }
            request.request(db, audit).await?;
            (true, "has a rebuild requested. Follow it with `outbox consumers list`")
        }
        KeepTables(_) => {
            (admin::unstable::keep_tables(db, &name, audit).await?, "keeps its tables for the running version")
        }
        Fill(_) => {
            admin::fill_index(db, &name, audit).await?;
            (true, "has a fill requested. Follow it with `outbox consumers list`")
        }
        Remove { delete_inbox, .. } => {
            let inbox = if *delete_inbox { InboxPolicy::Delete } else { InboxPolicy::Keep };
            admin::unstable::remove_consumer(db, &name, inbox, audit).await?;
            (true, "is removed")
        }
        ConsumersCommand::ResetPositions { outboxes, .. } => {
            let logs = open_logs(db, outboxes).await?;
            let ResetPositions { positions, discarded, .. } =
                admin::unstable::reset_positions(db, &name, &logs, audit).await?;
            let events = plural(discarded, "parked event", "parked events");
            let text = format!("Lowered {} and discarded {events}.", plural(positions, "position", "positions"));
            let counts = [("positions", positions.into()), ("discarded", discarded.into())];
            return Ok(Output::new(text, with_fields(json, counts)));
        }
    };
    let text = if is_changed {
        format!("Consumer `{name}` {result}.")
    } else if matches!(command, KeepTables(_)) {
        "The running version already owns the tables.".to_owned()
    } else {
        format!("Nothing to {action}.")
    };
    Ok(Output::new(text, with_fields(json, [("changed", is_changed.into())])))
}

/// Refuses a command that does not apply to the consumer, so that a dry run fails too.
fn check_applies(command: &ConsumersCommand, name: &str, found: Option<&ConsumerHealth>) -> Result<(), AdminError> {
    use ConsumersCommand::{Fill, Pause, Remove, Resume, Start};

    match (command, found) {
        (Pause(_) | Resume(_), None) => Err(AdminError::unknown_consumer(name)),
        // The removal itself first asks a quiet instance whether it is alive.
        (Remove { consumer, .. }, Some(found)) if consumer.args.mode.dry_run && !found.instances.is_empty() => {
            Err(AdminError::consumer_running(name))
        }
        (Start { .. } | ConsumersCommand::ResetPositions { .. }, Some(found)) if found.is_projection => {
            Err(AdminError::not_for_projection(name))
        }
        (Fill(_), Some(found)) if !found.is_index => Err(AdminError::not_an_index(name)),
        _ => Ok(()),
    }
}

fn describe(command: &ConsumersCommand, action: &str, name: &str) -> String {
    use ConsumersCommand::{DropType, Fill, KeepTables, Rebuild, Remove, Start};

    const DURING_REBUILD: &str =
        "queries see the old rows if one transaction suffices, and otherwise incomplete tables";

    match command {
        Start { from: StartFrom::At(time), .. } => format!("start consumer `{name}` at {}", format_time(*time)),
        Start { from: StartFrom::Now, .. } => format!("start consumer `{name}` now, excluding all earlier events"),
        Start { .. } => format!("start consumer `{name}` at the beginning, processing all earlier events"),
        DropType { event_type, .. } => format!("let consumer `{name}` ignore `{event_type}` events"),
        Rebuild { accept_partial_history: true, .. } => {
            format!("rebuild projection `{name}` ({DURING_REBUILD}), losing the data of events that its logs lack")
        }
        Rebuild { .. } => format!("rebuild projection `{name}` ({DURING_REBUILD})"),
        KeepTables(_) => format!("give the tables of projection `{name}` to its running version without a rebuild"),
        Fill(_) => format!("send all documents of index `{name}` again"),
        Remove { delete_inbox: true, .. } => format!("remove consumer `{name}` and delete its inbox"),
        ConsumersCommand::ResetPositions { .. } => format!("reset the positions of consumer `{name}`"),
        _ => format!("{action} consumer `{name}`"),
    }
}

async fn rebuild(
    db: &DatabaseConnection,
    name: &str,
    request: &admin::Rebuild,
    audit: Audit<'_>,
    json: Value,
) -> Result<Output, CliError> {
    let bar = ProgressBar::new(0);
    let obstacle = std::sync::OnceLock::new();
    let show = |progress: &ConsumerProgress, reason: Option<&str>| {
        if let Some(reason) = reason
            && obstacle.set(reason.to_owned()).is_ok()
        {
            bar.println(format!("Queries see incomplete tables until the rebuild has finished, because {reason}."));
        }
        if let ConsumerProgress::CatchingUp { read, total, .. } = *progress {
            bar.set_length(total.max(read));
            bar.set_position(read);
        }
    };
    let result = request.run_with_progress(db, audit, show).await;
    bar.finish_and_clear();
    if let Err(error @ RebuildError::Halted { event_id, problem, .. }) = &result
        && problem.contains(REDACTED_ERROR)
    {
        let quoted = shell_word(name);
        let command = format!("`outbox parked show {event_id} --consumer {quoted} --reveal`");
        return Err(format!("{error}; to see the redacted error, run {command}").into());
    }
    let RebuildReport { omitted, skipped, replaced, .. } = result?;
    let omitted: Vec<_> = omitted.iter().map(|omission| omission.event_id).collect();
    let mut text = format!("Projection `{name}` is rebuilt.");
    if let Some(reason) = obstacle.get() {
        let _ = write!(text, " Queries saw incomplete tables meanwhile, because {reason}.");
    }
    for (label, events) in [("Omitted", &omitted), ("Skipped", &skipped), ("Replaced", &replaced)] {
        if !events.is_empty() {
            let _ = write!(text, "\n{label} events: {}", events.len());
            for event_id in events {
                let _ = write!(text, "\n  {event_id}");
            }
        }
    }
    let fields = [
        ("changed", json!(true)),
        ("omitted", json!(omitted)),
        ("skipped", json!(skipped)),
        ("replaced", json!(replaced)),
    ];
    Ok(Output::new(text, with_fields(json, fields)))
}

async fn attempts(db: &DatabaseConnection, name: &str, event_id: Uuid, reveal: bool) -> Result<Output, CliError> {
    let name = names::check_consumer(db, name).await?;
    let attempts = admin::unstable::attempts(db, &name, event_id).await?;
    let output = history(&attempts, &|attempt| {
        Ok(if reveal { attempt.error.text().to_owned() } else { attempt.error.redacted(Some(&attempt.event_type)) })
    })?;
    Ok(Output::new(with_reveal_hint(output.text), output.json))
}

/// Appends how to reveal the errors in `text`, if any is redacted.
pub(super) fn with_reveal_hint(mut text: String) -> String {
    if text.contains(REDACTED_ERROR) {
        text.push_str(REVEAL_HINT);
    }
    text
}

async fn documents(db: &DatabaseConnection, name: &str, limit: u32, reveal: bool) -> Result<Output, CliError> {
    let name = names::check_consumer(db, name).await?;
    let mut rows = Vec::new();
    let mut entries = Vec::new();
    for admin::unstable::FailingDocument { id, attempts, error, .. } in
        admin::unstable::failing_documents(db, &name, limit).await?
    {
        let error = if reveal { error.text().to_owned() } else { error.redacted(None) };
        entries.push(json!({ "id": id, "attempts": attempts, "error": error }));
        rows.push(vec![id, attempts.to_string(), error]);
    }
    let text =
        if rows.is_empty() { "No failing documents.".to_owned() } else { table(&["ID", "ATTEMPTS", "ERROR"], rows) };
    Ok(Output::new(with_reveal_hint(text), entries.into()))
}

/// Renders failed attempts. `visible_error` returns the form of an attempt's error to print.
pub(super) fn history(
    attempts: &[admin::unstable::Attempt],
    visible_error: &dyn Fn(&admin::unstable::Attempt) -> Result<String, CliError>,
) -> Result<Output, CliError> {
    let mut rows = Vec::new();
    let mut entries = Vec::new();
    for attempt @ admin::unstable::Attempt { number, at, instance_id, label, .. } in attempts {
        let error = visible_error(attempt)?;
        entries.push(json!({ "number": number, "at": at, "instance_id": instance_id, "label": label, "error": error }));
        rows.push(vec![number.to_string(), format_time(*at), instance_name(*instance_id, label.as_deref()), error]);
    }
    let text = if rows.is_empty() {
        "No failed attempts are recorded. They are kept for up to seven days.".to_owned()
    } else {
        table(&["ATTEMPT", "TIME", "INSTANCE", "ERROR"], rows)
    };
    Ok(Output::new(text, entries.into()))
}

/// Appends the end of the ID to the label, because several instances can run on one host.
fn instance_name(id: Uuid, label: Option<&str>) -> String {
    label.map_or_else(|| id.to_string(), |label| format!("{label} ({:08x})", id.as_u128() & 0xffff_ffff))
}

fn list(consumers: &[ConsumerHealth], parked: &[ParkedCount]) -> Output {
    let mut text = to_text(consumers);
    let mut rows = Vec::new();
    for consumer in consumers {
        let count: u64 = parked.iter().filter(|count| count.consumer == consumer.name).map(|count| count.events).sum();
        if count > 0 {
            let events = plural(count, "parked event", "parked events");
            let name = escape(&consumer.name);
            let quoted = shell_word(&name);
            let _ = write!(text, "\n\n`{name}` has {events}; run `outbox parked list --consumer {quoted}`.");
        }
        for instance in &consumer.instances {
            let name = instance_name(instance.id, instance.label.as_deref());
            let quiet = instance.quiet_for.map(|age| format!(", quiet for {}", format_age(age))).unwrap_or_default();
            rows.push(vec![
                name,
                consumer.name.clone(),
                format!("{}{quiet}", instance.state),
                format_age(instance.age),
            ]);
        }
    }
    if !rows.is_empty() {
        let _ = write!(text, "\n\n{}", table(&["INSTANCE", "CONSUMER", "STATE", "AGE"], rows));
    }
    Output::new(text, to_json(consumers))
}

/// Connects to the outboxes at `urls`, or returns `db` if there are none.
async fn open_logs(db: &DatabaseConnection, urls: &[String]) -> Result<Vec<DatabaseConnection>, CliError> {
    let mut logs = Vec::new();
    for url in databases::split_urls(urls) {
        let log = databases::connect(databases::options(url, DEFAULT_CONNECTIONS)).await?;
        admin::unstable::check_schema(&log, Schema::Outbox).await?;
        logs.push(log);
    }
    Ok(if logs.is_empty() { vec![db.clone()] } else { logs })
}

pub(super) fn to_text(consumers: &[ConsumerHealth]) -> String {
    let rows = consumers.iter().map(|consumer| {
        let duration = consumer.stopped_for.map_or_else(String::new, |time| format!(" for {}", format_age(time)));
        let alias = consumer.alias.as_ref().map_or_else(String::new, |alias| format!(" (now {alias})"));
        vec![
            format!("{}{alias}", consumer.name),
            consumer.kind().to_owned(),
            consumer.transition().map_or_else(|| format!("{}{duration}", consumer.state), str::to_owned),
            format!("{} of {}", consumer.ready_instances(), consumer.instances.len()),
            consumer.lag.map_or_else(|| "-".to_owned(), |lag| lag.to_string()),
            consumer.last_progress.map_or_else(|| "-".to_owned(), |age| format!("{} ago", format_age(age))),
        ]
    });
    let mut text = table(&["CONSUMER", "KIND", "STATE", "READY", "LAG", "LAST PROGRESS"], rows);
    for consumer in consumers {
        let ConsumerHealth { name, progress, instances, paused_for, last_error, has_lost_messages, .. } = consumer;
        let name = escape(name);
        let is_active_read_model = (consumer.is_projection || consumer.is_index) && consumer.stopped_for.is_none();
        if is_active_read_model || !matches!(progress, ConsumerProgress::Live { .. }) {
            let _ = write!(text, "\n\n`{name}`: {}", escape(&progress.to_string()));
        }
        if let Some(halt) = Finding::for_halted_projection(&consumer.name, progress) {
            let _ = write!(text, "\n  → {}", escape(&halt.remedy));
        }
        if consumer.failing_documents > 0 {
            let documents = plural(consumer.failing_documents, "document", "documents");
            let quoted = shell_word(&name);
            let _ = write!(
                text,
                "\n\nIndex `{name}` has failed to send {documents}; run `outbox consumers documents {quoted}`."
            );
        }
        if let Some(notice) = consumer.version_notice() {
            let _ = write!(text, "\n\n`{name}`: {}", escape(&notice));
        }
        if let Some(reason) = &consumer.unbatched_reason {
            let _ = write!(text, "\n\n`{name}` does not batch, because {}.", escape(reason));
        }
        if let Some(time) = paused_for {
            let _ = write!(text, "\n\nConsumer `{name}` has been paused for {}.", format_age(*time));
        }
        if let Some(problem) = instances.iter().find_map(|instance| instance.problem.as_ref()) {
            let _ = write!(text, "\n\nAn instance of `{name}` is not ready: {}", escape(problem));
        }
        if let Some((age, error)) = last_error {
            let _ = write!(text, "\n\nLast error of `{name}`, {} ago: {}", format_age(*age), escape(error));
        }
        if let Some(last) = &consumer.verification {
            let _ = write!(text, "\n\nVerification of `{name}` as of {}: {}", format_time(last.as_of), last.verdict);
        }
        if *has_lost_messages {
            let quoted = shell_word(&name);
            let _ = write!(
                text,
                "\n\nThe broker has dropped messages that `{name}` had not read; run \
                 `outbox verify --consumer {quoted}`."
            );
        }
    }
    text
}

pub(super) fn to_json(consumers: &[ConsumerHealth]) -> Value {
    let seconds = |age: Duration| age.as_secs_f64();
    let entries = consumers.iter().map(|consumer| {
        json!({
            "consumer": consumer.name,
            "alias": consumer.alias,
            "kind": consumer.kind(),
        "failing_documents": consumer.failing_documents,
            "progress": progress_json(&consumer.progress),
            "unbatched_reason": consumer.unbatched_reason,
            "version_notice": consumer.version_notice(),
            "state": consumer.state.to_string(),
            "instances": consumer.instances.iter().map(|instance| json!({
                "id": instance.id,
                "label": instance.label,
                "state": instance.state.to_string(),
                "problem": instance.problem,
                "age_seconds": seconds(instance.age),
                "quiet_seconds": instance.quiet_for.map(seconds),
            })).collect::<Vec<_>>(),
            "stopped_seconds": consumer.stopped_for.map(seconds),
            "paused_seconds": consumer.paused_for.map(seconds),
            "lag": consumer.lag,
            "last_progress_seconds": consumer.last_progress.map(seconds),
            "last_error": consumer.last_error.as_ref().map(|(_, error)| error),
            "last_error_seconds": consumer.last_error.as_ref().map(|(age, _)| seconds(*age)),
            "lost_messages": consumer.has_lost_messages,
            "verification": consumer.verification.as_ref().map(|last| json!({
                "verdict": last.verdict.to_string(),
                "as_of": last.as_of,
                "lost": last.lost,
            })),
        })
    });
    entries.collect()
}

pub(super) fn progress_json(progress: &ConsumerProgress) -> Value {
    match progress {
        ConsumerProgress::Waiting { reason, .. } => json!({ "state": "waiting", "reason": reason }),
        ConsumerProgress::CatchingUp { read, total, remaining, .. } => {
            let remaining = remaining.map(|time| time.as_secs());
            json!({ "state": "catching_up", "read": read, "total": total, "remaining_seconds": remaining })
        }
        ConsumerProgress::Filling { documents, error, .. } => {
            json!({ "state": "filling", "documents": documents, "error": error })
        }
        ConsumerProgress::Live { lag, .. } => {
            json!({ "state": "live", "lag_seconds": lag.map(|lag| lag.as_secs_f64()) })
        }
        ConsumerProgress::Halted { event_id, reason, age, .. } => json!({
            "state": "halted",
            "event_id": event_id,
            "reason": reason.to_string(),
            "age_seconds": age.as_secs_f64(),
        }),
        ConsumerProgress::NeedsRebuild { reason, .. } => json!({ "state": "needs_rebuild", "reason": reason }),
        ConsumerProgress::Unknown { reason, .. } => json!({ "state": "unknown", "reason": reason }),
        _ => json!({ "state": "unknown" }),
    }
}
