//! `outbox replay`.

use std::{fmt::Write as _, io::Write, time::Duration};

use indicatif::ProgressBar;
use outbox_runtime::{
    admin::{redacted_error, repair::Target},
    replay::{Gaps, OnBadEvent, Outcome, Replay, ReplayError, ReportedEvent, Selection},
    transport::BoxPublisher,
};
use sea_orm::DatabaseConnection;
use serde_json::{Value, json};
use uuid::Uuid;

use super::{
    args::ReplayArgs,
    broker::{self, Connect},
    error::{CliError, EXIT_FAILURE, error_chain},
    names,
    output::{Output, escape, plural},
    prompt::confirm,
};

/// The delay after which a replay that has sent nothing prints a warning.
const STALL_WARNING_DELAY: Duration = Duration::from_secs(10);

pub(super) async fn run(
    db: &DatabaseConnection,
    args: &ReplayArgs,
    publishers: &[(String, BoxPublisher)],
    is_json: bool,
    err: &mut (dyn Write + Send),
) -> Result<Output, CliError> {
    names::check_aggregate_type(db, Target::Outbox, args.aggregate_type.as_deref()).await?;
    if let Some(name) = &args.consumer
        && let Some(warning) = Box::pin(names::check_recipient(db, &args.broker.to, name)).await?
    {
        let _ = writeln!(err, "warning: {warning}");
    }
    let publisher = broker::publisher(db, &args.broker, publishers, Connect::Immediately).await?;
    let selection = build_selection(args);
    let total = if args.resume.is_none() { selection.count(db).await? } else { 0 };
    // An event type that matches nothing even without the other filters is probably misspelled.
    if let Some(name) = &args.event_type
        && total == 0
        && Selection::all().event_type(name).count(db).await? == 0
    {
        return Err(format!("the log has no events of type `{name}`; see `outbox events list`").into());
    }
    if args.mode.dry_run {
        broker::check_reachable(&args.broker.to).await?;
        let text = format!("{} would be replayed.", plural(total, "event", "events"));
        return Ok(Output::new(text, json!({ "events": total, "dry_run": true })));
    }
    let recipient = args.consumer.as_deref().unwrap_or("all subscribers of the destination");
    let question = match args.resume {
        None => format!("Replay {} to {recipient}?", plural(total, "event", "events")),
        Some(id) => format!("Resume replay {id}?"),
    };
    confirm(&question, args.yes)?;
    let mut replay = match args.resume {
        None => Replay::publish(db.clone(), selection, publisher),
        Some(id) => Replay::resume(db.clone(), id, publisher),
    };
    if args.accept_gaps {
        replay = replay.gaps(Gaps::Accept);
    }
    if args.continue_on_error {
        replay = replay.on_undecodable(OnBadEvent::Continue).on_rejected(OnBadEvent::Continue);
    }
    if let Some(rate) = args.rate {
        replay = replay.rate(rate);
    }
    // A process that is killed cannot report the ID later. Write errors are ignored because the reader may have closed
    // the pipe.
    let id = replay.id();
    let _ = if is_json {
        writeln!(err, "{}", json!({ "replay_id": id }))
    } else {
        writeln!(err, "Starting replay. If it is interrupted, continue with --resume {id}")
    };
    let bar = if total > 0 { ProgressBar::new(total) } else { ProgressBar::new_spinner() };
    let progress_bar = bar.clone();
    let (error_sender, mut errors) = tokio::sync::mpsc::unbounded_channel::<String>();
    let replay = replay.on_progress(move |progress| {
        progress_bar.set_position(progress.sent);
        if let Some(error) = &progress.publisher_error {
            let _ = error_sender.send(error.clone());
        }
    });
    let mut running = std::pin::pin!(replay.run_until(tokio::signal::ctrl_c()));
    let mut stall_timer = std::pin::pin!(tokio::time::sleep(STALL_WARNING_DELAY));
    let mut stall_checked = false;
    let outcome = loop {
        tokio::select! {
            outcome = &mut running => break outcome,
            Some(error) = errors.recv() => {
                stall_checked = true;
                let error = escape(&error);
                let _ = bar.suspend(|| writeln!(err, "warning: {error}. Still retrying; press Ctrl-C to stop."));
            }
            () = &mut stall_timer, if !stall_checked => {
                stall_checked = true;
                if bar.position() == 0 {
                    let warning = "warning: no events sent yet; the broker is unavailable, or a relay has not \
                        published the first events. Still retrying; press Ctrl-C to stop.";
                    let _ = writeln!(err, "{warning}");
                }
            }
        }
    };
    bar.finish_and_clear();
    let mut outcome = outcome.map_err(|error| CliError::from(describe_error(id, error, args.reveal)))?;
    for event in &mut outcome.bad_events {
        hide_problem(event, args.reveal);
    }
    Ok(report(id, &outcome))
}

/// Hides the error of a publisher or upcaster, which may quote the payload.
fn hide_problem(event: &mut ReportedEvent, reveal: bool) {
    if !reveal {
        event.problem = redacted_error(Some(&event.event_type), &event.problem);
    }
}

fn describe_error(id: Uuid, mut error: ReplayError, reveal: bool) -> String {
    if let ReplayError::Undecodable { event, .. } | ReplayError::Rejected { event, .. } = &mut error {
        hide_problem(event, reveal);
    }
    let remedy = match &error {
        ReplayError::HistoryGap { .. } => {
            "to replay the remaining events, run the command again with --accept-gaps".to_owned()
        }
        ReplayError::Undecodable { .. } | ReplayError::Rejected { .. } => {
            format!("fix the cause or add --continue-on-error, then continue with --resume {id}")
        }
        ReplayError::NotFound(_) | ReplayError::AlreadyCompleted(_) => "omit --resume to start a new replay".to_owned(),
        _ => format!("continue with --resume {id}"),
    };
    if let ReplayError::Rejected { event, .. } = &error {
        return format!("{error}: {}; {remedy}", event.problem);
    }
    format!("{}; {remedy}", error_chain(&error))
}

fn report(id: Uuid, outcome: &Outcome) -> Output {
    let sent = plural(outcome.sent, "event", "events");
    let mut text = if outcome.was_stopped {
        format!("Stopped after {sent}. Continue with --resume {id}")
    } else {
        format!("{sent} replayed, {} undecodable, {} rejected.", outcome.undecodable, outcome.rejected)
    };
    for event in &outcome.bad_events {
        let _ = write!(text, "\n{}: {}", escape(&event.to_string()), escape(&event.problem));
    }
    let omitted = (outcome.undecodable + outcome.rejected).saturating_sub(outcome.bad_events.len() as u64);
    if omitted > 0 {
        let _ = write!(text, "\n{omitted} more not shown (from an earlier run, or beyond the first 1,000).");
    }
    for (aggregate_type, aggregate_id, from) in &outcome.held {
        let (aggregate_type, aggregate_id) = (escape(aggregate_type), escape(aggregate_id));
        let _ = write!(text, "\n{aggregate_type} {aggregate_id} is held; sequence {from} and later were not sent.");
    }
    let held: Vec<_> = outcome
        .held
        .iter()
        .map(|(ty, id, from)| json!({ "aggregate_type": ty, "aggregate_id": id, "from_sequence": from }))
        .collect();
    let json = json!({
        "replay_id": id,
        "events": outcome.sent,
        "undecodable": outcome.undecodable,
        "rejected": outcome.rejected,
        "bad_events": outcome.bad_events.iter().map(event_to_json).collect::<Vec<_>>(),
        "held": held,
        "dry_run": false,
        "completed": !outcome.was_stopped,
    });
    Output { exit_code: if outcome.was_stopped { EXIT_FAILURE } else { 0 }, ..Output::new(text, json) }
}

fn event_to_json(event: &ReportedEvent) -> Value {
    json!({
        "event_id": event.event_id,
        "event_type": event.event_type,
        "schema_version": event.schema_version,
        "aggregate_type": event.aggregate_type,
        "aggregate_id": event.aggregate_id,
        "aggregate_sequence": event.aggregate_sequence,
        "path": event.path,
        "problem": event.problem,
    })
}

fn build_selection(args: &ReplayArgs) -> Selection {
    let mut selection = args.aggregate_type.as_ref().map_or_else(Selection::all, Selection::of);
    if let Some(id) = &args.aggregate_id {
        selection = selection.aggregate(id);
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
