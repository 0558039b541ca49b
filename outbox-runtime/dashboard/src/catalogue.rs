//! The event types that this program knows.

use std::collections::BTreeMap;

use axum::{Extension, response::Response};
use maud::{Markup, html};
use outbox_runtime::admin::{
    ConsumerHealth,
    unstable::catalogue::{self, EventType},
};

use super::{
    consumers,
    database::TIMEOUT,
    html::{badge, empty, message, url},
    page::{Context, PageError},
};

pub(super) async fn show(Extension(context): Extension<Context>) -> Response {
    // The types come from the program, so the page remains useful during an outage.
    let handlers = tokio::time::timeout(TIMEOUT / 4, handlers(&context)).await.ok().and_then(Result::ok);
    let types = catalogue::event_types();
    let body = html! {
        @if types.is_empty() {
            (empty("This program links no event types", "Mount the dashboard in your service to see its events and their versions."))
        }
        @if handlers.is_none() { p.muted { "The handlers are not shown, because the inbox could not be read." } }
        div.columns {
            @for EventType { descriptor, description, versions, .. } in &types {
                article.card {
                    h3 {
                        a href=(url("events", &[("event_type", descriptor.event_type)])) { (descriptor.event_type) }
                        " " (badge("note", format_args!("version {}", descriptor.latest_version)))
                        @if descriptor.retired { " " (badge("warning", "retired")) }
                    }
                    @if let Some(description) = description { p { (message(description)) } }
                    p.muted {
                        code { (descriptor.rust_path) }
                        @if !descriptor.formerly.is_empty() { ", formerly " (descriptor.formerly.join(", ")) }
                    }
                    @if let Some(handlers) = &handlers {
                        (handled_by(handlers.get(descriptor.event_type).map(Vec::as_slice).unwrap_or_default()))
                    }
                    @for (version, changes) in versions {
                        figure {
                            figcaption { "Version " (version) }
                            @if changes.is_empty() { p.muted { "No fields were added or changed." } }
                            @else { pre tabindex="0" { (changes.join("\n")) } }
                        }
                    }
                }
            }
        }
    };
    context.page("catalogue", "Event catalogue", &body)
}

/// Returns the consumers and projections of each event type.
async fn handlers(context: &Context) -> Result<BTreeMap<&'static str, Vec<ConsumerHealth>>, PageError> {
    let all = consumers::list(context).await?;
    let mut handlers = BTreeMap::new();
    if !all.is_empty() {
        for (event_type, names) in catalogue::handlers(&context.db).await? {
            handlers.insert(event_type, all.iter().filter(|one| names.contains(&one.name)).cloned().collect());
        }
    }
    Ok(handlers)
}

fn handled_by(handlers: &[ConsumerHealth]) -> Markup {
    html! {
        @if handlers.is_empty() {
            p.muted { "No consumer in this database handles it." }
        } @else {
            p {
                "Handled by "
                @for (index, consumer) in handlers.iter().enumerate() {
                    @if index > 0 { ", " }
                    a href=(url("consumer", &[("name", consumer.name.as_str())])) { (consumers::names(consumer)) }
                    @if consumer.is_projection || consumer.is_index { " (" (consumer.kind()) ")" }
                }
            }
        }
    }
}
