//! Listing and removing subscriptions to the database transport.

use axum::{
    Extension, Form,
    response::{IntoResponse as _, Redirect},
};
use maud::html;
use outbox_runtime::admin::{self, ConsumerHealth, ConsumerState, Schema, unstable::format_age};
use serde::Deserialize;

use super::{
    consumers,
    html::{badge, empty, number, table},
    page::{Context, FOLLOW_SECONDS, PageError, PageResult},
};

pub(super) async fn list(Extension(context): Extension<Context>) -> PageResult {
    let subscriptions = if context.has(Schema::Outbox).await? {
        admin::unstable::subscriptions(&context.db).await?
    } else {
        Vec::new()
    };
    let all = consumers::list(&context).await?;
    let health = |name: &str| all.iter().find(|consumer| consumer.name == name);
    let has_switched = |name: &str| health(name).is_some_and(ConsumerHealth::has_left_feed);
    // A projection that is halted at an event, or waits for its tables, runs without a connection to its subscription.
    // So does a consumer that is switching to a broker, and still needs its unread events.
    let unconnected_state = |name: &str| {
        let consumer = health(name)?;
        let is_switching = consumer.uses_broker && !consumer.has_left_feed() && !consumer.instances.is_empty();
        match consumer.state {
            ConsumerState::Halted | ConsumerState::Waiting => Some(consumer.state),
            _ => is_switching.then_some(ConsumerState::Waiting),
        }
    };
    // A subscription does not record a pause or a stall, so the consumer's own state is more accurate.
    let reported = |name: &str, instances: u64| {
        health(name).filter(|found| found.paused_for.is_some() || (instances > 0 && !found.instances.is_empty()))
    };
    let stopped: Vec<_> = subscriptions
        .iter()
        .filter(|found| found.instances == 0 && unconnected_state(&found.consumer).is_none())
        .collect();
    let rows = html! {
        @for subscription in &subscriptions {
            tr {
                td {
                    (subscription.consumer)
                    @if let Some(time) = subscription.protects_log_for {
                        div.muted { "has protected the whole log from cleanup for " (format_age(time)) }
                    }
                }
                td {
                    @if let Some(consumer) = reported(&subscription.consumer, subscription.instances) {
                        (consumers::health_badge(consumer))
                    }
                    @else if let Some(state) = unconnected_state(&subscription.consumer) { (consumers::state_badge(state)) }
                    @else if subscription.instances == 0 && has_switched(&subscription.consumer) {
                        (badge("warning", "switched to a broker"))
                    }
                    @else if subscription.instances == 0 { (badge("warning", "stopped")) }
                    // The inbox is in another database, or has no heartbeat yet.
                    @else { (badge("note", "connected")) }
                }
                td { (subscription.instances) }
                td { (number(subscription.backlog)) }
                td { (subscription.oldest.map_or("–".into(), format_age)) }
            }
        }
    };
    let body = html! {
        @if subscriptions.is_empty() { (empty("No subscriptions", "Consumers of the database transport appear here after their first start.")) }
        @else { (table(&["Consumer", "State", "Instances", "Backlog", "Oldest"], &rows)) }
        @if context.access.may_repair() && !stopped.is_empty() {
            h2 { "Remove a subscription" }
            div.columns {
                @for subscription in &stopped {
                    form.card method="post" action="subscriptions" {
                        h3 { (subscription.consumer) }
                        p.muted { "Discards its backlog. If the consumer starts again, it reads those events from the log." }
                        input type="hidden" name="consumer" value=(subscription.consumer);
                        (context.form.fields(&subscription.consumer, "Remove", Some("This consumer no longer needs these events")))
                    }
                }
            }
        }
    };
    let refresh = all.iter().any(|consumer| consumer.transition().is_some()).then_some(FOLLOW_SECONDS);
    Ok(context.refreshing_page("subscriptions", "Subscriptions", refresh, &body))
}

#[derive(Debug, Deserialize)]
pub(super) struct RemoveForm {
    consumer: String,
    #[serde(default)]
    reason: String,
    #[serde(default)]
    confirm: bool,
}

pub(super) async fn remove(Extension(context): Extension<Context>, Form(form): Form<RemoveForm>) -> PageResult {
    let Err(error) = apply(&context, &form).await else { return Ok(Redirect::to("subscriptions").into_response()) };
    let context = context.reject(error, "subscriptions".to_owned(), &form.consumer)?;
    list(Extension(context)).await
}

async fn apply(context: &Context, form: &RemoveForm) -> Result<(), PageError> {
    let audit = context.audit(&form.reason, form.confirm)?;
    admin::unstable::unsubscribe(&context.db, &form.consumer, audit).await?;
    Ok(())
}
