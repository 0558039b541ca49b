//! `outbox verify`.

use std::{collections::BTreeSet, fmt::Write as _, time::Duration};

use chrono::{DateTime, Utc};
use clap::{ArgGroup, Args};
use outbox_runtime::admin::{
    self, ConsumerProgress, Schema,
    repair::Audit,
    unstable::{Finding, parse_duration},
    verify::{Action, EventState, Report, Verdict, Verify},
};
use sea_orm::DatabaseConnection;
use serde_json::{Map, Value, json};
use tokio::time::timeout;
use uuid::Uuid;

use super::{
    consumers::progress_json,
    databases::{self, DEFAULT_CONNECTIONS},
    error::{CliError, EXIT_PROBLEMS_FOUND, EXIT_UNKNOWN, error_chain},
    names,
    options::ModeArgs,
    output::{Output, escape, format_time, plural, table, with_fields},
    prompt::confirm,
};

/// Longer than the connect timeout, whose error is more specific.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_LISTED_IDS: usize = 10;
const WAIT_LONGER: &str = "Pending events may yet prove lost, and cannot be repaired or accepted as lost until then. \
    Repeat the command with a longer --wait.";
const UNCHECKED: &str = "The consumer began to read those aggregates partway through their history, and has not \
    applied their earliest events. If it needs that data, emit snapshot events.";
const KEEP_DATA: &str = "\nA rebuild cannot restore data from expired events. To keep the data instead, correct it \
    with snapshot events, or repeat any missed erasures with `erase --from`. Then use --accept-loss --reason TEXT";

#[derive(derive_more::Debug, Args)]
#[command(group(ArgGroup::new("action").requires("reason").requires("actor")))]
#[command(group(ArgGroup::new("selection").requires("action").conflicts_with_all(["repair", "accept_loss"])))]
#[allow(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(super) struct VerifyArgs {
    /// Consumer to verify; --database-url is its database
    #[arg(long, value_name = "NAME")]
    pub(super) consumer: String,
    /// Database URL of a producer; can be repeated, and defaults to the consumer's database
    #[arg(long = "outbox", value_name = "URL", env = "OUTBOX_PRODUCER_URL", hide_env_values = true)]
    #[debug(skip)]
    pub(super) outboxes: Vec<String>,
    /// Aggregate type that the consumer reads; can be repeated, and defaults to all
    #[arg(long = "aggregate-type", value_name = "NAME")]
    pub(super) aggregate_types: Vec<String>,
    /// Maximum time to wait for the consumer to process events that are in transit
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = parse_duration)]
    pub(super) wait: Duration,
    /// Assume that the broker holds no more events for the consumer; RabbitMQ and SQS cannot prove it
    #[arg(long)]
    pub(super) assume_drained: bool,
    /// Copy the missing events from the log to the consumer
    #[arg(long, group = "action")]
    pub(super) repair: bool,
    /// Run the unhandled and skipped events out of order, with effects; requires --since or --event
    #[arg(long, group = "action", requires = "selection")]
    pub(super) run_unhandled: bool,
    /// Stop reporting the unhandled and skipped events. They cannot be run afterwards
    #[arg(long, group = "action")]
    pub(super) dismiss: bool,
    /// Accept the loss of events that have left the log, and of expired evidence, or waive a projection's rebuild
    #[arg(long, group = "action")]
    pub(super) accept_loss: bool,
    /// Run or dismiss only events recorded at or after this time, such as 2026-01-31T12:00:00Z
    #[arg(long, value_name = "TIME", group = "selection")]
    pub(super) since: Option<DateTime<Utc>>,
    /// Run or dismiss only unhandled events of this type, and no skipped ones; can be repeated
    #[arg(long = "event-type", value_name = "TYPE", requires = "action")]
    #[arg(conflicts_with_all = ["repair", "accept_loss", "events"])]
    pub(super) event_types: Vec<String>,
    /// Run or dismiss only this event; can be repeated
    #[arg(long = "event", value_name = "EVENT_ID", group = "selection")]
    pub(super) events: Vec<Uuid>,
    /// Reason to record in the audit log; required for any change
    #[arg(long)]
    pub(super) reason: Option<String>,
    /// Name to record in the audit log
    #[arg(long, env = "USER", hide_env_values = true)]
    pub(super) actor: Option<String>,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) mode: ModeArgs,
}

/// `db` is the consumer's database.
pub(super) async fn run(db: &DatabaseConnection, args: &VerifyArgs) -> Result<Output, CliError> {
    names::check_consumer(db, &args.consumer).await?;
    let urls = databases::split_urls(&args.outboxes);
    let mut outboxes = Vec::new();
    let mut causes = Vec::new();
    let mut unavailable = Vec::new();
    if urls.is_empty() {
        outboxes.push(db.clone());
    }
    // Outboxes are read one after another, so only one needs connections.
    for shard in databases::open(&urls, DEFAULT_CONNECTIONS, Some(Duration::from_secs(1))).await? {
        let error = match timeout(CHECK_TIMEOUT, admin::unstable::check_schema(&shard.db, Schema::Outbox)).await {
            Ok(Ok(())) => {
                outboxes.push(shard.db);
                continue;
            }
            Ok(Err(error)) => error_chain(&error),
            Err(_) => format!("no response within {CHECK_TIMEOUT:?}"),
        };
        causes.push(format!("outbox {} is unavailable: {error}", shard.name));
        unavailable.push(json!({ "database": shard.name, "error": error }));
    }
    let consumer = &args.consumer;
    let causes = causes.join("; ");
    // An aggregate may have moved to an unavailable outbox, so the others alone could show a false loss.
    let mut output = match (action(args), unavailable.is_empty()) {
        (Some(action), true) => resolve(db, &outboxes, args, action).await?,
        (Some(_), false) => return Err(format!("cannot change consumer `{consumer}`: {causes}").into()),
        (None, true) => describe(consumer, &verify(configure(db, &outboxes, args)).await?),
        (None, false) => {
            let text = format!("`{consumer}` was not verified: {}", escape(&causes));
            let json = json!({ "consumer": consumer, "verdict": Verdict::Unknown.to_string() });
            Output { exit_code: EXIT_UNKNOWN, ..Output::new(text, json) }
        }
    };
    output.json = with_fields(output.json, [("unavailable_outboxes", unavailable.into())]);
    Ok(output)
}

/// An action, and its verb in the infinitive and the past tense.
type NamedAction = (Action, &'static str, &'static str);

fn action(args: &VerifyArgs) -> Option<NamedAction> {
    let actions = [
        (args.repair, (Action::Repair, "repair", "Enqueued")),
        (args.run_unhandled, (Action::RunUnhandled, "run", "Enqueued")),
        (args.dismiss, (Action::Dismiss, "dismiss", "Dismissed")),
        (args.accept_loss, (Action::AcceptLoss, "accept the loss of", "Accepted")),
    ];
    actions.into_iter().find_map(|(is_set, action)| is_set.then_some(action))
}

/// Verifies, applies the action to the events found, and verifies again.
async fn resolve(
    db: &DatabaseConnection,
    outboxes: &[DatabaseConnection],
    args: &VerifyArgs,
    (action, verb, past): NamedAction,
) -> Result<Output, CliError> {
    let audit = Audit::new(args.actor.as_deref().unwrap_or_default(), args.reason.as_deref().unwrap_or_default());
    audit.validate()?;
    let since = if args.events.is_empty() { args.since } else { Some(DateTime::UNIX_EPOCH) };
    let selection = || {
        let verify = since.into_iter().fold(configure(db, outboxes, args), Verify::since);
        args.event_types.iter().fold(verify, Verify::unhandled_type)
    };
    let consumer = &args.consumer;
    let mut report = verify(selection()).await?;
    if args.run_unhandled && report.is_projection {
        return Err(format!("cannot run events out of order for projection `{consumer}`; rebuild it instead").into());
    }
    if args.repair && report.keeps_feed_order {
        return Err(format!("cannot apply missing events late in projection `{consumer}`; rebuild it instead").into());
    }
    if !args.events.is_empty() {
        select_events(&mut report, action, &args.events)?;
    }
    let affected = report.affected(action);
    let warning = match action {
        Action::RunUnhandled => " out of order, with effects",
        Action::AcceptLoss => " without correcting any data",
        Action::Repair | Action::Dismiss => "",
    };
    let cause = report.rebuild_reason().filter(|_| args.accept_loss);
    let waiver = cause.map(|reason| format!("`{consumer}` without a rebuild, although {}", escape(reason)));
    let plan = match &waiver {
        Some(waiver) => format!("keep {waiver}"),
        None => format!("{verb} {} of `{consumer}`{warning}", plural(affected, "event", "events")),
    };
    if args.mode.dry_run {
        let json = json!({ "consumer": consumer, "dry_run": true, "affected": affected });
        return Ok(Output::new(format!("Would {plan}."), json));
    }
    let mut resolved = 0;
    if affected > 0 {
        confirm(&format!("Really {plan}?"), args.yes)?;
        resolved = selection().resolve(&report, action, audit).await?;
    }
    let done = match &waiver {
        Some(waiver) => format!("Kept {waiver}"),
        None => format!("{past} {}{warning}", plural(resolved, "event", "events")),
    };
    if affected > 0 || since.is_some() || !args.event_types.is_empty() {
        let repeated = verify(configure(db, outboxes, args)).await;
        report = repeated
            .map_err(|error| format!("{}, but failed to verify again: {}", done.to_lowercase(), error.message()))?;
    }
    let mut output = describe(consumer, &report);
    output.text = format!("{done}.\n\n{}", output.text);
    output.json = with_fields(output.json, [("affected", affected.into()), ("resolved", resolved.into())]);
    Ok(output)
}

/// Fails unless the action applies to each of the events.
fn select_events(report: &mut Report, action: Action, ids: &[Uuid]) -> Result<(), CliError> {
    report.select_events(&ids.iter().copied().collect());
    for &id in ids {
        let mut single = report.clone();
        single.select_events(&BTreeSet::from([id]));
        if single.affected(action) == 0 {
            let problem = "it is not unhandled or skipped, has been dismissed, or has expired";
            return Err(format!("cannot select event {id}: {problem}; check the ID with `outbox events list`").into());
        }
    }
    Ok(())
}

fn configure(db: &DatabaseConnection, outboxes: &[DatabaseConnection], args: &VerifyArgs) -> Verify {
    let verify = outboxes.iter().cloned().fold(Verify::new(db.clone(), &args.consumer), Verify::outbox);
    let verify = args.aggregate_types.iter().fold(verify.wait(args.wait), Verify::aggregate_type);
    if args.assume_drained { verify.assume_drained() } else { verify }
}

async fn verify(verify: Verify) -> Result<Report, CliError> {
    Ok(verify.run().await?)
}

fn explain(state: EventState, report: &Report) -> &'static str {
    match state {
        EventState::Missing if report.keeps_feed_order => "published, but never received. Rebuild the projection",
        EventState::Missing => "published, but never received. Use --repair --reason TEXT",
        EventState::Unhandled if report.is_projection => {
            "passed without being applied. Use --dismiss --reason TEXT, or rebuild with a handler that accepts these \
             events, even if they are erased"
        }
        EventState::Skipped if report.is_projection => {
            "skipped by an operator, which a plain rebuild repeats. Use --dismiss --reason TEXT, or fix the handler \
             and rebuild with `--forget-repairs`"
        }
        EventState::Unrecoverable if report.is_projection => {
            "not in the log, so the projection's data lacks their changes. First emit snapshot events; see \"Closing a \
             gap from the current state\" in the guide. Then use --accept-loss --reason TEXT, which corrects no data. \
             After a producer's restore, rebuild with `--accept-partial-history` instead. That also deletes the \
             data of expired events"
        }
        EventState::Unhandled | EventState::Skipped if report.affected(Action::RunUnhandled) == 0 => {
            "not applied and no longer in the log, so they can only be dismissed. Use --dismiss --reason TEXT"
        }
        EventState::Unhandled => {
            "passed without being applied. Use --run-unhandled --event EVENT_ID --reason TEXT, \
             --run-unhandled --since TIME --reason TEXT, or --dismiss --reason TEXT"
        }
        EventState::Skipped => {
            "skipped by an operator. Use --run-unhandled --event EVENT_ID --reason TEXT, \
             --run-unhandled --since TIME --reason TEXT, or --dismiss --reason TEXT"
        }
        EventState::Unrecoverable => {
            "not in the log, so the consumer's data lacks their changes. First emit snapshot events; see \"Closing a \
             gap from the current state\" in the guide. Then use --accept-loss --reason TEXT, which corrects no data. \
             After a producer's restore, use `outbox consumers reset-positions NAME --reason TEXT` instead"
        }
        EventState::Pending => {
            "unpublished, parked, quarantined or possibly in transit. Check `outbox doctor` and \
             `outbox parked list --consumer NAME`, and verify again"
        }
        EventState::Unknown => {
            "no evidence remains of whether they were applied. First check the consumer's data, or correct it with \
             snapshot events. Then use --accept-loss --reason TEXT"
        }
        EventState::GivenUp => "failed, and handled by `on_give_up` instead. This is not a loss",
        _ => "",
    }
}

fn describe(consumer: &str, report: &Report) -> Output {
    let (summary, exit_code) = match report.verdict() {
        Verdict::Complete => ("is complete up to", 0),
        Verdict::Lost => ("has lost events as of", EXIT_PROBLEMS_FOUND),
        Verdict::Unknown => ("is not yet known to be complete up to", EXIT_UNKNOWN),
    };
    let mut text = String::new();
    if !report.ranges.is_empty() {
        let rows = report.ranges.iter().map(|range| {
            vec![range.state.to_string(), range.ordering_key.clone(), range.first.to_string(), range.last.to_string()]
        });
        let _ = write!(text, "{}\n\n", table(&["STATE", "SEQUENCE", "FIRST", "LAST"], rows));
    }
    let sequences = plural(report.sequences, "sequence", "sequences");
    if matches!(report.progress, Some(ConsumerProgress::NeedsRebuild { .. })) {
        let _ = write!(text, "`{consumer}` was not verified, because it needs a rebuild.");
    } else {
        let _ = write!(text, "`{consumer}` {summary} {}. Compared {sequences}.", format_time(report.as_of));
    }
    for (state, count) in &report.events {
        let _ = write!(text, "\n{count} {state}: {}", explain(*state, report));
    }
    if let Some(limit) = report.timed_out_after {
        let _ = write!(text, "\nThe wait ran out after {limit:?}. {WAIT_LONGER}");
    }
    if report.unchecked > 0 {
        let events = plural(report.unchecked, "expired event", "expired events");
        let _ = write!(text, "\nNot checked: {events}. {UNCHECKED}");
    }
    let runnable = report.affected(Action::RunUnhandled);
    let unlogged = report.affected(Action::Dismiss).saturating_sub(runnable);
    if runnable > 0 && unlogged > 0 && !report.is_projection {
        let events = plural(unlogged, "unhandled or skipped event is", "unhandled or skipped events are");
        let _ = write!(text, "\n{events} no longer in the log, and can only be dismissed.");
    }
    let lost_ids: Vec<_> = report.lost_event_ids().take(MAX_LISTED_IDS).map(|id| id.to_string()).collect();
    if !lost_ids.is_empty() {
        let _ = write!(text, "\nFirst lost events:\n  {}", lost_ids.join("\n  "));
    }
    if report.missing_before_relay > 0 {
        let events = plural(report.missing_before_relay, "missing event was", "missing events were");
        let _ = write!(text, "\n{events} recorded while no relay published, or before one was retired.");
    }
    if let Some(progress) = &report.progress {
        let condition = match progress {
            ConsumerProgress::NeedsRebuild { .. } => "you have rebuilt it",
            ConsumerProgress::Halted { .. } => "you have repaired the event",
            _ => "it has caught up",
        };
        let _ = write!(text, "\nVerify it again once {condition}. Progress: {}", escape(&progress.to_string()));
        if report.rebuild_reason().is_some() {
            text.push_str(KEEP_DATA);
        }
        if let Some(halt) = Finding::for_halted_projection(consumer, progress) {
            let _ = write!(text, "\n  → {}", escape(&halt.remedy));
        }
    }
    if !report.unread_types.is_empty() {
        let types = names::format_list(&report.unread_types);
        let _ = write!(text, "\nNever received, and not verified: {types}. List its types with --aggregate-type.");
    }
    if !report.other_producers.is_empty() {
        let producers = names::format_list(&report.other_producers);
        let _ = write!(text, "\nOther producers, not verified: {producers}. Add them with --outbox.");
    }
    let events: Map<String, Value> =
        report.events.iter().map(|(state, count)| (state.to_string(), json!(count))).collect();
    let ranges = report.ranges.iter().map(|range| {
        let state = range.state.to_string();
        json!({ "state": state, "ordering_key": range.ordering_key, "first": range.first, "last": range.last })
    });
    let json = json!({
        "consumer": consumer,
        "verdict": report.verdict().to_string(),
        "as_of": report.as_of,
        "sequences": report.sequences,
        "events": events,
        "timed_out": report.timed_out_after.is_some(),
        "unchecked": report.unchecked,
        "first_lost_event_ids": lost_ids,
        "missing_before_relay": report.missing_before_relay,
        "ranges": ranges.collect::<Value>(),
        "unread_types": report.unread_types,
        "other_producers": report.other_producers,
        "progress": report.progress.as_ref().map(progress_json),
    });
    Output { exit_code, ..Output::new(text, json) }
}
