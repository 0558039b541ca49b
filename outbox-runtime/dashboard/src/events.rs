//! Searching the log, and the page of one event.

use axum::{
    Extension,
    extract::Query,
    response::{IntoResponse as _, Redirect},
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
        },
    },
};
use serde::Deserialize;
use uuid::Uuid;

use super::{
    html::{PAGE_SIZE, empty, event_url, message, parked_event_url, state_badge, tenant_suffix, time, url},
    page::{Context, PageError, PageResult},
    payload::{self, Visibility},
    trail::{ORIGIN_HEADERS, Trail, event_table, origin},
};

/// The number of events that a timeline shows on each side of the current one.
const TIMELINE_CONTEXT: u32 = 10;
const UNPUBLISHED: &str = "unpublished";
const STATES: [EventState; 6] = [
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
                        @for state in std::iter::once(UNPUBLISHED.to_owned()).chain(STATES.map(|state| state.to_string())) {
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
}

fn parse_id(text: &str) -> Result<Option<Uuid>, PageError> {
    let id = Some(text.trim()).filter(|text| !text.is_empty()).map(str::parse::<Uuid>).transpose();
    id.map_err(|_| PageError::Invalid(format!("{text:?} is not an event ID.")))
}

fn parse_time(text: &str) -> Result<Option<DateTime<Utc>>, PageError> {
    let parsed = ["%Y-%m-%dT%H:%M", "%Y-%m-%dT%H:%M:%S"]
        .iter()
        .find_map(|format| NaiveDateTime::parse_from_str(text, format).ok());
    match parsed {
        None if !text.is_empty() => {
            Err(PageError::Invalid(format!("{text:?} is not a time such as 2026-01-31T12:00.")))
        }
        parsed => Ok(parsed.map(|time| time.and_utc())),
    }
}

pub(super) async fn search(Extension(context): Extension<Context>, Query(search): Query<Search>) -> PageResult {
    if let Some(id) = parse_id(&search.id)? {
        return Ok(Redirect::to(&event_url(id)).into_response());
    }
    if !context.has(Schema::Outbox).await? {
        let body = empty("This database has no outbox", "Events that its consumers have parked are under Parked.");
        return Ok(context.page("events", "Events", &body));
    }
    let mut filter = EventFilter::default();
    filter.aggregate_type = Some(search.aggregate_type.trim()).filter(|text| !text.is_empty());
    filter.aggregate_id = Some(&*search.aggregate_id).filter(|text| !text.is_empty());
    filter.tenant = Some(&*search.tenant).filter(|text| !text.is_empty());
    filter.event_type = Some(search.event_type.trim()).filter(|text| !text.is_empty());
    filter.correlation_id = Some(search.correlation_id.trim()).filter(|text| !text.is_empty());
    filter.caused_by = parse_id(&search.caused_by)?;
    filter.only_unpublished = search.state == UNPUBLISHED;
    filter.state = STATES.iter().find(|state| state.to_string() == search.state);
    filter.from = parse_time(&search.from)?;
    filter.until = parse_time(&search.until)?;
    filter.after = search.after;
    let page = events::search(&context.db, &filter, PAGE_SIZE).await?;
    let is_partial = page.next.is_some() && page.events.len() < PAGE_SIZE as usize;
    let may_lack_tenant = filter.aggregate_id.is_some() && filter.tenant.is_none();
    let lacks_tenant = may_lack_tenant && {
        let types = admin::unstable::tenant_types(&context.db).await?;
        page.events.iter().any(|event| types.contains(&event.aggregate_type))
    };
    let list = event_table(&context, &page.events).await?;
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
        @if !page.events.is_empty() { (list) }
        @else if is_partial { (empty("No match so far", "Continue the search, or narrow it to an aggregate or a time.")) }
        @else if may_lack_tenant {
            (empty("No matching events", "If the aggregate belongs to a tenant, enter it. Cleanup may also have deleted its events."))
        }
        @else { (empty("No matching events", "Published events are only listed until cleanup deletes them.")) }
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
            return Err(PageError::NotFound(missing));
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
