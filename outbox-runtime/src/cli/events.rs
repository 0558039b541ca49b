//! `outbox events`.

use std::fmt::Write as _;

use sea_orm::DatabaseConnection;
use serde_json::{Value, json};

use super::{
    answer::{Answer, Failure, instant, short, since, table, with},
    args::{Events, State},
    payload::shown,
};
use crate::{
    admin::{
        events,
        events::{EventState, Find, LoggedEvent},
    },
    retention::ArchivedEvent,
};

pub(super) async fn events(db: &DatabaseConnection, command: Events) -> Result<Answer, Failure> {
    match command {
        Events::List { aggregate_type, aggregate_id, event_type, unpublished, state, page } => {
            let state = state.map(|state| match state {
                State::Pending => EventState::Pending,
                State::Waiting => EventState::Waiting,
                State::Retrying => EventState::Retrying,
                State::Scheduled => EventState::Scheduled,
                State::Quarantined => EventState::Quarantined,
            });
            let find = Find {
                aggregate_type: aggregate_type.as_deref(),
                aggregate_id: aggregate_id.as_deref(),
                event_type: event_type.as_deref(),
                only_unpublished: unpublished,
                state: state.as_ref(),
                behind: page.behind,
            };
            Ok(list(&events::list(db, &find, page.limit).await?, page.limit))
        }
        Events::Show { event_id, reveal } => match events::find(db, event_id).await? {
            Some((event, stored)) => Ok(show(&event, &stored, reveal.reveal)),
            None => Err(format!(
                "the log has no event {event_id}: it was never committed, or it was published and has left the log since"
            )
            .into()),
        },
    }
}

fn list(events: &[LoggedEvent], limit: u32) -> Answer {
    let rows = events.iter().map(|event| {
        vec![
            event.event_id.to_string(),
            since(event.recorded_at),
            event.event_type.clone(),
            format!("{} {}", event.aggregate_type, event.aggregate_id),
            event.aggregate_sequence.to_string(),
            event.state.to_string(),
            event.error.as_deref().map(|error| short(error, 60)).unwrap_or_default(),
        ]
    });
    let mut text = table(&["EVENT", "AGE", "TYPE", "AGGREGATE", "NUMBER", "STATE", "ERROR"], rows);
    match events.last() {
        None => "No such events.".clone_into(&mut text),
        Some(last) if events.len() == limit as usize => {
            let _ = write!(text, "\n\nThere may be more: --behind {}", last.event_id);
        }
        Some(_) => {}
    }
    Answer::new(text, events.iter().map(json_of).collect())
}

fn json_of(event: &LoggedEvent) -> Value {
    json!({
        "event_id": event.event_id,
        "event_type": event.event_type,
        "schema_version": event.schema_version,
        "aggregate_type": event.aggregate_type,
        "aggregate_id": event.aggregate_id,
        "aggregate_sequence": event.aggregate_sequence,
        "recorded_at": instant(event.recorded_at),
        "state": event.state.to_string(),
        "attempts": event.attempts,
        "error": event.error,
        "relay": event.relay,
    })
}

fn show(event: &LoggedEvent, stored: &ArchivedEvent, reveal: bool) -> Answer {
    let payload = shown(&event.event_type, event.schema_version, &stored.payload, reveal);
    let mut text = String::new();
    let mut line = |name: &str, value: &dyn std::fmt::Display| {
        let _ = writeln!(text, "{name:<12}{value}");
    };
    line("event", &event.event_id);
    line("type", &format_args!("{} version {}", event.event_type, event.schema_version));
    line(
        "aggregate",
        &format_args!("{} {}, number {}", event.aggregate_type, event.aggregate_id, event.aggregate_sequence),
    );
    line("emitted", &instant(stored.occurred_at));
    line("recorded", &format_args!("{} ({} ago)", instant(event.recorded_at), since(event.recorded_at)));
    line("state", &event.state);
    if event.state == EventState::Published {
        if let Some(at) = stored.published_at {
            line("published", &instant(at));
        }
    } else {
        line("attempts", &event.attempts);
        line("relay", &event.relay.as_deref().unwrap_or("none that lives has its lane"));
    }
    if let Some(error) = &event.error {
        line("error", error);
    }
    let repair = stored.repair.as_ref().map(|repair| {
        line("repaired", &format_args!("{} by {}, {}: {}", repair.kind, repair.actor, instant(repair.repaired_at), repair.reason));
        let version = repair.schema_version.and_then(|version| u16::try_from(version).ok()).unwrap_or(0);
        let payload = repair.payload.as_ref().filter(|_| repair.kind == "replace");
        let payload = payload.map(|payload| shown(&event.event_type, version, payload, reveal));
        json!({ "kind": repair.kind, "who": repair.actor, "why": repair.reason, "at": instant(repair.repaired_at), "payload": payload })
    });
    line("headers", &stored.headers);
    let _ = write!(text, "payload\n{payload:#}");
    let more = [("headers", stored.headers.clone()), ("payload", payload), ("repair", repair.into())];
    Answer::new(text, with(json_of(event), more))
}
