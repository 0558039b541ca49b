//! The page and the repairs of one event that a relay has quarantined or a consumer has parked.

use axum::{
    Extension, Form,
    extract::Query,
    response::{IntoResponse as _, Redirect},
};
use maud::{Markup, html};
use outbox_runtime::{
    Envelope,
    admin::{
        AdminError,
        repair::{self, Change, EventRepair, ParkedEvent, Reason, Replacement},
        unstable::{catalogue, events::unparsed},
    },
    event::EventDescriptor,
};
use serde::Deserialize;
use uuid::Uuid;

use super::{
    consumers,
    form::Field,
    gap::Gap,
    html::{badge, event_url, message, parked_event_url, target, tenant_suffix, time},
    outcome::{self, Outcome},
    page::{Context, FOLLOW_SECONDS, PageError, PageResult},
    payload::{self, Visibility},
    trail,
};

pub(super) const SECTION: &str = "parked";
const MAX_BLOCKED: u32 = 20;

pub(super) fn is_retryable(reason: &Reason) -> bool {
    !matches!(reason, Reason::Gap | Reason::SequenceConflict)
}

pub(super) fn reason_badge(reason: &Reason) -> Markup {
    let resolves_itself = matches!(reason, Reason::Failing | Reason::Unavailable | Reason::Gap | Reason::NewerVersion);
    badge(if resolves_itself { "warning" } else { "problem" }, reason)
}

pub(super) fn describe(reason: &Reason) -> &'static str {
    match reason {
        Reason::Rejected => "The broker rejected the event.",
        Reason::ReplacementRejected => "The event was repaired, but the result is not published yet.",
        Reason::NewerVersion => "The consumer applies the event automatically once it is upgraded.",
        Reason::Gap => "Replay the missing events, or accept the gap if they are lost.",
        Reason::Failing => "The event is parked until its next attempt.",
        Reason::Unavailable => "A dependency of the handler is unavailable. The consumer keeps retrying.",
        Reason::SequenceConflict => "The consumer has already applied another event with this sequence.",
        _ => "The consumer has stopped retrying.",
    }
}

pub(super) fn describe_gap(event: &ParkedEvent) -> String {
    if event.missing_events() == 0 {
        return "The consumer will apply the event shortly.".into();
    }
    format!("Sequence {} has not arrived.", event.last_applied_sequence.unwrap_or(0).saturating_add(1))
}

/// Explains why an event is parked. The stored error may be hidden, so a decoding error is reproduced here
/// instead.
fn explanation(context: &Context, event: &ParkedEvent, envelope: Option<&Envelope>, visibility: Visibility) -> Markup {
    let decodable = envelope.filter(|envelope| !context.access.may_reveal() && unparsed(&envelope.payload).is_none());
    let decode_error = decodable.and_then(|envelope| catalogue::upcast(envelope).err());
    html! {
        p {
            @if event.reason == Reason::Gap { (describe_gap(event)) " " }
            @if event.reason != Reason::Gap || event.missing_events() > 0 { (describe(&event.reason)) }
        }
        @if let Some(error) = decode_error { p { (message(&payload::describe(&error, Visibility::Redacted))) } }
        @else if let Some(error) = &event.stored_error { p { (payload::event_error(context, &event.event_type, error, visibility)) } }
    }
}

#[derive(Debug, Deserialize)]
pub(super) struct Selection {
    #[serde(default)]
    consumer: String,
    id: Uuid,
    #[serde(default)]
    reveal: bool,
    /// Shows the event and its forms although a repair is under way.
    #[serde(default)]
    again: bool,
    outcome: Option<Outcome>,
}

pub(super) async fn show(Extension(context): Extension<Context>, Query(selection): Query<Selection>) -> PageResult {
    let Selection { consumer, id, reveal, again, outcome } = &selection;
    let visibility = Visibility::new(&context, *reveal, id)?;
    context.require(target(consumer)).await?;
    let Some(event) = repair::find(&context.db, target(consumer), *id).await? else {
        return outcome::result(&context, consumer, *id, *outcome).await;
    };
    if repair::is_under_way(&event) && !*again && !*reveal {
        return outcome::under_way(&context, consumer, *id, *outcome).await;
    }
    render(&context, consumer, &event, visibility, *outcome).await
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

impl Action {
    /// Returns the name of its form.
    fn as_str(self) -> &'static str {
        match self {
            Self::Retry => "retry",
            Self::Replace => "replace",
            Self::Skip => "skip",
            Self::AcceptGap => "accept_gap",
            Self::Discard => "discard",
        }
    }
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
    let target = target(&form.consumer);
    let visibility = Visibility::new(&context, form.action == Action::Replace, form.id)?;
    context.require(target).await?;
    let current = repair::find(&context.db, target, form.id).await?.filter(|event| event.revision == form.revision);
    let event = current.ok_or_else(|| AdminError::changed(form.id))?;
    let url = parked_event_url(&form.consumer, form.id);
    let result = apply(&context, &form, &event).await;
    match result {
        Ok(outcome) => Ok(Redirect::to(&format!("{url}&outcome={}", outcome.as_str())).into_response()),
        Err(error) => {
            let context = context.reject(error, url, form.action.as_str())?;
            render(&context, &form.consumer, &event, visibility, None).await
        }
    }
}

async fn apply(context: &Context, form: &RepairForm, event: &ParkedEvent) -> Result<Outcome, PageError> {
    let db = &context.db;
    let target = target(&form.consumer);
    let audit = context.audit(&form.reason, form.confirm || form.action == Action::Retry)?;
    let (change, outcome) = match form.action {
        Action::Retry => (Change::Retry, Outcome::Scheduled),
        Action::Replace => {
            let envelope = repair::envelope(db, target, form.id).await?;
            let payload = replacement(event, envelope.as_ref(), &form.payload);
            (Change::Replace(payload.map_err(|problem| PageError::Field(Field::Payload, problem))?), Outcome::Scheduled)
        }
        Action::Skip => (Change::Skip, Outcome::Skipped),
        Action::AcceptGap => (Change::AcceptGap, Outcome::GapAccepted),
        Action::Discard => (Change::Discard, Outcome::Discarded),
    };
    match EventRepair::new(target, form.id, change).expect_revision(form.revision).apply(db, audit).await {
        Ok(()) => Ok(outcome),
        Err(AdminError::Invalid(problem)) if form.action == Action::Replace => {
            Err(PageError::Field(Field::Payload, problem))
        }
        Err(error) => Err(error.into()),
    }
}

/// Returns the version that an edited payload must have: the stored one, unless this program is too old to check it.
fn editable_version(event: &ParkedEvent, envelope: &Envelope) -> Option<u16> {
    let latest = EventDescriptor::find(&envelope.event_type)?.latest_version;
    // Only a consumer that is not upgraded can use an older version. Others would upcast it again.
    (envelope.schema_version <= latest || event.reason == Reason::NewerVersion)
        .then(|| envelope.schema_version.clamp(1, latest))
}

fn replacement(event: &ParkedEvent, envelope: Option<&Envelope>, text: &str) -> Result<Replacement, String> {
    let envelope = envelope.ok_or("The stored event is missing or corrupt.")?;
    let version =
        editable_version(event, envelope).ok_or("This program cannot validate the event's type and version.")?;
    if unparsed(&text.into()).is_some() {
        let message = "The payload is too large for the dashboard. Use \
            `outbox parked replace EVENT_ID --payload FILE --reason TEXT`, with `--consumer` for a parked event.";
        return Err(message.into());
    }
    let payload = serde_json::from_str(text).map_err(|error| format!("The payload is not valid JSON: {error}"))?;
    Replacement::from_json(&envelope.event_type, version, &payload).map_err(|error| error.to_string())
}

/// Renders a parked event. `outcome` is the repair after which it is still parked.
async fn render(
    context: &Context,
    consumer: &str,
    event: &ParkedEvent,
    visibility: Visibility,
    outcome: Option<Outcome>,
) -> PageResult {
    let id = event.event_id;
    let (blocked, attempts) = if consumer.is_empty() {
        (Vec::new(), html! {})
    } else {
        let blocked = repair::blocked_by(&context.db, consumer, id, MAX_BLOCKED).await?;
        (blocked, trail::attempts(context, consumer, id, visibility).await?)
    };
    let health = if consumer.is_empty() { Vec::new() } else { consumers::list(context).await? };
    let halts_projection = health.iter().any(|found| found.name == consumer && consumers::halted_at(found) == Some(id));
    let envelope = repair::envelope(&context.db, target(consumer), id).await?;
    let envelope = envelope.as_ref();
    let gap = if context.access.may_repair() { Gap::find(context, consumer, event, envelope).await? } else { None };
    let body = html! {
        @if repair::is_under_way(event) { (outcome::notice("note", outcome, "The repair is under way.")) }
        @else if outcome.is_some() { (outcome::notice("warning", outcome, "The event is still parked, for the cause below.")) }
        dl {
            dt { "ID" } dd { code { (id) } }
            dt { "Parked in" } dd { @if consumer.is_empty() { "the relay" } @else { "consumer " code { (consumer) } } }
            dt { "Aggregate" } dd { (event.aggregate_type) " " code { (event.aggregate_id) } (tenant_suffix(&event.sequence_id, &event.aggregate_id)) ", sequence " (event.aggregate_sequence) }
            dt { "Since" } dd { (time(event.since)) ", attempts: " (event.attempts) }
            dt { "Cause" } dd { (reason_badge(&event.reason)) (explanation(context, event, envelope, visibility)) }
            dt { "Parked behind it" }
            dd {
                @if consumer.is_empty() { a href=(event_url(id)) { "See the aggregate's timeline" } }
                @else if halts_projection { "The projection is halted, so later events of all aggregates wait. " }
                @else if blocked.is_empty() { span.muted { "No event waits for it." } }
                @for (sequence, blocked_id) in &blocked { span.badge.warning title=(blocked_id) { "#" (sequence) } " " }
                @if blocked.len() == MAX_BLOCKED as usize { "…" }
            }
        }
        @if !consumer.is_empty() && event.attempts > 0 && attempts.0.is_empty() {
            p.muted { "No failed attempts are recorded. They expire after seven days." }
        }
        (attempts)
        h2 { "Payload" (visibility.link(context, &parked_event_url(consumer, id))) }
        @if let Some(envelope) = envelope { (payload::panels("Stored", envelope, visibility)) }
        @else { p.muted { "The stored event is missing or corrupt." } }
        @if context.access.may_repair() {
            h2 { "Repair" }
            @if let Some(gap) = &gap { (gap.card()) }
            (forms(context, consumer, event, envelope, visibility))
        }
    };
    let title = if event.event_type.is_empty() { "Unreadable event" } else { event.event_type.as_str() };
    // Each refresh of a revealed page would reveal new errors.
    let is_followed = outcome.is_some() && visibility == Visibility::Redacted && event.will_retry;
    Ok(context.refreshing_page(SECTION, title, is_followed.then_some(FOLLOW_SECONDS), &body))
}

fn forms(
    context: &Context,
    consumer: &str,
    event: &ParkedEvent,
    envelope: Option<&Envelope>,
    visibility: Visibility,
) -> Markup {
    let form = |action: Action, title: &str, fields: Markup, confirmation: Option<&str>| {
        let name = action.as_str();
        html! {
            form.card id=(name) method="post" action="repair" {
                h3 { (title) }
                input type="hidden" name="consumer" value=(consumer);
                input type="hidden" name="id" value=(event.event_id);
                input type="hidden" name="revision" value=(event.revision);
                input type="hidden" name="action" value=(name);
                (fields)
                (context.form.fields(name, title, confirmation))
            }
        }
    };
    let help = |text: &str| html! { p.muted { (text) } };
    let missing = event.missing_events();
    let is_too_large = envelope.is_some_and(|envelope| unparsed(&envelope.payload).is_some());
    let editable = envelope.and_then(|envelope| Some((editable_version(event, envelope)?, &envelope.payload)));
    let editor = editable.filter(|_| visibility == Visibility::Revealed && !is_too_large).map(|(version, stored)| {
        context.form.editor(Action::Replace.as_str(), &format!("Payload, version {version}"), &format!("{stored:#}"))
    });
    html! {
        div.columns {
            @if is_retryable(&event.reason) {
                (form(Action::Retry, "Retry", help("Resets the attempts and processes the event unchanged."), None))
                @if let Some(editor) = editor {
                    (form(Action::Replace, "Replace payload", editor, Some("Process this payload instead of the original")))
                } @else {
                    div.card {
                        h3 { "Replace payload" }
                        @if is_too_large {
                            (help("The payload is too large to edit here. Use the command line."))
                        } @else if editable.is_none() {
                            (help("This program cannot validate the event. Mount the dashboard in a program that links its type."))
                        } @else if context.access.may_reveal() {
                            (help("Corrects the payload and retries the event. The editor shows redacted fields."))
                            a.button href={ (parked_event_url(consumer, event.event_id)) "&reveal=true#replace" } {
                                "Edit payload"
                            }
                        } @else {
                            (help("Editing a payload requires the reveal permission."))
                        }
                    }
                }
            }
            @if missing > 0 {
                @let text = help(&format!("Applies this event without the missing ones. Events given up: {missing}."));
                (form(Action::AcceptGap, "Accept gap", text, Some("The missing events will never be applied")))
                @let text = help("Removes a message whose sequence is wrong. The consumer's position does not change. A projection's rebuild repeats skips, but not discards.");
                (form(Action::Discard, "Discard", text, Some("This event will never be processed")))
            }
            @if event.reason != Reason::Gap {
                @let text = help("Replaces the event with a marker, so that any events behind it can proceed.");
                (form(Action::Skip, "Skip", text, Some("This event will never be processed")))
            }
        }
    }
}
