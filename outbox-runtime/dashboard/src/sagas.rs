//! Listing and repairing saga instances.

use axum::{
    Extension, Form,
    extract::Query,
    response::{IntoResponse as _, Redirect},
};
use maud::{Markup, html};
use outbox_runtime::{
    admin::{
        Schema,
        sagas::{self, SagaFilter, SagaInstance, SagaSummary},
        unstable::spelling,
    },
    event::TENANT_HEADER,
    saga::{Phase, Repair},
};
use serde::Deserialize;

use super::{
    html::{PAGE_SIZE, badge, empty, message, table, time, url},
    page::{Context, FOLLOW_SECONDS, PageError, PageResult},
    payload::{self, Visibility},
};

const STUCK: &str = "stuck";
const PHASES: [Phase; 5] =
    [Phase::Running, Phase::Compensating, Phase::Completed, Phase::Compensated, Phase::Abandoned];
/// Each repair with its title, its effect and the confirmation that it requires.
const REPAIRS: [(Repair, &str, &str, Option<&str>); 4] = [
    (Repair::Retry, "Retry", "Sends the current command or compensation again.", None),
    (
        Repair::Resolve,
        "Resolve",
        "Continues as if the current step had succeeded.",
        Some("I have done this step by hand"),
    ),
    (Repair::Abort, "Abort", "Compensates the current step and all earlier ones.", Some("Undo this saga")),
    (Repair::Abandon, "Abandon", "Ends the saga without compensating any step.", Some("Leave this saga partly done")),
];

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Search {
    name: String,
    key: String,
    phase: String,
    after_name: String,
    after_key: String,
}

fn saga_url(name: &str, key: &str) -> String {
    url("saga", &[("name", name), ("key", key)])
}

fn phase_badge(phase: Phase, is_stuck: bool) -> Markup {
    let tone = match phase {
        Phase::Completed => "good",
        Phase::Compensating => "warning",
        _ => "note",
    };
    html! { (badge(tone, phase)) @if is_stuck { " " (badge("problem", STUCK)) } }
}

pub(super) async fn list(Extension(context): Extension<Context>, Query(search): Query<Search>) -> PageResult {
    let key = Some(search.key.as_str()).filter(|key| !key.is_empty());
    let mut filter = SagaFilter::default();
    filter.name = Some(search.name.trim()).filter(|name| !name.is_empty());
    filter.phase = PHASES.into_iter().find(|phase| phase.to_string() == search.phase);
    filter.stuck = search.phase == STUCK;
    filter.after = Some((&search.after_name, &search.after_key));
    let mut instances = Vec::new();
    let mut buffered = Vec::new();
    let mut hint = None;
    if key.is_some() && filter.name.is_none() {
        hint = Some("Enter the saga too, because several sagas can use the same key.".to_owned());
    } else if context.has(Schema::Inbox).await? {
        if let Some((name, key)) = filter.name.zip(key) {
            if sagas::find(&context.db, name, key).await?.is_some() {
                return Ok(Redirect::to(&saga_url(name, key)).into_response());
            }
        } else {
            instances = sagas::list(&context.db, &filter, PAGE_SIZE).await?;
        }
        buffered = sagas::buffered(&context.db, filter.name, key, PAGE_SIZE).await?;
        if let Some(name) = filter.name.filter(|_| instances.is_empty()) {
            hint = spelling::of_saga(&context.db, name, key).await?;
        }
    }
    let rows = html! {
        @for SagaSummary { name, key, phase, step, stuck_reason, started_at, .. } in &instances {
            tr {
                td { (name) }
                td { a href=(saga_url(name, key)) { (key) } }
                td { (phase_badge(*phase, stuck_reason.is_some())) }
                td { (step) }
                td { (time(*started_at)) }
            }
        }
    };
    let body = html! {
        form.filters action="sagas" role="search" {
            label { "Saga" input name="name" value=(search.name); }
            label { "Key (requires the saga)" input name="key" value=(search.key); }
            label {
                "Phase"
                select name="phase" {
                    option value="" { "any" }
                    @for phase in std::iter::once(STUCK.to_owned()).chain(PHASES.map(|phase| phase.to_string())) {
                        option selected[phase == search.phase] { (phase) }
                    }
                }
            }
            button { "Search" }
        }
        @if let Some(hint) = &hint { p.notice.warning role="status" { (message(hint)) } }
        @if instances.is_empty() { (empty("No matching sagas", "Saga instances appear here when a consumer of this database runs a saga.")) }
        @else { (table(&["Saga", "Key", "Phase", "Step", "Started"], &rows)) }
        @if let Some(last) = instances.last().filter(|_| instances.len() == PAGE_SIZE as usize) {
            @let next = [("name", &*search.name), ("phase", &search.phase), ("after_name", &last.name), ("after_key", &last.key)];
            p { a.button href=(url("sagas", &next)) { "Next page" } }
        }
        @if !buffered.is_empty() {
            h2 { "Buffered events with the earliest deadlines" }
            (table(&["Saga", "Key", "Event", "Type", "Deadline", "Error"], &html! {
                @for event in &buffered {
                    tr {
                        td { (event.name) }
                        td { (event.key) }
                        td { (event.event_id) }
                        td { (event.event_type) }
                        td { (time(event.deadline)) }
                        td { (event.last_error.as_deref().unwrap_or_default()) }
                    }
                }
            }))
        }
    };
    Ok(context.page("sagas", "Sagas", &body))
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Selection {
    name: String,
    key: String,
    reveal: bool,
}

async fn find(context: &Context, name: &str, key: &str) -> Result<SagaInstance, PageError> {
    let found = if context.has(Schema::Inbox).await? { sagas::find(&context.db, name, key).await? } else { None };
    found.ok_or_else(|| PageError::NotFound(format!("Saga {name:?} has no instance with the key {key:?}.")))
}

/// Identifies the state of an instance, even among instances that have reused its key.
fn version(instance: &SagaInstance) -> String {
    format!("{}.{}", instance.started_at.timestamp_micros(), instance.revision)
}

pub(super) async fn show(Extension(context): Extension<Context>, Query(selection): Query<Selection>) -> PageResult {
    let Selection { name, key, reveal } = &selection;
    let visibility = Visibility::new(&context, *reveal, format_args!("{name}/{key}"))?;
    let instance = find(&context, name, key).await?;
    let progress = &instance.progress;
    let tenant = instance.headers.get(TENANT_HEADER).map_or("", String::as_str);
    let repairs: Vec<_> = REPAIRS.iter().filter(|(repair, ..)| progress.repair_obstacle(*repair).is_none()).collect();
    let body = html! {
        @if let Some(repair) = progress.requested_repair() {
            p.notice.good role="status" {
                "A consumer will " (repair) " this saga shortly. " a href=(saga_url(name, key)) { "Refresh" }
            }
        }
        @if let Some(reason) = progress.stored_reason() {
            p.notice.problem { strong { "Stuck: " } (payload::stuck_reason(&context, reason, visibility)) }
        }
        ol.steps aria-label="Steps" {
            @for step in progress.steps() {
                li aria-current=[(step == progress.step() && !progress.phase().is_finished()).then_some("step")] { (step) }
            }
        }
        dl {
            dt { "Phase" } dd { (phase_badge(progress.phase(), progress.stuck_reason().is_some())) }
            @if let Some(cause) = progress.cause() { dt { "Cause" } dd { (message(&cause.to_string())) } }
            dt { "Started" } dd { (time(instance.started_at)) }
            @if let Some(deadline) = instance.deadline { dt { "Deadline" } dd { (time(deadline)) } }
            dt { "Commands" }
            dd { a href=(url("events", &[("aggregate_type", name), ("aggregate_id", key), ("tenant", tenant)])) { "Show the events" } }
        }
        h2 { "History" @if progress.state().is_none() { (visibility.link(&context, &saga_url(name, key))) } }
        (table(&["Time", "Phase", "Step", "Change"], &html! {
            @for entry in progress.history() {
                tr { td { (time(entry.at)) } td { (entry.phase) } td { (entry.step) } td { (message(&entry.description())) } }
            }
        }))
        @if let Some(state) = progress.state() {
            h2 { "State" (visibility.link(&context, &saga_url(name, key))) }
            (payload::panels("Stored", &state, visibility))
        }
        @if context.access.may_repair() && !repairs.is_empty() {
            h2 { "Repair" }
            div.columns {
                @for (repair, title, effect, confirmation) in repairs {
                    form.card id=(repair) method="post" action=(saga_url(name, key)) {
                        h3 { (title) }
                        p.muted { (effect) }
                        input type="hidden" name="version" value=(version(&instance));
                        input type="hidden" name="repair" value=(repair);
                        (context.form.fields(&repair.to_string(), title, *confirmation))
                    }
                }
            }
        }
    };
    // Each refresh of a revealed page would reveal it again.
    let refresh = (progress.requested_repair().is_some() && !*reveal).then_some(FOLLOW_SECONDS);
    Ok(context.refreshing_page("sagas", &format!("{name} {key}"), refresh, &body))
}

#[derive(Debug, Deserialize)]
pub(super) struct RepairForm {
    version: String,
    repair: Repair,
    #[serde(default)]
    reason: String,
    #[serde(default)]
    confirm: bool,
}

pub(super) async fn repair(
    Extension(context): Extension<Context>,
    Query(Selection { name, key, .. }): Query<Selection>,
    Form(form): Form<RepairForm>,
) -> PageResult {
    let page = saga_url(&name, &key);
    let Err(error) = apply(&context, &name, &key, &form).await else { return Ok(Redirect::to(&page).into_response()) };
    let context = context.reject(error, page, &form.repair.to_string())?;
    show(Extension(context), Query(Selection { name, key, reveal: false })).await
}

async fn apply(context: &Context, name: &str, key: &str, form: &RepairForm) -> Result<(), PageError> {
    let audit = context.audit(&form.reason, form.confirm || form.repair == Repair::Retry)?;
    let instance = find(context, name, key).await?;
    if version(&instance) != form.version {
        let message = format!("cannot repair saga `{name}` with key `{key}`: it has changed; inspect it again");
        return Err(PageError::Conflict(message));
    }
    sagas::repair(&context.db, &instance, form.repair, audit).await?;
    Ok(())
}
