//! What has become of a repaired event.
//!
//! A repair is only stored, and a relay or consumer carries it out later. These pages therefore read the event's state,
//! and refresh themselves until it is final.

use std::time::Duration;

use axum::response::Response;
use maud::{Markup, html};
use outbox_runtime::admin::{
    self, Consumption,
    unstable::events::{self, EventState},
};
use serde::Deserialize;
use uuid::Uuid;

use super::{
    consumers,
    html::{event_url, url},
    page::{Context, FOLLOW_SECONDS, PageError, PageResult},
};

/// The repair that the previous request has stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    Scheduled,
    Skipped,
    Discarded,
    GapAccepted,
}

impl Outcome {
    pub(super) fn describe(self, events: &str) -> String {
        match self {
            Self::Scheduled => format!("Scheduled {events} for retry"),
            Self::Skipped => format!("Skipped {events}"),
            Self::Discarded => format!("Discarded {events}"),
            Self::GapAccepted => format!("Accepted the gap before {events}"),
        }
    }

    /// Returns its form in a URL.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Scheduled => "scheduled",
            Self::Skipped => "skipped",
            Self::Discarded => "discarded",
            Self::GapAccepted => "gap_accepted",
        }
    }
}

/// Renders the repair of one event, followed by that event's current state.
pub(super) fn notice(tone: &str, outcome: Option<Outcome>, state: &str) -> Markup {
    html! {
        p.notice.(tone) role="status" {
            @if let Some(outcome) = outcome { (outcome.describe("1 event")) ". " }
            (state)
        }
    }
}

/// Describes for whom a repair waits. `consumer` is empty for the relay.
pub(super) async fn describe_wait(context: &Context, consumer: &str) -> Result<&'static str, PageError> {
    if consumer.is_empty() {
        return Ok("The repair is under way, and waits for a relay.");
    }
    let all = consumers::list(context).await?;
    Ok(match all.iter().find(|found| found.name == consumer) {
        Some(found) if found.paused_for.is_some() => {
            "The repair is under way, and waits until the consumer is resumed."
        }
        Some(found) if !found.instances.is_empty() => "The repair is under way, and waits for the consumer.",
        _ => "The repair is under way, and waits until the consumer is started.",
    })
}

/// Renders the page of a parked event whose repair has not been carried out yet.
pub(super) async fn under_way(context: &Context, consumer: &str, id: Uuid, outcome: Option<Outcome>) -> PageResult {
    let state = describe_wait(context, consumer).await?;
    let again = url("parked-event", &[("consumer", consumer), ("id", &id.to_string()), ("again", "true")]);
    let body = html! {
        (notice("note", outcome, state))
        p { a href=(again) { "Inspect the event, or change the repair" } }
    };
    Ok(page(context, id, false, &body))
}

/// Renders the page of an event that needs no repair, or no longer does.
pub(super) async fn result(context: &Context, consumer: &str, id: Uuid, outcome: Option<Outcome>) -> PageResult {
    let unknown = || PageError::NotFound(format!("Event {id} is not parked."));
    let (is_final, state) = if consumer.is_empty() {
        let (event, stored) = events::find(&context.db, id).await?.ok_or_else(unknown)?;
        match (event.state, stored.repair.as_ref().map(|repair| repair.kind.as_str())) {
            (EventState::Published, Some("skip")) => (true, "A marker was published instead of the event."),
            (EventState::Published, Some(_)) => (true, "A replacement was published instead of the event."),
            (EventState::Published, None) => (true, "The event was published."),
            _ => (false, "The event has not been published yet."),
        }
    } else {
        match admin::wait_for_consumer(&context.db, consumer, id, Duration::ZERO).await? {
            Consumption::Applied => (true, "The consumer has applied the event."),
            Consumption::Skipped | Consumption::Superseded | Consumption::Unhandled => {
                (true, "The consumer has passed the event without applying it.")
            }
            Consumption::Expired => (true, "The consumer has passed the event, and its record has expired."),
            Consumption::Parked(None) => (false, "The event is parked behind an earlier event."),
            Consumption::TimedOut if outcome.is_none() => return Err(unknown()),
            _ => (false, "The consumer has not finished the event yet."),
        }
    };
    Ok(page(context, id, is_final, &notice(if is_final { "good" } else { "note" }, outcome, state)))
}

fn page(context: &Context, id: Uuid, is_final: bool, result: &Markup) -> Response {
    let body = html! {
        (result)
        p { a href=(event_url(id)) { "Show the event's history" } " · " a href="parked" { "Back to the parked events" } }
    };
    context.refreshing_page("parked", &format!("Event {id}"), (!is_final).then_some(FOLLOW_SECONDS), &body)
}
