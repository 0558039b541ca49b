//! Searching the log, and the page of one event.

use axum::{
    Extension,
    extract::Query,
    http::StatusCode,
    response::{IntoResponse as _, Redirect, Response},
};
use chrono::{DateTime, NaiveDateTime, Utc};
use maud::{Markup, html};
use outbox_runtime::{
    Envelope,
    admin::{
        self, Schema,
        repair::{self, Reason, Target},
        unstable::{
            StoredError,
            events::{self, EventDetails, EventFilter, EventState, LoggedEvent},
            spelling,
        },
    },
};
use serde::Deserialize;
use uuid::Uuid;

use super::{
    html::{PAGE_SIZE, empty, event_url, message, parked_event_url, state_badge, tenant_suffix, time, url},
    page::{Context, PageResult},
    payload::{self, Visibility},
    trail::{ORIGIN_HEADERS, Trail, event_table, origin},
};

/// The number of events that a timeline shows on each side of the current one.
const TIMELINE_CONTEXT: u32 = 10;
const UNPUBLISHED: &str = "unpublished";
static STATES: [EventState; 6] = [
    EventState::Pending,
    EventState::Parked,
    EventState::Retrying,
    EventState::Quarantined,
    EventState::Published,
    EventState::Delegated,
];

/// The search form. Empty fields match everything.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Search {
    id: String,
    aggregate_type: String,
    aggregate_id: String,
    tenant: String,
    event_type: String,
    correlation_id: String,
    caused_by: String,
    state: String,
    from: String,
    until: String,
    after: Option<Uuid>,
}

impl Search {
    /// Returns the name, label and value of each text field.
    fn text_fields(&self) -> [(&str, &str, &str); 7] {
        [
            ("id", "Event ID", &self.id),
            ("aggregate_type", "Aggregate type", &self.aggregate_type),
            ("aggregate_id", "Aggregate ID", &self.aggregate_id),
            ("tenant", "Tenant", &self.tenant),
            ("event_type", "Event type", &self.event_type),
            ("correlation_id", "Correlation ID", &self.correlation_id),
            ("caused_by", "Caused by event", &self.caused_by),
        ]
    }

    fn next_url(&self, after: Uuid) -> String {
        let after = after.to_string();
        let others = [("state", &*self.state), ("from", &self.from), ("until", &self.until), ("after", &after)];
        let fields = self.text_fields().map(|(name, _, value)| (name, value));
        url("events", &[fields.as_slice(), others.as_slice()].concat())
    }

    fn form(&self) -> Markup {
        html! {
            form.filters action="events" role="search" {
                @for (name, label, value) in self.text_fields() { label { (label) input name=(name) value=(value); } }
                label {
                    "State in the outbox"
                    select name="state" {
                        option value="" { "any" }
                        @for state in std::iter::once(UNPUBLISHED.to_owned()).chain(STATES.iter().map(ToString::to_string)) {
                            option selected[state == self.state] { (state) }
                        }
                    }
                }
                label { "From (UTC)" input type="datetime-local" name="from" value=(self.from); }
                label { "Until (UTC)" input type="datetime-local" name="until" value=(self.until); }
                button { "Search" }
            }
        }
    }

    /// Returns the filter, or the problem with a field.
    fn filter(&self) -> Result<EventFilter<'_>, String> {
        let mut filter = EventFilter::default();
        if let Some(id) = non_empty(spelling::trim(&self.id)) {
            let problem = || format!("{id:?} is not an event ID. Enter the whole ID, or its last eight characters.");
            filter.short_id = Some(spelling::short_id(id).ok_or_else(problem)?);
        }
        if let Some(id) = non_empty(spelling::trim(&self.caused_by)) {
            let problem = |_| format!("{id:?} is not a whole event ID. Copy the ID of the cause from its page.");
            filter.caused_by = Some(Uuid::parse_str(id).map_err(problem)?);
        }
        filter.aggregate_type = non_empty(spelling::trim(&self.aggregate_type));
        filter.event_type = non_empty(spelling::trim(&self.event_type));
        // Applications choose these IDs, which can start or end with a space.
        filter.aggregate_id = non_empty(&self.aggregate_id);
        filter.tenant = non_empty(&self.tenant);
        filter.correlation_id = non_empty(&self.correlation_id);
        filter.only_unpublished = self.state == UNPUBLISHED;
        filter.state = STATES.iter().find(|state| state.to_string() == self.state);
        filter.from = parse_time(self.from.trim())?;
        filter.until = parse_time(self.until.trim())?;
        filter.after = self.after;
        Ok(filter)
    }

    /// Renders the form with its input and a `problem`.
    fn refuse(&self, context: &Context, status: StatusCode, problem: &str) -> Response {
        let body = html! { (self.form()) p.notice.problem role="alert" { (problem) } };
        (status, context.page("events", "Events", &body)).into_response()
    }
}

fn non_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

fn parse_time(text: &str) -> Result<Option<DateTime<Utc>>, String> {
    let parsed = ["%Y-%m-%dT%H:%M", "%Y-%m-%dT%H:%M:%S"]
        .iter()
        .find_map(|format| NaiveDateTime::parse_from_str(text, format).ok());
    match parsed {
        None if !text.is_empty() => Err(format!("{text:?} is not a time such as 2026-01-31T12:00.")),
        parsed => Ok(parsed.map(|time| time.and_utc())),
    }
}

pub(super) async fn search(Extension(context): Extension<Context>, Query(search): Query<Search>) -> PageResult {
    if let Ok(id) = Uuid::parse_str(spelling::trim(&search.id)) {
        return Ok(Redirect::to(&event_url(id)).into_response());
    }
    let filter = match search.filter() {
        Ok(filter) => filter,
        Err(problem) => return Ok(search.refuse(&context, StatusCode::UNPROCESSABLE_ENTITY, &problem)),
    };
    if !context.has(Schema::Outbox).await? {
        let body = empty("This database has no outbox", "Events that its consumers have parked are under Parked.");
        return Ok(context.page("events", "Events", &body));
    }
    let page = events::search(&context.db, &filter, PAGE_SIZE).await?;
    let is_partial = page.next.is_some() && page.events.len() < PAGE_SIZE as usize;
    let may_lack_tenant = filter.aggregate_id.is_some() && filter.tenant.is_none();
    let lacks_tenant = may_lack_tenant && {
        let types = admin::unstable::tenant_types(&context.db).await?;
        page.events.iter().any(|event| types.contains(&event.aggregate_type))
    };
    let list = event_table(&context, &page.events).await?;
    let hints = if page.events.is_empty() { spelling::of_events(&context.db, &filter).await? } else { Vec::new() };
    let advice = if !hints.is_empty() {
        "Names and IDs must match exactly."
    } else if is_partial {
        "Continue the search, or narrow it to an aggregate or a time."
    } else if filter.short_id.is_some() {
        "A short ID only finds events in this database's log. For another event, enter its whole ID."
    } else if may_lack_tenant {
        "Check the ID and its case. If the aggregate belongs to a tenant, enter it. Cleanup may also have deleted its events."
    } else {
        "Names and IDs must match exactly. Published events are only listed until cleanup deletes them."
    };
    let selects_failures =
        matches!(filter.state, Some(EventState::Parked | EventState::Retrying | EventState::Quarantined));
    let body = html! {
        (search.form())
        @if selects_failures {
            p.notice.note {
                "This state only applies to publishing to a broker. Events that a consumer cannot apply are in the "
                a href="parked" { "list of parked events" } "."
            }
        }
        @if lacks_tenant {
            p.notice.warning {
                "This aggregate type has tenants, so these events may belong to another aggregate with the same ID. "
                "Enter the tenant."
            }
        }
        @for hint in &hints { p.notice.warning role="status" { (message(hint)) } }
        @if page.events.is_empty() { (empty(if is_partial { "No match so far" } else { "No matching events" }, advice)) }
        @else { (list) }
        @if let Some(next) = page.next {
            p {
                a.button href=(search.next_url(next)) { (if is_partial { "Continue searching" } else { "Next page" }) }
                @if is_partial { span.muted { " Each step examines 5,000 events." } }
            }
        }
    };
    Ok(context.page("events", "Events", &body))
}

#[derive(Debug, Deserialize)]
pub(super) struct Selection {
    id: Uuid,
    #[serde(default)]
    reveal: bool,
}

pub(super) async fn show(
    Extension(context): Extension<Context>,
    Query(Selection { id, reveal }): Query<Selection>,
) -> PageResult {
    let db = &context.db;
    let visibility = Visibility::new(&context, reveal, id)?;
    let mut parked_by = Vec::new();
    let mut parked_heads = Vec::new();
    if context.has(Schema::Inbox).await? {
        for consumer in admin::unstable::consumers(db).await? {
            let target = Target::Consumer(&consumer);
            let own = repair::find(db, target, id).await?;
            parked_by.extend(own.as_ref().map(|stuck| (consumer.clone(), stuck.reason.clone())));
            // The event may instead wait for an earlier one.
            let candidates =
                if let Some(own) = own { vec![own] } else { repair::list(db, target, None, PAGE_SIZE).await? };
            parked_heads.extend(candidates.into_iter().map(|stuck| (consumer.clone(), stuck.event_id, stuck.reason)));
        }
    }
    let found = if context.has(Schema::Outbox).await? { events::find(db, id).await? } else { None };
    let trail = Trail::find(&context, id, visibility).await?;
    let Some((event, stored)) = found else {
        if let Some((consumer, _)) = parked_by.first() {
            return Ok(Redirect::to(&parked_event_url(consumer, id)).into_response());
        }
        let missing =
            format!("Event {id} is not in this database. It was never committed here, or cleanup has deleted it.");
        if trail.is_empty() {
            let search = Search { id: id.to_string(), ..Search::default() };
            return Ok(search.refuse(&context, StatusCode::NOT_FOUND, &missing));
        }
        let link = visibility.link(&context, &event_url(id));
        return Ok(context.page(
            "events",
            "Event",
            &html! { p.notice.note { (missing) } (trail.render()) p { (link) } },
        ));
    };
    let timeline = events::timeline(db, &stored, TIMELINE_CONTEXT).await?;
    let body = html! {
        @if matches!(event.state, EventState::Quarantined | EventState::Retrying) {
            p.notice.problem {
                "The relay could not publish this event. " a href=(parked_event_url("", id)) { "Repair it" }
            }
        }
        @for (consumer, reason) in &parked_by {
            p.notice.problem {
                "Consumer " code { (consumer) } " has parked this event (" (reason) "). "
                a href=(parked_event_url(consumer, id)) { "Repair it" }
            }
        }
        dl {
            dt { "ID" } dd { code { (id) } }
            dt { "State in the outbox" } dd { (state_badge(&event.state)) }
            dt { "Aggregate" } dd { (event.aggregate_type) " " code { (event.aggregate_id) } (tenant_suffix(&event.sequence_id, &event.aggregate_id)) ", sequence " (event.aggregate_sequence) }
            dt { "Recorded" } dd { (time(event.recorded_at)) }
            @if let Some(error) = &event.error { dt { "Last error" } dd { (payload::event_error(&context, &event.event_type, &StoredError::without_kind(error), visibility)) } }
            @if let Some(repair) = &stored.repair {
                dt { "Repair" } dd { (repair.kind) " by " (repair.actor) ", " (time(repair.repaired_at)) ": " (message(&repair.reason)) }
            }
            (origin(id, &stored.headers))
            @for (name, value) in stored.headers.as_object().into_iter().flatten().filter(|(name, _)| !ORIGIN_HEADERS.contains(&name.as_str())) {
                dt { (name) } dd { code { (value.as_str().unwrap_or_default()) } }
            }
        }
        h2 { "Payload" (visibility.link(&context, &event_url(id))) }
        (payload::panels("Stored", &raw_event(&stored, stored.schema_version, &stored.payload), visibility))
        @if let Some(repair) = stored.repair.as_ref().filter(|repair| repair.kind == "replace") {
            @let replacement = repair.payload.clone().unwrap_or_default();
            (payload::panels("Replacement", &raw_event(&stored, repair.schema_version.unwrap_or(0), &replacement), visibility))
        }
        (trail.render())
        h2 { "Timeline" }
        (timeline_list(&timeline, id, &parked_heads))
    };
    Ok(context.page("events", &event.event_type, &body))
}

fn raw_event(stored: &EventDetails, version: i32, payload: &serde_json::Value) -> Envelope {
    let mut event = Envelope::new(&stored.event_type, u16::try_from(version).unwrap_or(0), payload.clone());
    let context = &mut event.context;
    (context.event_id, context.occurred_at) = (stored.event_id, stored.occurred_at);
    (context.aggregate_type, context.aggregate_id) = (stored.aggregate_type.clone(), stored.aggregate_id.clone());
    (context.producer_id, context.aggregate_sequence) = (stored.producer_id.clone(), stored.aggregate_sequence);
    context.headers = serde_json::from_value(stored.headers.clone()).unwrap_or_default();
    event
}

/// `parked_heads` lists consumers with events that they cannot apply.
fn timeline_list(events: &[LoggedEvent], current: Uuid, parked_heads: &[(String, Uuid, Reason)]) -> Markup {
    let is_held = |event: &&LoggedEvent| matches!(event.state, EventState::Retrying | EventState::Quarantined);
    let blocker = events.iter().find(is_held);
    let find = |id: &Uuid| events.iter().find(|event| event.event_id == *id);
    let parked: Vec<_> =
        parked_heads.iter().filter_map(|(consumer, id, reason)| Some((consumer, find(id)?, reason))).collect();
    html! {
        ol.timeline {
            @for event in events {
                li aria-current=[(event.event_id == current).then_some("true")] {
                    a href=(event_url(event.event_id)) { "#" (event.aggregate_sequence) " " (event.event_type) }
                    (state_badge(&event.state))
                    @if let Some(blocker) = blocker.filter(|blocker| blocker.aggregate_sequence < event.aggregate_sequence) {
                        span { "parked behind " a href=(event_url(blocker.event_id)) { "#" (blocker.aggregate_sequence) } }
                    }
                    @for (consumer, head, reason) in parked.iter().filter(|(_, head, _)| head.aggregate_sequence <= event.aggregate_sequence) {
                        a.badge.problem href=(parked_event_url(consumer, head.event_id)) {
                            @if head.event_id == event.event_id { (reason) } @else { "parked behind #" (head.aggregate_sequence) }
                            " in " (consumer)
                        }
                    }
                    span.muted { (time(event.recorded_at)) }
                }
            }
        }
    }
}
