//! Listing and repairing the events that a relay has quarantined or a consumer has parked.

use std::collections::BTreeMap;

use axum::{
    Extension, Form,
    extract::Query,
    http::StatusCode,
    response::{IntoResponse as _, Redirect},
};
use maud::{Markup, html};
use outbox_runtime::{
    Envelope,
    admin::{
        self, AdminError, Schema, catalogue,
        repair::{self, Change, QuarantinedEvent, Reason, Replacement},
    },
    event::EventDescriptor,
};
use serde::Deserialize;
use uuid::Uuid;

use super::{
    html::{badge, empty, event_url, message, quarantined_event_url, short_id, submit, table, target, time, url},
    page::{Context, PageError, PageResult},
    payload::{self, Visibility},
};

const SECTION: &str = "quarantine";
/// The number of events per page, for each consumer and for the relay.
const EVENTS_PER_PAGE: u32 = 100;
/// Larger groups are collapsed.
const MAX_EXPANDED_ROWS: usize = 5;
const MAX_BLOCKED: u32 = 20;

#[derive(Debug, Deserialize)]
pub(super) struct Listing {
    /// Absent for all sources, and empty for the relay.
    consumer: Option<String>,
    after: Option<Uuid>,
    /// The number of events that the previous request repaired.
    repaired: Option<usize>,
}

pub(super) async fn list(Extension(context): Extension<Context>, Query(listing): Query<Listing>) -> PageResult {
    let mut sources = Vec::new();
    if context.has(Schema::Outbox).await? {
        sources.push(String::new());
    }
    if context.has(Schema::Inbox).await? {
        sources.extend(admin::consumers(&context.db).await?);
    }
    if let Some(consumer) = listing.consumer.as_ref().filter(|name| !name.is_empty() && !sources.contains(name)) {
        return Err(PageError::NotFound(format!("This database has no consumer named {consumer}.")));
    }
    let mut sections = Vec::new();
    for consumer in sources.iter().filter(|name| listing.consumer.as_ref().is_none_or(|selected| selected == *name)) {
        let events = repair::list(&context.db, target(consumer), listing.after, EVENTS_PER_PAGE).await?;
        sections.extend((!events.is_empty()).then(|| section(&context, consumer, &events)));
    }
    let body = html! {
        @if let Some(count) = listing.repaired {
            p.notice.good role="status" {
                "Repaired " (count) (if count == 1 { " event" } else { " events" }) ". "
                "Processing resumes within a few seconds. An event that fails again returns to this page. "
                a href=(SECTION) { "Refresh" }
            }
        }
        @if sections.is_empty() {
            (empty("Nothing is quarantined", "Events appear here when a relay cannot publish them or a consumer cannot apply them."))
        }
        @for section in sections { (section) }
    };
    Ok(context.page(SECTION, "Quarantine", &body))
}

fn section(context: &Context, consumer: &str, events: &[QuarantinedEvent]) -> Markup {
    let mut groups = BTreeMap::<_, Vec<&QuarantinedEvent>>::new();
    for event in events {
        groups.entry((event.reason.to_string(), &event.event_type, error_pattern(event))).or_default().push(event);
    }
    let mut groups: Vec<_> = groups.into_values().collect();
    groups.sort_by_key(|group| std::cmp::Reverse(group.len()));
    html! {
        h2 { @if consumer.is_empty() { "Relay" } @else { "Consumer " (consumer) } }
        @for events in &groups { (group(context, consumer, events)) }
        @if let Some(last) = events.last().filter(|_| events.len() == EVENTS_PER_PAGE as usize) {
            @let next = url(SECTION, &[("after", &last.event_id.to_string()), ("consumer", consumer)]);
            p { a.button href={ (next) @if consumer.is_empty() { "&consumer=" } } { "Next page" } }
        }
    }
}

/// Returns the words of an event's error that contain no digit, so that errors that only differ in IDs are grouped.
fn error_pattern(event: &QuarantinedEvent) -> Vec<&str> {
    let words = event.error.as_deref().unwrap_or_default().split_whitespace();
    words.filter(|word| !word.bytes().any(|byte| byte.is_ascii_digit())).collect()
}

fn group(context: &Context, consumer: &str, events: &[&QuarantinedEvent]) -> Markup {
    let Some(first) = events.first() else { return html! {} };
    let errors_differ = events.iter().any(|event| event.error != first.error);
    let rows = html! {
        @for event in events {
            tr {
                td { a href=(quarantined_event_url(consumer, event.event_id)) { (short_id(event.event_id)) } }
                td { (event.aggregate_type) " " (event.aggregate_id) }
                td { (event.aggregate_sequence) }
                td { (event.attempts) }
                td { (time(event.since)) }
            }
            @if let Some(error) = event.error.as_ref().filter(|_| errors_differ && context.access.may_reveal()) {
                tr { td colspan="5" { (payload::stored_error(context, error)) } }
            }
        }
    };
    let revisions: Vec<_> = events.iter().map(|event| format!("{}:{}", event.event_id, event.revision)).collect();
    html! {
        article.card {
            h3 { (first.event_type) " " (reason_badge(&first.reason)) }
            (explanation(context, first))
            details open[events.len() <= MAX_EXPANDED_ROWS] {
                summary { (events.len()) (if events.len() == 1 { " event" } else { " events" }) @if errors_differ { " with similar errors" } }
                (table(&["Event", "Aggregate", "Sequence", "Attempts", "Since"], &rows))
            }
            @if context.access.may_repair() && is_retryable(&first.reason) {
                form.inline method="post" action=(SECTION) {
                    input type="hidden" name="consumer" value=(consumer);
                    input type="hidden" name="events" value=(revisions.join(","));
                    (submit(&if events.len() == 1 { "Retry".into() } else { format!("Retry all {}", events.len()) }, "", None))
                }
            }
        }
    }
}

fn is_retryable(reason: &Reason) -> bool {
    !matches!(reason, Reason::Gap | Reason::SequenceConflict)
}

fn reason_badge(reason: &Reason) -> Markup {
    let resolves_itself = matches!(reason, Reason::Failing | Reason::Unavailable | Reason::Gap | Reason::NewerVersion);
    badge(if resolves_itself { "warning" } else { "problem" }, reason)
}

fn raw_event(event: &QuarantinedEvent) -> Envelope {
    let mut raw = Envelope::new(&event.event_type, event.schema_version, event.payload.clone());
    let context = &mut raw.context;
    (context.event_id, context.aggregate_sequence) = (event.event_id, event.aggregate_sequence);
    (context.aggregate_type, context.aggregate_id) = (event.aggregate_type.clone(), event.aggregate_id.clone());
    context.headers = event.headers.clone().unwrap_or_default();
    raw
}

/// Explains why an event is quarantined. The stored error may be hidden, so a decoding error is reproduced here
/// instead.
fn explanation(context: &Context, event: &QuarantinedEvent) -> Markup {
    let missing = event.last_applied_sequence.unwrap_or(0).saturating_add(1);
    let decode_error = || catalogue::upcast(&raw_event(event)).err().filter(|_| !context.access.may_reveal());
    html! {
        p {
            @match event.reason {
                Reason::Rejected => "The broker rejected the event.",
                Reason::ReplacementRejected => "The event was repaired, but the result is not published yet.",
                Reason::NewerVersion => "The consumer applies the event automatically once it is upgraded.",
                Reason::Gap if missing >= event.aggregate_sequence => "The consumer will apply the event shortly.",
                Reason::Gap => { "Sequence " (missing) " has not arrived. Replay the missing events, or accept the gap." },
                Reason::Failing => "The event is waiting for its next attempt.",
                Reason::Unavailable => "A dependency of the handler is unavailable. The consumer keeps retrying.",
                Reason::SequenceConflict => "The consumer has already applied another event with this sequence.",
                _ => "The consumer has stopped retrying.",
            }
        }
        @if let Some(error) = decode_error() { p { (message(&payload::describe(&error, Visibility::Redacted))) } }
        @else if let Some(error) = &event.error { p { (payload::stored_error(context, error)) } }
    }
}

#[derive(Debug, Deserialize)]
pub(super) struct GroupForm {
    consumer: String,
    /// `id:revision`, separated by commas.
    events: String,
    #[serde(default)]
    reason: String,
}

/// Retries exactly the events that the page showed, except those that have been repaired since.
pub(super) async fn retry_group(Extension(context): Extension<Context>, Form(form): Form<GroupForm>) -> PageResult {
    let audit = context.audit(&form.reason, true).map_err(PageError::Invalid)?;
    let parse =
        |entry: &str| entry.split_once(':').and_then(|(id, revision)| id.parse().ok().zip(revision.parse().ok()));
    let events: Option<Vec<(Uuid, i64)>> = form.events.split(',').map(parse).collect();
    let events = events.filter(|events| events.len() <= EVENTS_PER_PAGE as usize);
    let (mut repaired, mut conflict) = (0, None);
    for (id, revision) in events.ok_or_else(|| PageError::Invalid("The list of events is invalid.".into()))? {
        match repair::apply(&context.db, target(&form.consumer), id, Some(revision), Change::Retry, audit)
            .await
            .map_err(PageError::from)
        {
            Ok(()) => repaired += 1,
            Err(error @ PageError::Unavailable(_)) => return Err(error),
            Err(error) => conflict = Some(error),
        }
    }
    conflict.filter(|_| repaired == 0).map_or_else(|| Ok(redirect_after(repaired)), Err)
}

fn redirect_after(repaired: usize) -> axum::response::Response {
    Redirect::to(&format!("{SECTION}?repaired={repaired}")).into_response()
}

#[derive(Debug, Deserialize)]
pub(super) struct Selection {
    #[serde(default)]
    consumer: String,
    id: Uuid,
    #[serde(default)]
    reveal: bool,
}

pub(super) async fn show(Extension(context): Extension<Context>, Query(selection): Query<Selection>) -> PageResult {
    let Selection { consumer, id, reveal } = &selection;
    let visibility = Visibility::new(&context, *reveal, id)?;
    let Some(event) = repair::find(&context.db, target(consumer), *id).await? else {
        let message = format!("Event {id} is not quarantined. It was processed, or waits for an earlier event.");
        return Err(PageError::NotFound(message));
    };
    render(&context, consumer, &event, visibility, None).await
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Action {
    Retry,
    Replace,
    Skip,
    AcceptGap,
    Discard,
}

#[derive(Deserialize)]
pub(super) struct RepairForm {
    consumer: String,
    id: Uuid,
    revision: i64,
    action: Action,
    #[serde(default)]
    reason: String,
    #[serde(default)]
    confirm: bool,
    #[serde(default)]
    payload: String,
}

pub(super) async fn repair(Extension(context): Extension<Context>, Form(form): Form<RepairForm>) -> PageResult {
    let (db, target) = (&context.db, target(&form.consumer));
    let visibility = Visibility::new(&context, form.action == Action::Replace, form.id)?;
    let current = repair::find(db, target, form.id).await?.filter(|event| event.revision == form.revision);
    let event = current.ok_or(AdminError::Changed(form.id))?;
    let request = context.audit(&form.reason, form.confirm || form.action == Action::Retry).and_then(|audit| {
        let change = match form.action {
            Action::Retry => Change::Retry,
            Action::Replace => Change::Replace(replacement(&event, &form.payload)?),
            Action::Skip => Change::Skip,
            Action::AcceptGap => Change::AcceptGap,
            Action::Discard => Change::Discard,
        };
        Ok((change, audit))
    });
    let result = match request {
        Ok((change, audit)) => {
            repair::apply(db, target, form.id, Some(form.revision), change, audit).await.map_err(PageError::from)
        }
        Err(problem) => Err(PageError::Invalid(problem)),
    };
    match result {
        Ok(()) => Ok(redirect_after(1)),
        Err(PageError::Invalid(problem)) => {
            let page = render(&context, &form.consumer, &event, visibility, Some((&form, &problem))).await?;
            Ok((StatusCode::UNPROCESSABLE_ENTITY, page).into_response())
        }
        Err(error) => Err(error),
    }
}

/// Returns the version that an edited payload must have: the stored one, unless this program is too old to check it.
fn editable_version(event: &QuarantinedEvent) -> Option<u16> {
    let latest = EventDescriptor::find(&event.event_type)?.latest_version;
    // Only a consumer that is not upgraded can use an older version. Others would upcast it again.
    (event.schema_version <= latest || event.reason == Reason::NewerVersion)
        .then(|| event.schema_version.clamp(1, latest))
}

fn replacement(event: &QuarantinedEvent, text: &str) -> Result<Replacement, String> {
    let version = editable_version(event).ok_or("This program cannot validate the event's type and version.")?;
    let payload = serde_json::from_str(text).map_err(|error| format!("The payload is not valid JSON: {error}"))?;
    Replacement::from_json(&event.event_type, version, &payload).map_err(|error| error.to_string())
}

/// Renders a quarantined event. `rejected` is a submitted form, whose input is kept, and the problem with it.
async fn render(
    context: &Context,
    consumer: &str,
    event: &QuarantinedEvent,
    visibility: Visibility,
    rejected: Option<(&RepairForm, &str)>,
) -> PageResult {
    let id = event.event_id;
    let blocked = if consumer.is_empty() {
        Vec::new()
    } else {
        repair::blocked_by(&context.db, consumer, id, MAX_BLOCKED).await?
    };
    let body = html! {
        @if let Some((_, problem)) = rejected { p.notice.problem role="alert" { (message(problem)) } }
        dl {
            dt { "ID" } dd { code { (id) } }
            dt { "Quarantined in" } dd { @if consumer.is_empty() { "the relay" } @else { "consumer " code { (consumer) } } }
            dt { "Aggregate" } dd { (event.aggregate_type) " " code { (event.aggregate_id) } ", sequence " (event.aggregate_sequence) }
            dt { "Since" } dd { (time(event.since)) ", attempts: " (event.attempts) }
            dt { "Cause" } dd { (reason_badge(&event.reason)) (explanation(context, event)) }
            dt { "Blocks" }
            dd {
                @if consumer.is_empty() { a href=(event_url(id)) { "See the aggregate's timeline" } }
                @else if blocked.is_empty() { span.muted { "No later event has arrived." } }
                @for (sequence, blocked_id) in &blocked { span.badge.warning title=(blocked_id) { "#" (sequence) } " " }
                @if blocked.len() == MAX_BLOCKED as usize { "…" }
            }
        }
        h2 { "Payload" (visibility.link(context, &quarantined_event_url(consumer, id))) }
        (payload::panels("Stored", &raw_event(event), visibility))
        @if context.access.may_repair() {
            h2 { "Repair" }
            (forms(context, consumer, event, visibility, rejected.map(|(form, _)| form)))
        }
    };
    Ok(context.page(SECTION, if event.event_type.is_empty() { "Unreadable event" } else { &event.event_type }, &body))
}

fn forms(
    context: &Context,
    consumer: &str,
    event: &QuarantinedEvent,
    visibility: Visibility,
    input: Option<&RepairForm>,
) -> Markup {
    let input = |action| input.filter(|form| form.action == action);
    let form = |action, name: &str, title: &str, fields: Markup, confirmation| {
        html! {
            form.card id=(name) method="post" action="repair" {
                h3 { (title) }
                input type="hidden" name="consumer" value=(consumer);
                input type="hidden" name="id" value=(event.event_id);
                input type="hidden" name="revision" value=(event.revision);
                input type="hidden" name="action" value=(name);
                (fields)
                (submit(title, input(action).map_or("", |form| &form.reason), confirmation))
            }
        }
    };
    let help = |text: &str| html! { p.muted { (text) } };
    let missing = event.missing_events();
    let editor = editable_version(event).filter(|_| visibility == Visibility::Revealed).map(|version| {
        let text = input(Action::Replace).map_or_else(|| format!("{:#}", event.payload), |form| form.payload.clone());
        html! { label { "Payload, version " (version) textarea name="payload" rows="10" spellcheck="false" required { (text) } } }
    });
    html! {
        div.columns {
            @if is_retryable(&event.reason) {
                (form(Action::Retry, "retry", "Retry", help("Resets the attempts and processes the event unchanged."), None))
                @if let Some(editor) = editor {
                    (form(Action::Replace, "replace", "Replace payload", editor, Some("Process this payload instead of the original")))
                } @else {
                    div.card {
                        h3 { "Replace payload" }
                        @if editable_version(event).is_none() {
                            (help("This program cannot validate the event. Mount the dashboard in a program that links its type."))
                        } @else if context.access.may_reveal() {
                            (help("Corrects the payload and retries the event. The editor shows redacted fields."))
                            a.button href={ (quarantined_event_url(consumer, event.event_id)) "&reveal=true#replace" } { "Edit payload" }
                        } @else {
                            (help("Editing a payload requires the reveal permission."))
                        }
                    }
                }
            }
            @if missing > 0 {
                @let text = help(&format!("Applies this event without the missing ones. Events given up: {missing}."));
                (form(Action::AcceptGap, "accept_gap", "Accept gap", text, Some("The missing events will never be applied")))
                @let text = help("Removes a message whose sequence is wrong. The consumer's position does not change.");
                (form(Action::Discard, "discard", "Discard", text, Some("This event will never be processed")))
            }
            @if event.reason != Reason::Gap {
                @let text = help("Replaces the event with a marker, so that later events can proceed.");
                (form(Action::Skip, "skip", "Skip", text, Some("This event will never be processed")))
            }
        }
    }
}
