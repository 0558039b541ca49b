//! The list of parked events, and repairs of whole groups.

use std::{sync::Arc, time::Duration};

use axum::{
    Extension, Form,
    extract::{Query, State},
    http::StatusCode,
    response::{IntoResponse as _, Response},
};
use chrono::{DateTime, Utc};
use maud::{Markup, html};
use outbox_runtime::admin::{
    self, Schema,
    repair::{self, Audit, Count, Group, ParkedEvent, Reason, RepairFilter, SkipReport},
};
use serde::Deserialize;
use tokio::{sync::RwLock, time::timeout};
use uuid::Uuid;

use super::{
    html::{
        PAGE_SIZE, empty, event_count, message, number, parked_event_url, short_id, submit, table, target,
        tenant_suffix, time, url,
    },
    page::{Context, PageError, PageResult},
    parked::{Outcome, SECTION, describe, describe_gap, is_retryable, reason_badge},
    payload::{self, Visibility},
};

/// The number of groups shown for each consumer and for the relay.
const MAX_GROUPS: u32 = 20;
/// A longer skip continues in the background. Must be shorter than the timeout of a request.
const SKIP_WAIT: Duration = Duration::from_secs(7);
/// Long enough for a page to read the [`LastSkip`].
const LOCK_WAIT: Duration = Duration::from_millis(500);

/// The report of the last skip of a group, unless it skipped every event. Locked for writing during a skip.
pub(super) type LastSkip = Arc<RwLock<Option<Markup>>>;

/// The filter form. Empty fields match everything.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Search {
    /// Absent for all sources, and empty for the relay.
    consumer: Option<String>,
    cause: String,
    event_type: String,
    error: String,
    error_group: String,
    after: Option<Uuid>,
    reveal: bool,
    /// The number of events that the previous request repaired.
    repaired: Option<u64>,
    outcome: Option<Outcome>,
}

impl Search {
    fn reason(&self) -> Option<Reason> {
        (!self.cause.is_empty()).then(|| Reason::from_stored(&self.cause))
    }

    fn filter<'a>(&'a self, context: &Context, reason: Option<&'a Reason>) -> Result<RepairFilter<'a>, PageError> {
        // The results would disclose the text of an error.
        if !self.error.is_empty() && !context.access.may_reveal() {
            return Err(PageError::Forbidden("Searching error messages requires the reveal permission."));
        }
        let mut filter = RepairFilter::default();
        filter.reason = reason;
        filter.error = Some(&*self.error).filter(|text| !text.is_empty());
        filter.error_group = Some(&*self.error_group).filter(|text| !text.is_empty());
        // The event type of a group can be empty.
        filter.event_type = Some(&*self.event_type).filter(|text| !text.is_empty() || !self.error_group.is_empty());
        Ok(filter)
    }

    fn is_filtered(&self) -> bool {
        [&self.cause, &self.event_type, &self.error, &self.error_group].iter().any(|text| !text.is_empty())
    }

    fn url(&self, consumer: &str, after: Option<Uuid>) -> String {
        let after = after.map(|id| id.to_string()).unwrap_or_default();
        let parameters = [
            ("cause", &*self.cause),
            ("event_type", &*self.event_type),
            ("error", &*self.error),
            ("error_group", &*self.error_group),
            ("after", &*after),
            ("consumer", consumer),
        ];
        let url = url(SECTION, &parameters);
        let separator = if url.contains('?') { '&' } else { '?' };
        if consumer.is_empty() { format!("{url}{separator}consumer=") } else { url }
    }

    fn form(&self, context: &Context) -> Markup {
        html! {
            form.filters action=(SECTION) role="search" {
                @if let Some(consumer) = &self.consumer { input type="hidden" name="consumer" value=(consumer); }
                label {
                    "Cause"
                    select name="cause" {
                        option value="" { "any" }
                        @for reason in Reason::ALL {
                            option value=(reason.as_str()) selected[reason.as_str() == self.cause] { (reason) }
                        }
                    }
                }
                label { "Event type" input name="event_type" value=(self.event_type); }
                @if context.access.may_reveal() { label { "Error contains" input name="error" value=(self.error); } }
                button { "Filter" }
            }
        }
    }
}

pub(super) async fn list(
    Extension(context): Extension<Context>,
    State(last_skip): State<LastSkip>,
    Query(search): Query<Search>,
) -> PageResult {
    let reason = search.reason();
    let filter = search.filter(&context, reason.as_ref())?;
    // A search discloses the errors that it matches.
    let visibility = Visibility::new(&context, search.reveal || !search.error.is_empty(), "errors of parked events")?;
    let mut sources = Vec::new();
    if context.has(Schema::Outbox).await? {
        sources.push(String::new());
    }
    if context.has(Schema::Inbox).await? {
        sources.extend(admin::unstable::consumers(&context.db).await?);
    }
    if let Some(consumer) = &search.consumer {
        if !consumer.is_empty() && !sources.contains(consumer) {
            return Err(PageError::NotFound(format!("This database has no consumer named {consumer}.")));
        }
        sources.retain(|name| name == consumer);
    }
    let mut sections = Vec::new();
    for consumer in &sources {
        let groups = repair::groups(&context.db, target(consumer), &filter, MAX_GROUPS).await?;
        if !groups.is_empty() {
            let listed = repair::search(&context.db, target(consumer), &filter, search.after, PAGE_SIZE).await?;
            sections.push(section(&context, &search, consumer, &groups, &listed, visibility));
        }
    }
    let last_skip = last_skip.try_read().map_or_else(|_| Some(skip_in_progress()), |report| (*report).clone());
    let body = html! {
        @if let Some(report) = last_skip.filter(|_| !sections.is_empty()) { (report) }
        @if let Some((count, outcome)) = search.repaired.zip(search.outcome) {
            p.notice.good role="status" {
                (outcome.describe(&event_count(count))) ". "
                @if outcome == Outcome::Scheduled {
                    "Processing resumes within a few seconds. An event that fails again returns to this page. "
                }
                a href=(SECTION) { "Refresh" }
            }
        }
        @if search.is_filtered() || !sections.is_empty() { (search.form(&context)) }
        @if search.is_filtered() { p { a href=(SECTION) { "Show everything" } } }
        @if sections.is_empty() && search.is_filtered() {
            (empty("No matching events", "Check the spelling of the event type and the case of the error."))
        } @else if sections.is_empty() {
            (empty(
                "Nothing to repair",
                "Events appear here when a relay cannot publish them or a consumer cannot apply them.",
            ))
        }
        @for section in sections { (section) }
    };
    Ok(context.page(SECTION, "Parked", &body))
}

fn section(
    context: &Context,
    search: &Search,
    consumer: &str,
    groups: &[Group],
    listed: &[ParkedEvent],
    visibility: Visibility,
) -> Markup {
    let rows = html! {
        @for event in listed {
            tr {
                td { a href=(parked_event_url(consumer, event.event_id)) { (short_id(event.event_id)) } }
                td { (event.event_type) }
                td { (event.aggregate_type) " " (event.aggregate_id) (tenant_suffix(&event.sequence_id, &event.aggregate_id)) " #" (event.aggregate_sequence) }
                td {
                    (reason_badge(&event.reason)) " "
                    @if event.reason == Reason::Gap { (describe_gap(event)) }
                    @else if let Some(error) = event.stored_error.as_ref().filter(|_| context.access.may_reveal()) {
                        samp { (visibility.error(Some(&event.event_type), error).chars().take(200).collect::<String>()) }
                    }
                }
                td { (time(event.since)) }
            }
        }
    };
    html! {
        h2 { @if consumer.is_empty() { "Relay" } @else { "Consumer " (consumer) } }
        @if context.access.may_reveal() { p { (visibility.link(context, &search.url(consumer, search.after))) } }
        @for group in groups { (card(context, search, consumer, group, visibility)) }
        @if groups.len() == MAX_GROUPS as usize {
            p.muted { "These are the " (MAX_GROUPS) " largest groups. Use the filter to find others." }
        }
        @if !listed.is_empty() { (table(&["Event", "Type", "Aggregate", "Cause", "Since"], &rows)) }
        @if let Some(last) = listed.last().filter(|_| listed.len() == PAGE_SIZE as usize) {
            p { a.button href=(search.url(consumer, Some(last.event_id))) { "Next page" } }
        }
    }
}

fn card(context: &Context, search: &Search, consumer: &str, group: &Group, visibility: Visibility) -> Markup {
    let narrowed = Search {
        cause: group.reason.as_str().to_owned(),
        event_type: group.event_type.clone(),
        error_group: group.error_group.clone(),
        ..search.clone()
    };
    let href = narrowed.url(consumer, None);
    let total = group.count.events;
    let label = |verb: &str| if total == 1 { verb.to_owned() } else { format!("{verb} all {}", number(total)) };
    let fields = |action: &str| {
        html! {
            input type="hidden" name="action" value=(action);
            input type="hidden" name="events" value=(total);
            input type="hidden" name="as_of" value=(group.count.as_of.timestamp_micros());
        }
    };
    html! {
        article.card {
            h3 { (group.event_type) " " (reason_badge(&group.reason)) }
            p { a href=(href) { (event_count(total)) } " since " (time(group.since)) ". " (describe(&group.reason)) }
            @if let Some(error) = &group.stored_error {
                p {
                    (payload::event_error(context, &group.event_type, error, visibility))
                    @if !context.access.may_reveal() { " Error group " code { (group.error_group) } }
                }
            }
            @if context.access.may_repair() && is_retryable(&group.reason) {
                form.inline method="post" action=(href) { (fields("retry")) (submit(&label("Retry"), "", None)) }
            }
            @if context.access.may_repair() && group.reason != Reason::Gap {
                details {
                    summary { "Skip " (event_count(total)) }
                    form method="post" action=(href) {
                        (fields("skip"))
                        (submit(&label("Skip"), "", Some("These events will never be processed")))
                    }
                }
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Action {
    Retry,
    Skip,
}

#[derive(Debug, Deserialize)]
pub(super) struct GroupForm {
    action: Action,
    events: u64,
    /// Microseconds since the Unix epoch.
    as_of: i64,
    #[serde(default)]
    reason: String,
    #[serde(default)]
    confirm: bool,
}

pub(super) async fn repair(
    Extension(context): Extension<Context>,
    State(last_skip): State<LastSkip>,
    Query(search): Query<Search>,
    Form(form): Form<GroupForm>,
) -> PageResult {
    let audit =
        context.audit(&form.reason, form.confirm || form.action == Action::Retry).map_err(PageError::Invalid)?;
    if form.action == Action::Retry {
        let report = apply(&context, &search, &form, audit).await?;
        return Ok(respond(&context, report));
    }
    // A skip can outlast its request, and with it the limit on concurrent requests.
    let locked = timeout(LOCK_WAIT, last_skip.write_owned()).await;
    let mut last_skip = locked.map_err(|_| PageError::Conflict("Another group is being skipped.".into()))?;
    let in_progress = (StatusCode::ACCEPTED, context.page(SECTION, "Parked", &skip_in_progress())).into_response();
    let actor = audit.actor.to_owned();
    let reason = audit.reason.to_owned();
    let task = tokio::spawn(async move {
        let result = apply(&context, &search, &form, Audit::new(&actor, &reason)).await;
        // The browser may no longer be waiting for the result.
        match &result {
            Ok(report) => (*last_skip).clone_from(&report.failures),
            Err(PageError::Unavailable(error)) => {
                *last_skip = Some(html! { p.notice.warning { "The last skip of a group did not start: " (error) } });
            }
            Err(_) => {}
        }
        result.map(|report| respond(&context, report))
    });
    match timeout(SKIP_WAIT, task).await {
        Ok(joined) => joined.map_err(|error| PageError::Unavailable(error.to_string()))?,
        Err(_) => Ok(in_progress),
    }
}

fn skip_in_progress() -> Markup {
    html! {
        p.notice.note role="status" {
            "A group is being skipped in the background. The list of parked events will list any failures. "
            a href=(SECTION) { "Refresh" }
        }
    }
}

struct Report {
    outcome: Outcome,
    repaired: u64,
    /// `None` if every counted event was repaired.
    failures: Option<Markup>,
}

fn respond(context: &Context, Report { outcome, repaired, failures }: Report) -> Response {
    let Some(failures) = failures else { return outcome.redirect(repaired) };
    context.page(SECTION, "Parked", &html! { (failures) p { a href=(SECTION) { "Back to the parked events" } } })
}

async fn apply(context: &Context, search: &Search, form: &GroupForm, audit: Audit<'_>) -> Result<Report, PageError> {
    let consumer = search.consumer.as_deref().unwrap_or_default();
    let reason = search.reason();
    let db = &context.db;
    let target = target(consumer);
    let filter = search.filter(context, reason.as_ref())?;
    let as_of = DateTime::from_timestamp_micros(form.as_of);
    let as_of = as_of.ok_or_else(|| PageError::Invalid("The time of the count is invalid.".into()))?;
    context.require(target).await?;
    if repair::count_parked(db, target, &filter).await?.events == 0 {
        return Err(PageError::Conflict("The group has no events left.".into()));
    }
    let (outcome, repaired, errors) = if form.action == Action::Retry {
        (Outcome::Scheduled, repair::retry_all(db, target, &filter, audit).await?, Vec::new())
    } else {
        let counted = Count { events: form.events, as_of };
        let SkipReport { skipped, errors, .. } = repair::skip_all(db, target, &filter, counted, audit).await?;
        (Outcome::Skipped, skipped, errors)
    };
    if repaired >= form.events {
        return Ok(Report { outcome, repaired, failures: None });
    }
    let errors: Vec<_> = errors.into_iter().map(|(id, error)| (id, error.to_string())).collect();
    tracing::warn!(consumer, repaired, counted = form.events, ?errors, "group was only partly repaired");
    Ok(Report { outcome, repaired, failures: Some(failures(consumer, outcome, repaired, form.events, &errors)) })
}

fn failures(consumer: &str, outcome: Outcome, repaired: u64, total: u64, errors: &[(Uuid, String)]) -> Markup {
    let rows = html! {
        @for (id, error) in errors {
            tr { td { a href=(parked_event_url(consumer, *id)) { (short_id(*id)) } } td { (message(error)) } }
        }
    };
    let events = format!("{} of {}", number(repaired), event_count(total));
    html! {
        p.notice.warning role="alert" {
            (outcome.describe(&events)) " (" (time(Utc::now())) "). "
            "The others changed after they were counted, or could not be repaired."
        }
        @if !errors.is_empty() { (table(&["Event", "Error"], &rows)) }
    }
}
