//! Listing, cancelling and firing timers, and running jobs.

use axum::{
    Extension, Form,
    extract::Query,
    response::{IntoResponse as _, Redirect},
};
use maud::{Markup, html};
use outbox_runtime::{
    admin::{
        AdminError, Schema,
        repair::Target,
        unstable::{StoredError, jobs, redacted_error, spelling, timers},
    },
    aggregate::Timer,
};
use serde::Deserialize;
use uuid::Uuid;

use super::{
    html::{PAGE_SIZE, empty, message, table, time, url},
    page::{Context, PageError, PageResult},
    payload::{self, Visibility},
};

#[derive(Debug, Deserialize)]
pub(super) struct Search {
    aggregate_id: Option<String>,
    #[serde(default)]
    reveal: bool,
}

pub(super) async fn list(Extension(context): Extension<Context>, Query(search): Query<Search>) -> PageResult {
    let visibility = Visibility::new(&context, search.reveal, "errors of timers")?;
    let aggregate_id = search.aggregate_id.as_deref().filter(|id| !id.is_empty());
    let has_outbox = context.has(Schema::Outbox).await?;
    let found = if has_outbox { timers::list(&context.db, aggregate_id, None, PAGE_SIZE).await? } else { Vec::new() };
    let has_missed = has_outbox && found.is_empty();
    let hints = if has_missed { spelling::of_timers(&context.db, aggregate_id, None).await? } else { Vec::new() };
    let body = html! {
        form.filters action="timers" {
            label { "Aggregate ID" input name="aggregate_id" value=[aggregate_id]; }
            button { "Search" }
        }
        @for hint in &hints { p.notice.warning role="status" { (message(hint)) } }
        @if found.is_empty() { (empty("No timers", "A timer appears here until it fires or is cancelled.")) }
        @else { (timer_table(&context, &found, visibility)) }
        @if found.len() == PAGE_SIZE as usize { p.muted { "Only the next " (PAGE_SIZE) " timers are shown." } }
    };
    Ok(context.page("timers", "Timers", &body))
}

fn timer_error(context: &Context, event_type: &str, error: &str, visibility: Visibility) -> Markup {
    if context.access.may_reveal() {
        payload::event_error(context, event_type, &StoredError::without_kind(error), visibility)
    } else {
        message(&redacted_error(Some(event_type), error))
    }
}

fn timer_table(context: &Context, timers: &[Timer], visibility: Visibility) -> Markup {
    let rows = html! {
        @for timer in timers {
            tr {
                td {
                    a href=(url("timer", &[("id", &timer.timer_id.to_string())])) { (timer.name) }
                    @if jobs::is_job(timer) { " (job)" } @else if timer.is_recurring { " (recurring)" }
                }
                td { (timer.aggregate_type) " " (timer.aggregate_id) @if let Some(tenant) = &timer.tenant { " of tenant " (tenant) } }
                td { (timer.event_type) }
                td { (time(timer.due_at)) }
                td { @if let Some(error) = &timer.error { (timer_error(context, &timer.event_type, error, visibility)) } }
            }
        }
    };
    table(&["Name", "Aggregate", "Event type", "Due", "Error"], &rows)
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
    let visibility = Visibility::new(&context, reveal, format_args!("timer {id}"))?;
    context.require(Target::Outbox).await?;
    let timer = timers::find(&context.db, id)
        .await?
        .ok_or_else(|| PageError::NotFound(AdminError::no_timer(id).to_string()))?;
    let job = jobs::is_job(&timer).then(|| timer.name.clone());
    let [firing, cancelling] = if job.is_some() {
        [
            "Run this job once more, without changing its schedule",
            "Discard missed runs. A service that still declares this job restarts its schedule from now",
        ]
    } else if timer.is_recurring {
        [
            "Request an extra occurrence from a service that declares this timer, unless it is due or failing",
            "Discard missed occurrences. A service that still declares this schedule restarts it from now",
        ]
    } else {
        ["Append this event before its time", "This event will never be appended"]
    };
    let form = |action: &str, title: &str, confirmation: &str| {
        html! {
            form.card id=(action) method="post" action="timer" {
                h2 { (title) }
                input type="hidden" name="id" value=(id);
                input type="hidden" name="action" value=(action);
                @if let Some(job) = &job { input type="hidden" name="job" value=(job); }
                (context.form.fields(action, title, Some(confirmation)))
            }
        }
    };
    let body = html! {
        (timer_table(&context, &[timer], visibility))
        @if context.access.may_repair() {
            div.columns {
                (form("fire", if job.is_some() { "Run now" } else { "Fire now" }, firing))
                (form("cancel", "Cancel timer", cancelling))
            }
        }
    };
    Ok(context.page("timers", "Timer", &body))
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Action {
    Cancel,
    Fire,
}

#[derive(Debug, Deserialize)]
pub(super) struct ChangeForm {
    id: Uuid,
    action: Action,
    /// Each run replaces a job's timer, so `id` may be outdated.
    job: Option<String>,
    #[serde(default)]
    reason: String,
    #[serde(default)]
    confirm: bool,
}

pub(super) async fn change(Extension(context): Extension<Context>, Form(form): Form<ChangeForm>) -> PageResult {
    let Err(error) = apply(&context, &form).await else { return Ok(Redirect::to("audit").into_response()) };
    let action = match form.action {
        Action::Cancel => "cancel",
        Action::Fire => "fire",
    };
    let context = context.reject(error, url("timer", &[("id", &form.id.to_string())]), action)?;
    show(Extension(context), Query(Selection { id: form.id, reveal: false })).await
}

async fn apply(context: &Context, form: &ChangeForm) -> Result<(), PageError> {
    let audit = context.audit(&form.reason, form.confirm)?;
    context.require(Target::Outbox).await?;
    match (form.action, &form.job) {
        (Action::Cancel, _) => timers::cancel(&context.db, form.id, audit).await?,
        (Action::Fire, Some(job)) => jobs::run(&context.db, job, audit).await?,
        (Action::Fire, None) => timers::fire(&context.db, form.id, audit).await?,
    }
    Ok(())
}
