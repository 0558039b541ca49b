//! The causes of an event, and the results of handling it.

use std::{collections::BTreeMap, time::Duration};

use maud::{Markup, html};
use outbox_runtime::{
    admin::{
        self, Consumption, Schema,
        unstable::{
            events::{self, ConsumerReplacement, LoggedEvent},
            tenant_of,
        },
    },
    event::{CAUSATION_HEADER, CORRELATION_HEADER},
};
use serde_json::Value;
use uuid::Uuid;

use super::{
    html::{
        PAGE_SIZE, badge, event_url, instance_name, message, parked_event_url, short_id, state_badge, table,
        tenant_suffix, time, url,
    },
    page::{Context, PageError},
    payload::{self, Visibility},
};

/// The headers that [`origin`] shows.
pub(super) const ORIGIN_HEADERS: [&str; 2] = [CAUSATION_HEADER, CORRELATION_HEADER];

/// Renders links to the event's cause and to all correlated events, as entries of a description list.
pub(super) fn origin(id: Uuid, headers: &Value) -> Markup {
    let [cause, correlation] = ORIGIN_HEADERS.map(|name| headers.get(name).and_then(Value::as_str));
    let correlation = correlation.map_or_else(|| id.to_string(), str::to_owned);
    html! {
        @if let Some(cause) = cause {
            dt { "Caused by" }
            dd {
                @if let Ok(cause) = Uuid::parse_str(cause) { a href=(event_url(cause)) { code { (cause) } } }
                @else { code { (cause) } }
            }
        }
        dt { "Correlation ID" }
        dd { a href=(url("events", &[("correlation_id", correlation.as_str())])) { code { (correlation) } } }
    }
}

/// Renders a consumer's failed attempts at an event, if there are any.
pub(super) async fn attempts(
    context: &Context,
    consumer: &str,
    id: Uuid,
    visibility: Visibility,
) -> Result<Markup, PageError> {
    let attempts = admin::unstable::attempts(&context.db, consumer, id).await?;
    let rows = html! {
        @for attempt in &attempts {
            tr {
                td { (attempt.number) } td { (time(attempt.at)) }
                td { (instance_name(attempt.instance_id, attempt.label.as_deref())) }
                td { (payload::event_error(context, &attempt.event_type, &attempt.error, visibility)) }
            }
        }
    };
    Ok(html! {
        @if !attempts.is_empty() {
            h2 { "Failed attempts of " (consumer) }
            (table(&["Attempt", "Time", "Instance", "Error"], &rows))
        }
    })
}

/// This database's records of the handling of an event, which may be in another database's log.
pub(super) struct Trail {
    id: Uuid,
    consumers: Vec<(String, Consumption)>,
    replacements: Vec<ConsumerReplacement>,
    visibility: Visibility,
    failures: Vec<Markup>,
    /// `None` without an outbox.
    caused: Option<Vec<LoggedEvent>>,
    caused_table: Markup,
}

impl Trail {
    pub(super) async fn find(context: &Context, id: Uuid, visibility: Visibility) -> Result<Self, PageError> {
        let db = &context.db;
        let mut consumers = Vec::new();
        let mut failures = Vec::new();
        if context.has(Schema::Inbox).await? {
            for name in admin::unstable::consumers(db).await? {
                let consumption = admin::wait_for_consumer(db, &name, id, Duration::ZERO).await?;
                failures.push(attempts(context, &name, id, visibility).await?);
                consumers.push((name, consumption));
            }
        }
        let caused =
            if context.has(Schema::Outbox).await? { Some(events::caused_by(db, id, PAGE_SIZE).await?) } else { None };
        let caused_table = event_table(context, caused.as_deref().unwrap_or_default()).await?;
        let replacements = events::replacements(db, id).await?;
        Ok(Self { id, consumers, replacements, visibility, failures, caused, caused_table })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.replacements.is_empty()
            && self.caused.as_ref().is_none_or(Vec::is_empty)
            && self.consumers.iter().all(|(_, state)| matches!(state, Consumption::TimedOut | Consumption::Halted(_)))
    }

    pub(super) fn render(&self) -> Markup {
        let rows = html! {
            @for (name, consumption) in &self.consumers { tr { td { (name) } td { (self.state(name, consumption)) } } }
        };
        let search = format!("events?caused_by={}", self.id);
        html! {
            @for replacement in &self.replacements {
                h2 { "Replacement in consumer " (replacement.consumer) }
                p.notice.note {
                    "Replaced by " (replacement.actor) ", " (time(replacement.repaired_at)) ": " (message(&replacement.reason))
                }
                @if let Some(event) = &replacement.event { (payload::panels("Replacement", event, self.visibility)) }
                @else { p.muted { "The stored replacement is corrupt." } }
            }
            @if !self.consumers.is_empty() {
                h2 { "Consumers in this database" }
                (table(&["Consumer", "State"], &rows))
            }
            @for section in &self.failures { (section) }
            @if let Some(caused) = &self.caused {
                h2 { "Events it caused" }
                @if !caused.is_empty() { (self.caused_table) }
                p.muted {
                    (if caused.is_empty() { "None among the next 5,000 events. " } else { "Only the next 5,000 events were examined. " })
                    a href=(search) { "Search the log" }
                }
            }
        }
    }

    fn state(&self, consumer: &str, consumption: &Consumption) -> Markup {
        let is_replaced = self.replacements.iter().any(|replacement| replacement.consumer == consumer);
        match consumption {
            Consumption::Applied if is_replaced => badge("good", "applied the replacement"),
            Consumption::Applied => badge("good", "applied"),
            Consumption::Unhandled => badge("note", "unhandled"),
            Consumption::Skipped => badge("warning", "skipped"),
            Consumption::Superseded => badge("note", "superseded by a newer occurrence"),
            Consumption::Expired => badge("note", "passed, record expired"),
            Consumption::Parked(None) => badge("warning", "parked behind an earlier event"),
            Consumption::Parked(Some(reason)) => {
                html! { a.badge.problem href=(parked_event_url(consumer, self.id)) { (reason) } }
            }
            Consumption::Halted(blocker) => html! {
                (badge("warning", "no record")) " The projection is halted at "
                a href=(parked_event_url(consumer, *blocker)) { code { (blocker) } } "."
            },
            _ => {
                html! { (badge("note", "no record")) span.muted { " Not received, or older than the inbox's retention." } }
            }
        }
    }
}

/// Renders `events` with their states in the outbox and in this database's consumers.
pub(super) async fn event_table(context: &Context, events: &[LoggedEvent]) -> Result<Markup, PageError> {
    let states = if !events.is_empty() && context.has(Schema::Inbox).await? {
        admin::unstable::consumptions(&context.db, events).await?
    } else {
        BTreeMap::new()
    };
    let rows = html! {
        @for event in events {
            @let tenant = tenant_of(&event.sequence_id, &event.aggregate_id);
            @let aggregate = [
                ("aggregate_type", &*event.aggregate_type),
                ("aggregate_id", &event.aggregate_id),
                ("tenant", tenant.as_deref().unwrap_or_default()),
            ];
            tr {
                td { a href=(event_url(event.event_id)) { (short_id(event.event_id)) } }
                td { (state_badge(&event.state)) }
                td {
                    @if let Some(consumers) = states.get(&event.event_id) {
                        @for (name, state) in consumers { (consumer_badge(name, event.event_id, state)) " " }
                    } @else { span.muted { "none in this database" } }
                }
                td { (event.event_type) span.muted { " v" (event.schema_version) } }
                td { a href=(url("events", &aggregate)) { (event.aggregate_type) " " (event.aggregate_id) } (tenant_suffix(&event.sequence_id, &event.aggregate_id)) }
                td { (event.aggregate_sequence) }
                td { (time(event.recorded_at)) }
            }
        }
    };
    Ok(table(&["Event", "Outbox", "Consumers", "Type", "Aggregate", "Sequence", "Recorded"], &rows))
}

fn consumer_badge(consumer: &str, id: Uuid, state: &Consumption) -> Markup {
    let (tone, text) = match state {
        Consumption::Applied => ("good", "applied"),
        Consumption::Unhandled => ("warning", "unhandled"),
        Consumption::Skipped => ("warning", "skipped"),
        Consumption::Superseded => ("note", "superseded"),
        Consumption::Parked(None) => ("warning", "parked"),
        Consumption::Parked(Some(reason)) => {
            return html! { a.badge.problem href=(parked_event_url(consumer, id)) { (consumer) ": " (reason) } };
        }
        _ => ("note", "no record"),
    };
    badge(tone, format_args!("{consumer}: {text}"))
}
