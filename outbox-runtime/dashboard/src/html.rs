//! Markup and formatting that several pages share. `maud` escapes all interpolated text.

use std::fmt::Display;

use chrono::{DateTime, SecondsFormat, Utc};
use maud::{Markup, PreEscaped, html};
use outbox_runtime::admin::{
    repair::Target,
    unstable::{events::EventState, tenant_of},
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use uuid::Uuid;

/// The number of rows on a page.
pub(super) const PAGE_SIZE: u32 = 50;

/// Returns a relative URL, omitting the parameters that are empty.
pub(super) fn url(path: &str, parameters: &[(&str, &str)]) -> String {
    let encode = |(name, value): &(&str, &str)| format!("{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC));
    let query: Vec<_> = parameters.iter().filter(|(_, value)| !value.is_empty()).map(encode).collect();
    if query.is_empty() { path.to_owned() } else { format!("{path}?{}", query.join("&")) }
}

/// Converts the `consumer` parameter, which is empty for the relay.
pub(super) fn target(consumer: &str) -> Target<'_> {
    if consumer.is_empty() { Target::Outbox } else { Target::Consumer(consumer) }
}

pub(super) fn parked_event_url(consumer: &str, event_id: Uuid) -> String {
    url("parked-event", &[("consumer", consumer), ("id", &event_id.to_string())])
}

pub(super) fn event_url(event_id: Uuid) -> String {
    format!("event?id={event_id}")
}

/// Returns the random end of an ID. Its start is a timestamp, which neighbouring events share.
pub(super) fn short_id(event_id: Uuid) -> Markup {
    html! { code title=(event_id) { "…" (format!("{:08x}", event_id.as_u128() & 0xffff_ffff)) } }
}

/// Renders an instance's label with the end of its ID, because several instances can run on one host.
pub(super) fn instance_name(id: Uuid, label: Option<&str>) -> Markup {
    html! { @if let Some(text) = label { (text) " " } (short_id(id)) }
}

/// Labels each cell with its heading, so that a narrow screen can show a row as a list.
pub(super) fn table(headings: &[&str], rows: &Markup) -> Markup {
    // Text is escaped, so `<td` only occurs as a tag.
    let mut parts = rows.0.split("<td");
    let mut labelled = parts.next().unwrap_or_default().to_owned();
    for (cell, heading) in parts.zip(headings.iter().cycle()) {
        let label = html! { (heading) }.into_string();
        labelled.extend(["<td data-label=\"", label.as_str(), "\"", cell]);
    }
    html! {
        div.scroll tabindex="0" {
            table {
                thead { tr { @for heading in headings { th scope="col" { (heading) } } } }
                tbody { (PreEscaped(labelled)) }
            }
        }
    }
}

pub(super) fn empty(title: &str, advice: &str) -> Markup {
    html! { div.empty { p { strong { (title) } } p.muted { (advice) } } }
}

/// `tone` is `good`, `note`, `warning` or `problem`.
pub(super) fn badge(tone: &str, text: impl Display) -> Markup {
    html! { span.badge.(tone) { (text) } }
}

pub(super) fn state_badge(state: &EventState) -> Markup {
    let tone = match state {
        EventState::Published => "good",
        EventState::Quarantined => "problem",
        EventState::Retrying | EventState::Parked => "warning",
        _ => "note",
    };
    badge(tone, state)
}

pub(super) fn time(time: DateTime<Utc>) -> Markup {
    let exact = time.to_rfc3339_opts(SecondsFormat::Millis, true);
    html! { time datetime=(exact) title=(exact) { (time.format("%Y-%m-%d %H:%M:%S")) " UTC" } }
}

/// Formats a count with thousands separators.
pub(super) fn number(count: u64) -> String {
    if count < 1_000 { count.to_string() } else { format!("{},{:03}", number(count / 1_000), count % 1_000) }
}

pub(super) fn event_count(count: u64) -> String {
    format!("{} {}", number(count), if count == 1 { "event" } else { "events" })
}

/// Renders a message from the library, in which backticks mark code.
pub(super) fn message(text: &str) -> Markup {
    html! { @for (index, part) in text.split('`').enumerate() { @if index % 2 == 0 { (part) } @else { code { (part) } } } }
}

/// Returns the text that follows the ID of a tenant's aggregate, or an empty one.
pub(super) fn tenant_suffix(sequence_id: &str, aggregate_id: &str) -> String {
    tenant_of(sequence_id, aggregate_id).map(|tenant| format!(" of tenant {tenant}")).unwrap_or_default()
}
