//! `outbox status`: one screen.

use std::fmt::Write as _;

use sea_orm::DatabaseConnection;
use serde_json::{Value, json};

use super::answer::{Answer, Failure, age, plural, table};
use crate::{admin, admin::Status};

pub(super) async fn status(db: &DatabaseConnection) -> Result<Answer, Failure> {
    let status = admin::status(db).await?;
    Ok(Answer::new(screen(&status), json(&status)))
}

pub(super) fn screen(status: &Status) -> String {
    let mut text = String::new();
    if !status.lanes.is_empty() {
        text = producer(status);
    }
    if !status.parked.is_empty() {
        let rows = status.parked.iter().map(|parked| {
            let is_rebuilt = status.rebuilds.iter().any(|rebuild| rebuild.consumer == parked.consumer);
            let waits = if is_rebuilt { "for a rebuild" } else { "behind another" };
            let reason = parked.reason.as_ref().map_or_else(|| waits.to_owned(), ToString::to_string);
            vec![parked.consumer.clone(), reason, parked.events.to_string(), age(parked.oldest)]
        });
        let _ = write!(text, "\n\n{}", table(&["CONSUMER", "PARKED", "EVENTS", "OLDEST"], rows));
    }
    for rebuild in &status.rebuilds {
        let end = if rebuild.is_running == Some(false) { ", and nobody runs it: see `outbox doctor`" } else { "" };
        let (consumer, replay, age) = (&rebuild.consumer, rebuild.replay_id, age(rebuild.age));
        let _ = write!(text, "\n\nReplay {replay} has been building the state of {consumer} anew for {age}{end}.");
    }
    if text.is_empty() {
        // A database with a consumer's tables only.
        text.push_str("Nothing is parked.");
    }
    text.trim_start().to_owned()
}

fn producer(status: &Status) -> String {
    let backlog = &status.backlog;
    let about = if backlog.is_estimated { "about " } else { "" };
    let oldest = backlog.oldest.map_or_else(String::new, |oldest| format!(", the oldest waits for {}", age(oldest)));
    // What the broker has rejected may wait for days, and says nothing of the others.
    let free = backlog.oldest_free.filter(|free| Some(*free) < backlog.oldest);
    let free = free.map_or_else(String::new, |free| format!(", the oldest that nothing holds for {}", age(free)));
    let mut text = format!("pending    {about}{}{oldest}{free}\n", plural(backlog.pending, "event", "events"));
    let more = if status.recorded >= MOST_RECENT { "more than " } else { "" };
    let stored = plural(status.recorded, "event", "events");
    let _ = writeln!(
        text,
        "last minute {more}{stored} stored, {} of them wait, behind older ones if there are",
        status.waiting
    );
    let retrying = backlog.held.saturating_sub(backlog.scheduled + backlog.quarantined);
    let _ = writeln!(
        text,
        "held       {}: {} in quarantine, {retrying} tried again, {} scheduled",
        plural(backlog.held, "aggregate", "aggregates"),
        backlog.quarantined,
        backlog.scheduled
    );
    let _ = writeln!(text, "lanes      {}, {}", status.lanes.len(), unclaimed(status));
    if status.relays.is_empty() {
        text.push_str("\nNo relay runs: nothing is published.");
    } else {
        let rows = status.relays.iter().map(|relay| {
            let state =
                relay.silent_for.map_or_else(|| "live".to_owned(), |silent| format!("silent for {}", age(silent)));
            vec![relay.relay.clone(), state, relay.lanes.to_string(), age(relay.age)]
        });
        let _ = write!(text, "\n{}", table(&["RELAY", "STATE", "LANES", "AGE"], rows));
    }
    if let Some(lanes) = &backlog.lanes {
        let mut lanes: Vec<_> = lanes.iter().collect();
        lanes.sort_by(|a, b| b.1.cmp(a.1));
        let rows = lanes.iter().take(LONGEST).map(|(lane, events)| {
            let owner = status.lanes.iter().find(|owner| owner.lane == **lane).and_then(|owner| owner.relay.clone());
            vec![lane.to_string(), events.to_string(), owner.unwrap_or_else(|| "nobody".to_owned())]
        });
        if !lanes.is_empty() {
            let _ = write!(text, "\n\n{}", table(&["LANE", "PENDING", "RELAY"], rows));
        }
    }
    text
}

/// How many lanes have no relay, and which, unless it is all of them.
fn unclaimed(status: &Status) -> String {
    let free: Vec<_> =
        status.lanes.iter().filter(|lane| lane.relay.is_none()).map(|lane| lane.lane.to_string()).collect();
    let mut text = format!("{} without a relay", free.len());
    if !free.is_empty() && free.len() < status.lanes.len() {
        let more = if free.len() > MOST_UNCLAIMED { ", …" } else { "" };
        let _ = write!(text, ": {}{more}", free.get(..MOST_UNCLAIMED).unwrap_or(&free).join(", "));
    }
    text
}

/// Where the count of recent events ends.
const MOST_RECENT: u64 = 20_000;
/// Lanes that are shown.
const LONGEST: usize = 5;
/// Of those without a relay.
const MOST_UNCLAIMED: usize = 20;

pub(super) fn json(status: &Status) -> Value {
    let backlog = &status.backlog;
    let seconds = |age: std::time::Duration| age.as_secs_f64();
    json!({
        "pending": backlog.pending,
        "pending_is_estimated": backlog.is_estimated,
        "oldest_seconds": backlog.oldest.map(seconds),
        "oldest_ready_age_seconds": backlog.oldest_free.map(seconds),
        "oldest_seconds_by_aggregate_type":
            backlog.oldest_by_type.iter().map(|(ty, age)| (ty.clone(), seconds(*age).into())).collect::<serde_json::Map<_, _>>(),
        "held_aggregates": backlog.held,
        "scheduled_aggregates": backlog.scheduled,
        "quarantined_aggregates": backlog.quarantined,
        "recorded_last_minute": status.recorded,
        "waiting_of_last_minute": status.waiting,
        "relays": status.relays.iter().map(|relay| json!({
            "relay": relay.relay, "live": relay.is_live, "lanes": relay.lanes, "age_seconds": seconds(relay.age),
            "silent_seconds": relay.silent_for.map(seconds),
        })).collect::<Vec<_>>(),
        "lanes": status.lanes.iter().map(|lane| json!({
            "lane": lane.lane,
            "relay": lane.relay,
            "pending": backlog.lanes.as_ref().map(|lanes| lanes.get(&lane.lane).copied().unwrap_or(0)),
        })).collect::<Vec<_>>(),
        "parked": status.parked.iter().map(|parked| json!({
            "consumer": parked.consumer,
            "reason": parked.reason.as_ref().map(ToString::to_string),
            "events": parked.events,
            "oldest_seconds": seconds(parked.oldest),
        })).collect::<Vec<_>>(),
        "rebuilds": status.rebuilds.iter().map(|rebuild| json!({
            "consumer": rebuild.consumer,
            "replay_id": rebuild.replay_id,
            "age_seconds": seconds(rebuild.age),
            "running": rebuild.is_running,
        })).collect::<Vec<_>>(),
    })
}
