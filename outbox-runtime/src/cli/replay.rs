//! `outbox replay`.

use std::{
    fmt::Write as _,
    io::{self, Write as _},
    time::Duration,
};

use chrono::{DateTime, TimeDelta, Utc};
use indicatif::ProgressBar;
use sea_orm::DatabaseConnection;
use serde_json::{Value, json};
use uuid::Uuid;

use super::{
    answer::{Answer, Failure, plural},
    args, broker,
    repair::confirm,
};
use crate::{
    replay::{Gaps, NamedEvent, OnBadEvent, Outcome, Replay, ReplayError, Selection},
    telemetry::chain,
    transport::BoxPublisher,
};

pub(super) async fn replay(
    db: &DatabaseConnection,
    args: args::Replay,
    known: &[(String, BoxPublisher)],
) -> Result<Answer, Failure> {
    let selection = select(&args);
    let most = if args.resume.is_none() { selection.count(db).await? } else { 0 };
    let unknown = if most == 0 && args.resume.is_none() { unknown(db, &args).await? } else { None };
    if args.dry.dry_run {
        let mut text = format!("{} would be sent again.", plural(most, "event", "events"));
        if let Some(name) = unknown {
            let _ = write!(text, " The log has nothing of the {name}.");
        }
        return Ok(Answer::new(text, json!({ "events": most, "done": false })));
    }
    if let Some(name) = unknown {
        return Err(
            format!("the log has nothing of the {name}: `outbox events list` shows the names that it has").into()
        );
    }
    let publisher = broker::publisher(&args.to, known).await?;
    let question = match args.resume {
        None => format!("Send {} again, to all who listen there?", plural(most, "event", "events")),
        Some(id) => format!("Go on with replay {id}?"),
    };
    confirm(&question, args.yes)?;
    let mut replay = match args.resume {
        None => Replay::to_publisher(db.clone(), selection, publisher),
        Some(id) => Replay::resume(db.clone(), id, publisher),
    };
    if args.accept_gaps {
        replay = replay.gaps(Gaps::Accept);
    }
    if args.go_on {
        replay = replay.on_undecodable(OnBadEvent::Continue).on_rejected(OnBadEvent::Continue);
    }
    if let Some(rate) = args.rate {
        replay = replay.rate(rate);
    }
    let bar = if most > 0 { ProgressBar::new(most) } else { ProgressBar::new_spinner() };
    let (id, stopper, shown) = (replay.id(), replay.stopper(), bar.clone());
    let mut running = std::pin::pin!(replay.on_progress(move |progress| shown.set_position(progress.sent)).run());
    let mut interrupted = std::pin::pin!(tokio::signal::ctrl_c());
    let mut silence = std::pin::pin!(tokio::time::sleep(PATIENCE));
    let mut is_told = false;
    let outcome = loop {
        tokio::select! {
            outcome = &mut running => break outcome,
            // It ends after what is on its way, and can be resumed there.
            _ = &mut interrupted => {
                stopper.stop();
                break running.await;
            }
            () = &mut silence, if !is_told => {
                is_told = true;
                if bar.position() == 0 {
                    let why = "Nothing was sent yet: the broker does not answer, or the first event waits for a relay. Both are tried again and \
                        again. Ctrl-C stops.";
                    // Whoever reads it may have closed the pipe.
                    let _ = writeln!(io::stderr(), "{why}");
                }
            }
        }
    };
    bar.finish_and_clear();
    outcome.map(|outcome| told(id, &outcome)).map_err(|error| Failure::from(advice(id, &error)))
}

/// The first condition that nothing in the log meets whatever the others are: a misspelt name, most likely.
async fn unknown(db: &DatabaseConnection, args: &args::Replay) -> Result<Option<String>, Failure> {
    if let Some(name) = &args.aggregate_type
        && Selection::of(name).count(db).await? == 0
    {
        return Ok(Some(format!("aggregate type `{name}`")));
    }
    if let Some(name) = &args.event_type
        && Selection::all().event_type(name).count(db).await? == 0
    {
        return Ok(Some(format!("event type `{name}`")));
    }
    Ok(None)
}

/// For the broker to take the first event.
const PATIENCE: Duration = Duration::from_secs(10);

fn advice(id: Uuid, error: &ReplayError) -> String {
    let what_to_do = match error {
        ReplayError::HistoryGap { .. } => "begin again with --accept-gaps to send what is left".to_owned(),
        ReplayError::Undecodable { .. } | ReplayError::Rejected { .. } => {
            format!("mend the cause, or add --go-on; then --resume {id}")
        }
        ReplayError::Unknown(_) | ReplayError::Done(_) => "begin a new one".to_owned(),
        _ => format!("go on with --resume {id}"),
    };
    format!("{}\n{what_to_do}", chain(error))
}

fn told(id: Uuid, outcome: &Outcome) -> Answer {
    let sent = plural(outcome.sent, "event", "events");
    let mut text = if outcome.was_stopped {
        format!("Stopped after {sent}: go on with --resume {id}")
    } else {
        format!("{sent} sent again, {} undecodable, {} rejected.", outcome.undecodable, outcome.rejected)
    };
    for event in &outcome.named {
        let _ = write!(text, "\n{event}: {}", event.problem.replace('\n', " "));
    }
    let more = (outcome.undecodable + outcome.rejected).saturating_sub(outcome.named.len() as u64);
    if more > 0 {
        let _ = write!(
            text,
            "\n{more} more are not named: an earlier run has met them, or they come after the first thousand."
        );
    }
    for (aggregate_type, aggregate_id, from) in &outcome.held {
        let _ = write!(text, "\n{aggregate_type} {aggregate_id} is held: nothing was sent from number {from} on.");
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
        "named": outcome.named.iter().map(named).collect::<Vec<_>>(),
        "held": held,
        "done": !outcome.was_stopped,
    });
    Answer { code: u8::from(outcome.was_stopped), ..Answer::new(text, json) }
}

fn named(event: &NamedEvent) -> Value {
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

fn select(args: &args::Replay) -> Selection {
    let mut selection = args.aggregate_type.as_ref().map_or_else(Selection::all, Selection::of);
    if let Some(id) = &args.aggregate_id {
        selection = selection.aggregate(id);
    }
    if let Some(event_type) = &args.event_type {
        selection = selection.event_type(event_type);
    }
    if args.from.is_some() || args.until.is_some() {
        selection = selection.recorded(
            args.from.unwrap_or(DateTime::UNIX_EPOCH),
            args.until.unwrap_or_else(|| Utc::now() + TimeDelta::days(36_500)),
        );
    }
    selection
}
