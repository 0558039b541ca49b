//! The list of parked events, and repairs of whole groups.

use std::{sync::Arc, time::Duration};

use axum::{
    Extension, Form,
    extract::{Query, State},
    http::StatusCode,
    response::{IntoResponse as _, Redirect, Response},
};
use chrono::{DateTime, Utc};
use maud::{Markup, html};
use outbox_runtime::admin::{
    self, Schema,
    repair::{self, Audit, Count, Group, ParkedEvent, Reason, RepairFilter, SkipReport},
    unstable::spelling,
};
use serde::Deserialize;
use tokio::{sync::RwLock, time::timeout};
use uuid::Uuid;

use super::{
    html::{
        PAGE_SIZE, badge, empty, event_count, message, number, parked_event_url, short_id, table, target,
        tenant_suffix, time, url,
    },
    outcome::{Outcome, describe_wait},
    page::{Context, FOLLOW_SECONDS, PageError, PageResult},
    parked::{SECTION, describe, describe_gap, is_retryable, reason_badge},
    payload::{self, Visibility},
};

const UNDER_WAY: &str = "under way";
/// The number of groups shown for each consumer and for the relay.
const MAX_GROUPS: u32 = 20;
/// A longer skip continues in the background. Must be shorter than the timeout of a request.
const SKIP_WAIT: Duration = Duration::from_secs(7);
/// Long enough for a page to read the [`LastSkip`].
const LOCK_WAIT: Duration = Duration::from_millis(500);
/// The seconds between refreshes of the list while it follows a repair. Grouping reads all parked events.
const REFRESH_SECONDS: u8 = 3;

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
            let known = sources.iter().cloned().collect();
            let hint = spelling::of_name("consumer", consumer, &known).map(|hint| format!(" The {hint}"));
            let hint = hint.unwrap_or_default();
            return Err(PageError::NotFound(format!("This database has no consumer named {consumer}.{hint}")));
        }
        sources.retain(|name| name == consumer);
    }
    let mut sections = Vec::new();
    let mut is_under_way = false;
    for consumer in &sources {
        let groups = repair::groups(&context.db, target(consumer), &filter, MAX_GROUPS).await?;
        if !groups.is_empty() {
            let listed = repair::search(&context.db, target(consumer), &filter, search.after, PAGE_SIZE).await?;
            let mut cards = Vec::new();
            for group in &groups {
                let wait = find_wait(&context, consumer, group).await?;
                is_under_way |= wait.is_some();
                cards.push(card(&context, &search, consumer, group, wait, visibility));
            }
            sections.push(section(&context, &search, consumer, &cards, &listed, visibility));
        }
    }
    let mut hints = Vec::new();
    if sections.is_empty() {
        let event_type = filter.event_type.filter(|name| !name.is_empty());
        hints.extend(spelling::of_event_type(&context.db, event_type).await?);
        hints.extend(spelling::of_text("error text", &search.error));
    }
    // The list omits the events that a relay is retrying.
    if search.outcome.is_some() && sources.iter().any(String::is_empty) {
        is_under_way |= admin::unstable::backlog(&context.db).await?.retrying() > 0;
    }
    let finished_skip = last_skip.try_read().ok().map(|report| (*report).clone());
    is_under_way |= finished_skip.is_none();
    let last_skip = finished_skip.unwrap_or_else(|| Some(skip_in_progress()));
    let body = html! {
        @if let Some(report) = last_skip.filter(|_| !sections.is_empty()) { (report) }
        @if let Some((count, outcome)) = search.repaired.zip(search.outcome) {
            p.notice.note[is_under_way].good[!is_under_way] role="status" {
                (outcome.describe(&event_count(count))) ". "
                @if is_under_way { "Repairs are under way. " } @else { "No repair is waiting. " }
                @if outcome == Outcome::Scheduled { "An event that fails again is listed below." }
            }
        }
        @if search.is_filtered() || !sections.is_empty() { (search.form(&context)) }
        @if search.is_filtered() { p { a href=(SECTION) { "Show everything" } } }
        @for hint in &hints { p.notice.warning role="status" { (message(hint)) } }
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
    // Each refresh of a revealed page would reveal new errors.
    let refresh = (is_under_way && visibility == Visibility::Redacted).then_some(REFRESH_SECONDS);
    Ok(context.refreshing_page(SECTION, "Parked", refresh, &body))
}

/// Describes for whom a group waits, if it has repaired events that were not attempted yet.
async fn find_wait(context: &Context, consumer: &str, group: &Group) -> Result<Option<&'static str>, PageError> {
    if !matches!(group.reason, Reason::Failing | Reason::Unavailable | Reason::NewerVersion | Reason::Gap) {
        return Ok(None);
    }
    let mut filter = RepairFilter::default();
    filter.reason = Some(&group.reason);
    filter.event_type = Some(&group.event_type);
    filter.error_group = Some(&group.error_group);
    let sample = repair::search(&context.db, target(consumer), &filter, None, PAGE_SIZE).await?;
    if sample.iter().any(repair::is_under_way) { describe_wait(context, consumer).await.map(Some) } else { Ok(None) }
}

fn section(
    context: &Context,
    search: &Search,
    consumer: &str,
    cards: &[Markup],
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
                    @let is_under_way = repair::is_under_way(event);
                    @if is_under_way { (badge("note", UNDER_WAY)) } @else { (reason_badge(&event.reason)) }
                    " "
                    @if event.reason == Reason::Gap { (describe_gap(event)) }
                    @else if let Some(error) = event.stored_error.as_ref().filter(|_| context.access.may_reveal() && !is_under_way) {
                        samp { (visibility.error(Some(&event.event_type), error).chars().take(200).collect::<String>()) }
                    }
                }
                td { (time(event.since)) }
            }
        }
    };
    html! {
        h2 { @if consumer.is_empty() { "Relay" } @else { "Consumer " (consumer) } }
        @if visibility == Visibility::Revealed { p { (visibility.link(context, &search.url(consumer, search.after))) } }
        @for card in cards { (card) }
        @if cards.len() == MAX_GROUPS as usize {
            p.muted { "These are the " (MAX_GROUPS) " largest groups. Use the filter to find others." }
        }
        @if !listed.is_empty() { (table(&["Event", "Type", "Aggregate", "Cause", "Since"], &rows)) }
        @if let Some(last) = listed.last().filter(|_| listed.len() == PAGE_SIZE as usize) {
            p { a.button href=(search.url(consumer, Some(last.event_id))) { "Next page" } }
        }
    }
}

/// Renders a group. `wait` describes a repair that is under way.
fn card(
    context: &Context,
    search: &Search,
    consumer: &str,
    group: &Group,
    wait: Option<&str>,
    visibility: Visibility,
) -> Markup {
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
    // Its own page keeps the forms, so that an operator can change a repair that waits for a stopped consumer.
    if let Some(wait) = wait.filter(|_| search.error_group.is_empty()) {
        return html! {
            article.card {
                h3 { (group.event_type) " " (badge("note", UNDER_WAY)) }
                p { a href=(href) { (event_count(total)) } ". " (wait) }
            }
        };
    }
    let [retry, skip] = [Action::Retry, Action::Skip].map(|action| action.form_name(&href));
    html! {
        article.card {
            h3 { (group.event_type) " " (reason_badge(&group.reason)) }
            p { a href=(href) { (event_count(total)) } " since " (time(group.since)) ". " (describe(&group.reason)) }
            @if let Some(wait) = wait { p.notice.note { (wait) } }
            @if let Some(error) = &group.stored_error {
                p {
                    (payload::event_error(context, &group.event_type, error, visibility))
                    @if !context.access.may_reveal() { " Error group " code { (group.error_group) } }
                }
            }
            @if context.access.may_repair() && is_retryable(&group.reason) {
                form.inline method="post" action=(href) { (fields("retry")) (context.form.fields(&retry, &label("Retry"), None)) }
            }
            @if context.access.may_repair() && group.reason != Reason::Gap {
                details open[context.form.is_rejected(&skip)] {
                    summary { "Skip " (event_count(total)) }
                    form method="post" action=(href) {
                        (fields("skip"))
                        (context.form.fields(&skip, &label("Skip"), Some("These events will never be processed")))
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

impl Action {
    /// Returns the name of its form for the group at `url`.
    fn form_name(self, url: &str) -> String {
        format!("{self:?} {url}")
    }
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
    let url = search.url(search.consumer.as_deref().unwrap_or_default(), None);
    let name = form.action.form_name(&url);
    let error = match start(context.clone(), Arc::clone(&last_skip), search.clone(), form).await {
        Ok(response) => return Ok(response),
        Err(error) => error,
    };
    let context = context.reject(error, url, &name)?;
    list(Extension(context), State(last_skip), Query(search)).await
}

/// Starts the repair of a group, and waits for it unless it takes too long.
async fn start(context: Context, last_skip: LastSkip, search: Search, form: GroupForm) -> PageResult {
    let audit = context.audit(&form.reason, form.confirm || form.action == Action::Retry)?;
    if form.action == Action::Retry {
        let report = apply(&context, &search, &form, audit).await?;
        return Ok(respond(&context, report));
    }
    // A skip can outlast its request, and with it the limit on concurrent requests.
    let locked = timeout(LOCK_WAIT, last_skip.write_owned()).await;
    let mut last_skip = locked.map_err(|_| PageError::Conflict("Another group is being skipped.".into()))?;
    let page = context.refreshing_page(SECTION, "Parked", Some(FOLLOW_SECONDS), &skip_in_progress());
    let in_progress = (StatusCode::ACCEPTED, page).into_response();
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
    let Some(failures) = failures else {
        return Redirect::to(&format!("{SECTION}?repaired={repaired}&outcome={}", outcome.as_str())).into_response();
    };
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
