//! `outbox replay`.

use std::{
    fmt::Write as _,
    io::Write,
    time::{Duration, Instant},
};

use chrono::{DateTime, Utc};
use clap::Args;
use indicatif::ProgressBar;
use outbox_runtime::{
    admin::{
        repair::Target,
        unstable::{
            events::{self, EventFilter},
            redacted_error, tenant_prefix,
        },
    },
    replay::{RejectedEvent, Replay, ReplayError, ReplayReport, Selection},
    transport::BoxPublisher,
};
use sea_orm::DatabaseConnection;
use serde_json::{Value, json};

use super::{
    broker::{self, BrokerArgs, Connect},
    error::{CliError, EXIT_FAILURE, error_chain},
    names,
    options::ModeArgs,
    output::{Output, escape, plural},
    prompt::confirm,
};

/// The delay after which a replay that has sent nothing prints a warning.
const STALL_WARNING_DELAY: Duration = Duration::from_secs(10);
/// The minimum time between two printed resume points.
const RESUME_POINT_INTERVAL: Duration = Duration::from_mins(1);
const STALL_WARNING: &str = "warning: no events sent yet; the broker is unavailable, or a relay has not published the \
    first events. Still retrying; press Ctrl-C to stop.";

#[derive(Debug, Args)]
#[allow(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(super) struct ReplayArgs {
    #[command(flatten)]
    pub(super) broker: BrokerArgs,
    /// Address the events to this consumer; all others ignore them
    #[arg(long, value_name = "NAME", conflicts_with = "resume")]
    #[arg(required_unless_present_any = ["all_consumers", "resume", "dry_run"])]
    pub(super) consumer: Option<String>,
    /// Address the events to all subscribers of the destination
    #[arg(long, conflicts_with_all = ["consumer", "resume"])]
    pub(super) all_consumers: bool,
    /// Filter by aggregate type
    #[arg(long, value_name = "NAME")]
    pub(super) aggregate_type: Option<String>,
    /// Filter by aggregate ID; a tenant's aggregate also requires --tenant
    #[arg(long, value_name = "ID", requires = "aggregate_type")]
    pub(super) aggregate_id: Option<String>,
    /// Tenant of the aggregate
    #[arg(long, requires = "aggregate_id", conflicts_with = "resume")]
    pub(super) tenant: Option<String>,
    /// Select the aggregate without a tenant, although its type now requires one
    #[arg(long, requires = "aggregate_id", conflicts_with_all = ["tenant", "resume"])]
    pub(super) no_tenant: bool,
    /// Filter by the aggregate's sequence numbers, including both ends
    #[arg(long, num_args = 2, action = clap::ArgAction::Set, value_names = ["FIRST", "LAST"], requires = "aggregate_id")]
    pub(super) sequences: Vec<i64>,
    /// Filter by event type; ordered consumers may see the other events as gaps
    #[arg(long, value_name = "TYPE")]
    pub(super) event_type: Option<String>,
    /// Select events published at or after this time, such as 2026-01-31T12:00:00Z
    #[arg(long, value_name = "TIME")]
    pub(super) from: Option<DateTime<Utc>>,
    /// Select events recorded before this time
    #[arg(long, value_name = "TIME")]
    pub(super) until: Option<DateTime<Utc>>,
    /// Maximum number of events per second
    #[arg(long, value_name = "EVENTS")]
    pub(super) rate_limit: Option<u32>,
    /// Replay aggregates even if some of their events are missing from the log
    #[arg(long)]
    pub(super) accept_gaps: bool,
    /// Skip the events that the broker rejects instead of stopping
    #[arg(long)]
    pub(super) skip_rejected: bool,
    /// Show error messages that may quote redacted fields
    #[arg(long)]
    pub(super) reveal: bool,
    /// Resume an interrupted replay from a point that it printed; repeat all options except the recipient and the
    /// filters
    #[arg(long, value_name = "POINT")]
    #[arg(conflicts_with_all = ["aggregate_type", "sequences", "event_type", "from", "until", "dry_run"])]
    pub(super) resume: Option<String>,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) mode: ModeArgs,
}

/// Returns the names and IDs that the arguments select.
fn event_filter(args: &ReplayArgs) -> EventFilter<'_> {
    let mut filter = EventFilter::default();
    filter.aggregate_type = args.aggregate_type.as_deref();
    filter.aggregate_id = args.aggregate_id.as_deref();
    filter.tenant = args.tenant.as_deref();
    filter.without_tenant = args.no_tenant;
    filter.event_type = args.event_type.as_deref();
    filter
}

/// Returns whether the log has an event of this type. The search ends at the newest one.
async fn has_event_type(db: &DatabaseConnection, name: &str) -> Result<bool, CliError> {
    let mut filter = EventFilter::default();
    filter.event_type = Some(name);
    Ok(!events::list(db, &filter, 1).await?.is_empty())
}

pub(super) async fn run(
    db: &DatabaseConnection,
    args: &ReplayArgs,
    publishers: &[(String, BoxPublisher)],
    is_json: bool,
    err: &mut (dyn Write + Send),
) -> Result<Output, CliError> {
    names::check_aggregate_type(db, Target::Outbox, args.aggregate_type.as_deref()).await?;
    if args.aggregate_id.is_some() && args.tenant.is_none() && !args.no_tenant {
        names::check_tenant(db, args.aggregate_type.as_deref().as_slice()).await?;
    }
    if let Some(name) = &args.consumer
        && let Some(warning) = names::check_recipient(db, &args.broker.to, name).await?
    {
        let _ = writeln!(err, "warning: {warning}");
    }
    let publisher = broker::publisher(db, &args.broker, publishers, Connect::Immediately).await?;
    let selection = build_selection(args).for_publisher(&publisher);
    let total = if args.resume.is_none() { selection.count(db).await? } else { 0 };
    if total == 0 && args.resume.is_none() {
        names::explain_empty(db, &event_filter(args), err).await?;
    }
    // An event type that matches nothing even without the other filters is probably misspelled.
    if let Some(name) = &args.event_type
        && total == 0
        && !has_event_type(db, name).await?
    {
        return Err(format!("the log has no events of type `{name}`; see `outbox events list`").into());
    }
    if args.mode.dry_run {
        broker::check_reachable(&args.broker.to).await?;
        if args.resume.is_none() && !args.accept_gaps {
            match selection.check_gaps(db).await {
                Err(gap @ ReplayError::HistoryGap { .. }) => {
                    let _ = writeln!(err, "warning: the replay would fail: {}", describe_error(None, gap, false));
                }
                result => result.map_err(|error| CliError::from(error_chain(&error)))?,
            }
        }
        let text = format!("{} would be replayed.", plural(total, "event", "events"));
        return Ok(Output::new(text, json!({ "events": total, "dry_run": true })));
    }
    let recipient = args.consumer.as_deref().unwrap_or("all subscribers of the destination");
    let question = match args.resume {
        None => format!("Replay {} to {recipient}?", plural(total, "event", "events")),
        Some(_) => "Resume the replay?".to_owned(),
    };
    confirm(&question, args.yes)?;
    let mut replay = match &args.resume {
        None => Replay::publish(db.clone(), selection, publisher),
        Some(point) => Replay::resume(db.clone(), point, publisher),
    };
    if args.accept_gaps {
        replay = replay.accept_gaps();
    }
    if args.skip_rejected {
        replay = replay.skip_rejected();
    }
    if let Some(rate) = args.rate_limit {
        replay = replay.rate_limit(rate);
    }
    let bar = if total > 0 { ProgressBar::new(total) } else { ProgressBar::new_spinner() };
    let (sender, mut reports) = tokio::sync::mpsc::unbounded_channel::<ReplayReport>();
    let replay = replay.on_progress(move |progress| drop(sender.send(progress.clone())));
    let mut point = None;
    let mut print_at = Instant::now();
    let mut running = std::pin::pin!(replay.run_until(tokio::signal::ctrl_c()));
    let mut stall_timer = std::pin::pin!(tokio::time::sleep(STALL_WARNING_DELAY));
    let mut stall_checked = false;
    let mut result: Option<Result<ReplayReport, ReplayError>> = None;
    let outcome = loop {
        if let Some(outcome) = result.take_if(|_| reports.is_empty()) {
            break outcome;
        }
        tokio::select! {
            // Prints the first point before the replay sends an event.
            biased;
            Some(progress) = reports.recv() => {
                bar.set_position(progress.sent);
                // A process that is killed cannot report its point later. The reader may have closed the pipe.
                if print_at <= Instant::now() {
                    print_at = Instant::now() + RESUME_POINT_INTERVAL;
                    let _ = bar.suspend(|| writeln!(err, "{}", describe_point(&progress, is_json)));
                }
                if let Some(error) = &progress.publisher_error {
                    stall_checked = true;
                    let error = escape(error);
                    let _ = bar.suspend(|| writeln!(err, "warning: {error}. Still retrying; press Ctrl-C to stop."));
                }
                point = Some(progress.resume_point);
            }
            outcome = &mut running, if result.is_none() => result = Some(outcome),
            () = &mut stall_timer, if !stall_checked => {
                stall_checked = true;
                if bar.position() == 0 {
                    let _ = writeln!(err, "{STALL_WARNING}");
                }
            }
        }
    };
    bar.finish_and_clear();
    let mut outcome = outcome.map_err(|error| CliError::from(describe_error(point, error, args.reveal)))?;
    for event in &mut outcome.rejected_events {
        hide_problem(event, args.reveal);
    }
    Ok(report(&outcome))
}

fn describe_point(progress: &ReplayReport, is_json: bool) -> String {
    if is_json {
        json!({ "replay_id": progress.replay_id, "resume_point": progress.resume_point }).to_string()
    } else {
        format!("If the replay is interrupted, continue with --resume {}", progress.resume_point)
    }
}

/// Hides the error of a publisher, which may quote the payload.
fn hide_problem(event: &mut RejectedEvent, reveal: bool) {
    if !reveal {
        event.problem = redacted_error(Some(&event.event_type), &event.problem);
    }
}

fn describe_error(point: Option<String>, mut error: ReplayError, reveal: bool) -> String {
    if let ReplayError::Rejected { event, .. } = &mut error {
        hide_problem(event, reveal);
    }
    let next =
        point.map_or_else(|| "no events were sent".to_owned(), |point| format!("continue with --resume {point}"));
    let remedy = match &error {
        ReplayError::HistoryGap { .. } => {
            "to replay the remaining events, run the command again with --accept-gaps".to_owned()
        }
        ReplayError::Rejected { .. } => {
            format!("fix the cause or add --skip-rejected, then {next}")
        }
        _ => next,
    };
    if let ReplayError::Rejected { event, .. } = &error {
        return format!("{error}: {}; {remedy}", event.problem);
    }
    format!("{}; {remedy}", error_chain(&error))
}

fn report(outcome: &ReplayReport) -> Output {
    let sent = plural(outcome.sent, "event", "events");
    let mut text = if outcome.was_stopped {
        format!("Stopped after {sent}. Continue with --resume {}", outcome.resume_point)
    } else {
        format!("{sent} replayed, {} rejected.", outcome.rejected)
    };
    for event in &outcome.rejected_events {
        let _ = write!(text, "\n{}: {}", escape(&event.to_string()), escape(&event.problem));
    }
    let omitted = outcome.rejected.saturating_sub(outcome.rejected_events.len() as u64);
    if omitted > 0 {
        let _ = write!(text, "\n{omitted} more not shown (beyond the first 1,000).");
    }
    for (aggregate_type, aggregate_id, from) in &outcome.held {
        let aggregate_type = escape(aggregate_type);
        let aggregate_id = escape(aggregate_id);
        let _ = write!(text, "\n{aggregate_type} {aggregate_id} was not sent from sequence {from}, which is parked.");
    }
    let held: Vec<_> = outcome
        .held
        .iter()
        .map(|(ty, id, from)| json!({ "aggregate_type": ty, "aggregate_id": id, "from_sequence": from }))
        .collect();
    let json = json!({
        "replay_id": outcome.replay_id,
        "resume_point": outcome.resume_point,
        "events": outcome.sent,
        "rejected": outcome.rejected,
        "rejected_events": outcome.rejected_events.iter().map(event_to_json).collect::<Vec<_>>(),
        "held": held,
        "dry_run": false,
        "completed": !outcome.was_stopped,
    });
    Output { exit_code: if outcome.was_stopped { EXIT_FAILURE } else { 0 }, ..Output::new(text, json) }
}

fn event_to_json(event: &RejectedEvent) -> Value {
    json!({
        "event_id": event.event_id,
        "event_type": event.event_type,
        "schema_version": event.schema_version,
        "aggregate_type": event.aggregate_type,
        "aggregate_id": event.aggregate_id,
        "aggregate_sequence": event.aggregate_sequence,
        "problem": event.problem,
    })
}

fn build_selection(args: &ReplayArgs) -> Selection {
    let mut selection = args.aggregate_type.as_ref().map_or_else(Selection::all, Selection::of);
    if let Some(id) = &args.aggregate_id {
        selection = selection.aggregate(args.tenant.as_deref().map(tenant_prefix).unwrap_or_default() + id);
    }
    if let &[first, last] = args.sequences.as_slice() {
        selection = selection.sequences(first, last);
    }
    if let Some(event_type) = &args.event_type {
        selection = selection.event_type(event_type);
    }
    if let Some(consumer) = &args.consumer {
        selection = selection.recipient(consumer);
    }
    if let Some(from) = args.from {
        selection = selection.published_since(from);
    }
    if let Some(until) = args.until {
        selection = selection.recorded_before(until);
    }
    selection
}
