//! `outbox status`.

use std::fmt::Write as _;

use chrono::SecondsFormat;
use outbox_runtime::admin::{self, unstable::Status};
use sea_orm::DatabaseConnection;
use serde_json::{Value, json};

use super::{
    consumers,
    error::CliError,
    output::{Output, escape, format_age, plural, table, with_fields},
    subscriptions,
};

const MAX_LISTED_UNCLAIMED: usize = 20;

pub(super) async fn run(db: &DatabaseConnection) -> Result<Output, CliError> {
    let status = admin::unstable::status(db).await?;
    // Counting a backlog reads all of it, so `top` omits the subscriptions.
    let list = if status.producer_id.is_some() { admin::unstable::subscriptions(db).await? } else { Vec::new() };
    let mut text = to_text(&status);
    if !list.is_empty() {
        let _ = write!(text, "\n\n{}", subscriptions::to_text(&list));
    }
    Ok(Output::new(text, with_fields(to_json(&status), [("subscriptions", subscriptions::to_json(&list))])))
}

pub(super) fn to_text(status: &Status) -> String {
    let mut text = String::new();
    if !status.lanes.is_empty() {
        text = outbox_text(status);
    }
    if status.backlog.overdue_timers > 0 {
        let timers = plural(status.backlog.overdue_timers, "timer is", "timers are");
        let _ = write!(text, "\n\n{timers} overdue; see `outbox timers list`.");
    }
    if let Some(slot) = &status.debezium_slot {
        let mebibytes = |bytes: u64| format!("{} MiB", bytes >> 20);
        let row = vec![
            slot.name.clone(),
            slot.state.to_string(),
            mebibytes(slot.lag_bytes),
            mebibytes(slot.retained_bytes),
            slot.headroom_bytes.map_or_else(|| "-".to_owned(), mebibytes),
        ];
        let _ = write!(text, "\n\n{}", table(&["SLOT", "STATE", "LAG", "RETAINED", "HEADROOM"], [row]));
    }
    if !status.consumers.is_empty() {
        let _ = write!(text, "\n\n{}", consumers::to_text(&status.consumers));
    }
    if !status.parked.is_empty() {
        let rows = status.parked.iter().map(|parked| {
            let reason = parked.reason.as_ref().map_or_else(|| "behind an earlier event".into(), ToString::to_string);
            vec![parked.consumer.clone(), reason, parked.events.to_string(), format_age(parked.oldest)]
        });
        let _ = write!(text, "\n\n{}", table(&["CONSUMER", "PARKED", "EVENTS", "OLDEST"], rows));
    }
    if !status.sagas.is_empty() {
        let rows =
            status.sagas.iter().map(|saga| vec![saga.name.clone(), saga.stuck.to_string(), saga.overdue.to_string()]);
        let _ = write!(text, "\n\n{}", table(&["SAGA", "STUCK", "OVERDUE"], rows));
    }
    if text.is_empty() {
        // The database has only the inbox tables.
        text.push_str("No parked events.");
    }
    text.trim_start().to_owned()
}

fn outbox_text(status: &Status) -> String {
    let backlog = &status.backlog;
    let about = if backlog.is_estimated { "about " } else { "" };
    let oldest = backlog.oldest.map_or_else(String::new, |oldest| format!(", oldest {}", format_age(oldest)));
    // A rejected event can be days old, so also show the delay of the other events.
    let ready = backlog.oldest_ready.filter(|ready| Some(*ready) < backlog.oldest);
    let ready = ready.map_or_else(String::new, |ready| format!(", oldest ready {}", format_age(ready)));
    let side = if status.has_relay_beside_feed { " for the broker" } else { "" };
    let mut text = format!("pending    {about}{}{side}{oldest}{ready}\n", plural(backlog.pending, "event", "events"));
    if let Some(slot) = status.debezium_slot.as_ref().map(|slot| &slot.name) {
        let publisher = format!("publisher  Debezium, through slot `{slot}`; only the slot's lag shows its progress");
        if backlog.pending == 0 {
            return publisher;
        }
        let _ = writeln!(text, "{publisher}");
    }
    let producer = status.producer_id.as_deref().unwrap_or_default();
    if status.uses_only_feed() {
        return format!("{text}producer   {producer}\ntransport  database");
    }
    if status.only_consumes {
        return format!("{text}producer   {producer}\nrelay      not needed, because the outbox is unused");
    }
    if status.lacks_transport {
        return format!("{text}producer   {producer}\ntransport  none; start a consumer, or a relay for a broker");
    }
    let retrying = backlog.retrying();
    let _ = writeln!(
        text,
        "parked     {}: {} quarantined, {retrying} retrying",
        plural(backlog.parked, "aggregate", "aggregates"),
        backlog.quarantined
    );
    let _ = writeln!(text, "lanes      {}, {}", status.lanes.len(), describe_unclaimed(status));
    let _ = writeln!(text, "producer   {producer}");
    if status.has_relay_beside_feed {
        text.push_str("transport  database and broker\n");
    }
    if let Some(since) = status.relay_since {
        let since = since.to_rfc3339_opts(SecondsFormat::Micros, true);
        let _ = writeln!(text, "relay      publishes the events recorded since {since}");
    }
    if status.relays.is_empty() && status.has_relay_beside_feed {
        text.push_str("\nNo relay is running, so events are kept for the broker; see `outbox doctor`.");
    } else if status.relays.is_empty() {
        text.push_str("\nNo relay is running, so events are not being published.");
    } else {
        let rows = status.relays.iter().map(|relay| {
            let state = match relay.heartbeat_overdue {
                Some(overdue) => format!("expired {} ago", format_age(overdue)),
                None if relay.is_standby => "standby".to_owned(),
                None if relay.error.is_some() => "failing".to_owned(),
                None => "live".to_owned(),
            };
            vec![relay.relay.clone(), state, relay.lanes.to_string(), format_age(relay.age)]
        });
        let _ = write!(text, "\n{}", table(&["RELAY", "STATE", "LANES", "AGE"], rows));
        for relay in status.relays.iter().filter(|relay| relay.is_live) {
            if let Some(error) = &relay.error {
                let _ = write!(text, "\n\nRelay {} cannot publish: {}", escape(&relay.relay), escape(error));
            }
        }
    }
    text
}

/// Counts the unclaimed lanes, and lists them unless all lanes are unclaimed.
fn describe_unclaimed(status: &Status) -> String {
    let unclaimed: Vec<_> =
        status.lanes.iter().filter(|lane| lane.relay.is_none()).map(|lane| lane.lane.to_string()).collect();
    let mut text = format!("{} without a relay", unclaimed.len());
    if !unclaimed.is_empty() && unclaimed.len() < status.lanes.len() {
        let more = if unclaimed.len() > MAX_LISTED_UNCLAIMED { ", …" } else { "" };
        let _ = write!(text, ": {}{more}", unclaimed.get(..MAX_LISTED_UNCLAIMED).unwrap_or(&unclaimed).join(", "));
    }
    text
}

pub(super) fn to_json(status: &Status) -> Value {
    let backlog = &status.backlog;
    let seconds = |age: std::time::Duration| age.as_secs_f64();
    json!({
        "producer_id": status.producer_id,
        "debezium_slot": status.debezium_slot.as_ref().map(|slot| &slot.name),
        "uses_feed": status.uses_feed,
        "relay_beside_feed": status.has_relay_beside_feed,
        "relay_since": status.relay_since,
        "slots": status.debezium_slot.iter().map(|slot| json!({
            "slot": slot.name, "state": slot.state.to_string(), "lag_bytes": slot.lag_bytes,
            "retained_bytes": slot.retained_bytes, "headroom_bytes": slot.headroom_bytes,
        })).collect::<Vec<_>>(),
        "pending": backlog.pending,
        "pending_is_estimated": backlog.is_estimated,
        "oldest_seconds": backlog.oldest.map(seconds),
        "oldest_ready_age_seconds": backlog.oldest_ready.map(seconds),
        "parked_aggregates": backlog.parked,
        "overdue_timers": backlog.overdue_timers,
        "quarantined_aggregates": backlog.quarantined,
        "relays": status.relays.iter().map(|relay| json!({
            "relay": relay.relay, "live": relay.is_live, "lanes": relay.lanes, "age_seconds": seconds(relay.age),
            "heartbeat_overdue_seconds": relay.heartbeat_overdue.map(seconds),
            "standby": relay.is_standby, "error": relay.error,
        })).collect::<Vec<_>>(),
        "lanes": status.lanes.iter().map(|lane| json!({
            "lane": lane.lane,
            "relay": lane.relay,
        })).collect::<Vec<_>>(),
        "consumers": consumers::to_json(&status.consumers),
        "parked": status.parked.iter().map(|parked| json!({
            "consumer": parked.consumer,
            "reason": parked.reason.as_ref().map(ToString::to_string),
            "events": parked.events,
            "oldest_seconds": seconds(parked.oldest),
        })).collect::<Vec<_>>(),
        "sagas": status.sagas.iter().map(|saga| json!({
            "saga": saga.name, "stuck": saga.stuck, "overdue": saga.overdue,
        })).collect::<Vec<_>>(),
    })
}
