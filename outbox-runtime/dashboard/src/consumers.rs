//! The health and the instances of one consumer, and the forms that control it.

use axum::{
    Extension, Form,
    extract::Query,
    response::{IntoResponse as _, Redirect},
};
use maud::{Markup, html};
use outbox_runtime::admin::{
    self, ConsumerHealth, ConsumerProgress, ConsumerState, Schema,
    unstable::{Finding, InboxPolicy, ParkedCount, format_age, shell_word},
    verify::Verdict,
};
use serde::Deserialize;
use uuid::Uuid;

use super::{
    html::{badge, empty, event_count, instance_name, message, number, parked_event_url, table, time, url},
    page::{Context, FOLLOW_SECONDS, PageError, PageResult},
    payload::stored_error,
};

pub(super) fn state_badge(state: ConsumerState) -> Markup {
    let tone = match state {
        ConsumerState::Running => "good",
        ConsumerState::CatchingUp | ConsumerState::Standby => "note",
        ConsumerState::Halted | ConsumerState::Waiting | ConsumerState::Stopped => "problem",
        _ => "warning",
    };
    badge(tone, state)
}

/// Renders a consumer's state. A pause is shown even if its instances report something else.
pub(super) fn health_badge(consumer: &ConsumerHealth) -> Markup {
    if let Some(transition) = consumer.transition() {
        return badge("note", transition);
    }
    let has_unreported_pause = consumer.paused_for.is_some() && consumer.state != ConsumerState::Paused;
    html! { @if has_unreported_pause { (state_badge(ConsumerState::Paused)) " " } (state_badge(consumer.state)) }
}

/// Renders the number of a consumer's parked events for each cause.
pub(super) fn parked_badges(parked: &[&ParkedCount]) -> Markup {
    html! {
        @if parked.is_empty() { (badge("good", "none")) }
        @for group in parked {
            @match &group.reason {
                Some(reason) => (badge("problem", format_args!("{} {reason}", number(group.events)))),
                None => (badge("warning", format_args!("{} behind others", number(group.events)))),
            }
            " "
        }
    }
}

/// Returns the consumer's first name, and its latest one if it was renamed.
pub(super) fn names(ConsumerHealth { name, alias, .. }: &ConsumerHealth) -> String {
    alias.as_ref().map_or_else(|| name.clone(), |alias| format!("{name} (now {alias})"))
}

/// Returns the health of the consumers, of which a database without an inbox has none.
pub(super) async fn list(context: &Context) -> Result<Vec<ConsumerHealth>, PageError> {
    if !context.has(Schema::Inbox).await? {
        return Ok(Vec::new());
    }
    Ok(admin::consumer_health(&context.db).await?)
}

/// Returns the event at which a projection is halted.
pub(super) fn halted_at(consumer: &ConsumerHealth) -> Option<Uuid> {
    match consumer.progress {
        ConsumerProgress::Halted { event_id, .. } => Some(event_id),
        _ => None,
    }
}

/// The headings of [`summary`].
pub(super) const SUMMARY: [&str; 5] = ["Kind", "State", "Ready", "Lag", "Last progress"];

/// Renders the cells that summarize a consumer.
pub(super) fn summary(consumer: &ConsumerHealth) -> Markup {
    let is_live = matches!(consumer.progress, ConsumerProgress::Live { .. });
    html! {
        td { (consumer.kind()) }
        td {
            (health_badge(consumer))
            @if let Some(time) = consumer.stopped_for { " for " (format_age(time)) }
            @if let Some(event_id) = halted_at(consumer) {
                div { a href=(parked_event_url(&consumer.name, event_id)) { (consumer.progress.to_string()) } }
            } @else if consumer.is_projection || consumer.is_index || !is_live {
                div.muted { (consumer.progress.to_string()) }
            }
            @if consumer.failing_documents > 0 {
                div { (badge("warning", "failing documents")) " " (number(consumer.failing_documents)) }
            }
        }
        td { (consumer.ready_instances()) " of " (consumer.instances.len()) }
        td { (consumer.lag.map_or("–".into(), number)) }
        td { @if let Some(age) = consumer.last_progress { (format_age(age)) " ago" } @else { "–" } }
    }
}

#[derive(Debug, Deserialize)]
pub(super) struct Parameters {
    name: String,
}

pub(super) async fn show(
    Extension(context): Extension<Context>,
    Query(Parameters { name }): Query<Parameters>,
) -> PageResult {
    let consumers = list(&context).await?;
    let renamed = consumers.iter().find(|consumer| consumer.alias.as_ref() == Some(&name));
    let Some(consumer) = consumers.iter().find(|consumer| consumer.name == name).or(renamed) else {
        return Err(PageError::NotFound("This consumer has not run on this database, or it was removed.".into()));
    };
    let instances = html! {
        @for instance in &consumer.instances {
            tr {
                td { (instance_name(instance.id, instance.label.as_deref())) }
                td {
                    (state_badge(instance.state))
                    @if let Some(problem) = &instance.problem { " " (problem) }
                    @if let Some(age) = instance.quiet_for { " quiet for " (format_age(age)) }
                }
                td { (format_age(instance.age)) " ago" }
            }
        }
    };
    let counts = admin::unstable::status(&context.db).await?.parked;
    let parked: Vec<_> = counts.iter().filter(|count| count.consumer == consumer.name).collect();
    let transition = consumer.transition();
    let body = html! {
        @if let Some(transition) = transition {
            p.notice.note role="status" { "The consumer is " (transition) ". Its instances notice within a few seconds." }
        } @else if let Some(time) = consumer.paused_for {
            p.notice.warning role="status" { "Paused for " (format_age(time)) "." }
        }
        @if let Some(notice) = consumer.version_notice() { p.muted { (notice) } }
        @if let Some(reason) = &consumer.unbatched_reason {
            p.muted { "This projection does not batch, because " (message(reason)) "." }
        }
        @if let Some(halt) = Finding::for_halted_projection(&consumer.name, &consumer.progress) {
            div.notice.problem {
                p { strong { "Problem: " } (message(&halt.found)) }
                p.muted { (message(&halt.remedy)) }
            }
        }
        @if consumer.failing_documents > 0 {
            p.notice.warning {
                "The index is retrying documents that it has failed to send. List them with "
                code { "outbox consumers documents " (shell_word(&consumer.name)) } "."
            }
        }
        @if consumer.has_lost_messages {
            p.notice.warning {
                "The broker has dropped unread messages. Find them with "
                code { "outbox verify --consumer " (shell_word(&consumer.name)) } "."
            }
        }
        (table(&SUMMARY, &html! { tr { (summary(consumer)) } }))
        (verification(consumer))
        @if let Some((age, error)) = &consumer.last_error {
            p { "Last error, " (format_age(*age)) " ago: " (stored_error(&context, error)) }
        }
        p {
            "Parked events: " (parked_badges(&parked)) " "
            a href=(url("parked", &[("consumer", consumer.name.as_str())])) { "Show parked events" }
        }
        h2 { "Instances" }
        @if consumer.instances.is_empty() { (empty("No instance is running", "Events wait until one starts.")) }
        @else { (table(&["Instance", "State", "Started"], &instances)) }
        @if context.access.may_repair() { (forms(&context, consumer)) }
    };
    let refresh = transition.and(Some(FOLLOW_SECONDS));
    Ok(context.refreshing_page("overview", &format!("Consumer {}", names(consumer)), refresh, &body))
}

fn verification(consumer: &ConsumerHealth) -> Markup {
    let Some(last) = &consumer.verification else { return html! { p.muted { "Not verified." } } };
    let tone = match last.verdict {
        Verdict::Complete => "good",
        Verdict::Lost => "problem",
        Verdict::Unknown => "warning",
    };
    html! {
        p {
            "Last verification: " (badge(tone, last.verdict))
            @if last.lost > 0 { " " (event_count(last.lost)) }
            " as of " (time(last.as_of))
        }
    }
}

fn forms(context: &Context, consumer: &ConsumerHealth) -> Markup {
    let card = |action: &str, label: &str, description: &str, confirmation: Option<&str>| {
        html! {
            form.card method="post" action="consumer" {
                h3 { (label) }
                p.muted { (description) }
                input type="hidden" name="name" value=(consumer.name);
                input type="hidden" name="action" value=(action);
                (context.form.fields(action, label, confirmation))
            }
        }
    };
    html! {
        div.columns {
            @if consumer.paused_for.is_some() {
                (card("resume", "Resume", "Continues with the events that arrived meanwhile.", None))
            } @else {
                (card("pause", "Pause", "Events wait until it is resumed, even if the consumer restarts.", None))
            }
            @if consumer.instances.is_empty() {
                (card("remove", "Remove", "Also removes its subscription in this database. Its inbox remains.", Some("This consumer is no longer expected to run")))
            }
        }
    }
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Action {
    Pause,
    Resume,
    Remove,
}

#[derive(Debug, Deserialize)]
pub(super) struct ControlForm {
    name: String,
    action: Action,
    #[serde(default)]
    reason: String,
    #[serde(default)]
    confirm: bool,
}

pub(super) async fn control(Extension(context): Extension<Context>, Form(form): Form<ControlForm>) -> PageResult {
    let page = url("consumer", &[("name", form.name.as_str())]);
    let Err(error) = apply(&context, &form).await else {
        let next = if matches!(form.action, Action::Remove) { "audit" } else { page.as_str() };
        return Ok(Redirect::to(next).into_response());
    };
    let action = match form.action {
        Action::Pause => "pause",
        Action::Resume => "resume",
        Action::Remove => "remove",
    };
    let context = context.reject(error, page, action)?;
    show(Extension(context), Query(Parameters { name: form.name })).await
}

async fn apply(context: &Context, form: &ControlForm) -> Result<(), PageError> {
    let ControlForm { name, action, reason, confirm } = form;
    let audit = context.audit(reason, *confirm || !matches!(action, Action::Remove))?;
    let is_changed = match action {
        Action::Pause => admin::unstable::pause_consumer(&context.db, name, audit).await?,
        Action::Resume => admin::unstable::resume_consumer(&context.db, name, audit).await?,
        Action::Remove => {
            admin::unstable::remove_consumer(&context.db, name, InboxPolicy::Keep, audit).await.map(|()| true)?
        }
    };
    if is_changed {
        Ok(())
    } else {
        Err(PageError::Conflict("The consumer has been paused or resumed in the meantime.".into()))
    }
}
