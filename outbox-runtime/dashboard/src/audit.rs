//! The audit log of repairs.

use axum::{Extension, extract::Query};
use maud::{Markup, html};
use outbox_runtime::admin::{self, AuditSubject};
use serde::Deserialize;
use uuid::Uuid;

use super::{
    html::{PAGE_SIZE, badge, empty, event_url, short_id, table, time, url},
    page::{Context, PageResult},
    payload::{Visibility, library_message},
};

#[derive(Debug, Deserialize)]
pub(super) struct Cursor {
    before: Option<Uuid>,
    #[serde(default)]
    reveal: bool,
}

pub(super) async fn show(
    Extension(context): Extension<Context>,
    Query(Cursor { before, reveal }): Query<Cursor>,
) -> PageResult {
    let visibility = Visibility::new(&context, reveal, "audit errors")?;
    let this_page = before.map_or_else(|| "audit".to_owned(), |id| format!("audit?before={id}"));
    let entries = admin::audit_log(&context.db, before, PAGE_SIZE).await?;
    let rows = html! {
        @for entry in &entries {
            tr {
                td { (time(entry.repaired_at)) }
                td { (entry.actor) }
                td { (badge("note", entry.kind.replace('_', " "))) }
                td { (subject(&entry.subject)) }
                td { (library_message(&context, &entry.reason, visibility)) }
            }
        }
    };
    let body = html! {
        @if entries.is_empty() { (empty("No repairs yet", "Repairs from the dashboard, the command line and the API appear here.")) }
        @else { (table(&["Time", "Actor", "Action", "Subject", "Reason"], &rows)) }
        @if context.access.may_reveal() && !entries.is_empty() { p { (visibility.link(&context, &this_page)) } }
        @if let Some(last) = entries.last().filter(|_| entries.len() == PAGE_SIZE as usize) {
            p { a.button href={ "audit?before=" (last.id) } { "Next page" } }
        }
    };
    Ok(context.page("audit", "Audit log", &body))
}

fn subject(subject: &AuditSubject) -> Markup {
    let side = |consumer: &Option<String>| html! { @match consumer { Some(name) => { " in consumer " (name) }, None => " in the relay" } };
    match subject {
        AuditSubject::Event { consumer, event_id, .. } => {
            html! { a href=(event_url(*event_id)) { (short_id(*event_id)) } (side(consumer)) }
        }
        AuditSubject::Quarantined { consumer, .. } => html! { "Quarantined events" (side(consumer)) },
        AuditSubject::Subscription { consumer, .. } => html! { "Subscription of consumer " (consumer) },
        AuditSubject::Saga { name, key, .. } => {
            html! { "Saga " a href=(url("saga", &[("name", name), ("key", key)])) { (name) " " (key) } }
        }
        AuditSubject::Consumer { name, .. } => html! { "Consumer " (name) },
        AuditSubject::Timer { timer_id, .. } => html! { "Timer " (timer_id) },
        AuditSubject::Owner => html! { "Owner of the outbox" },
        AuditSubject::Feed => html! { "Feed of the database transport" },
        _ => html! {},
    }
}
