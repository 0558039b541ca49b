//! The dashboard page that lists the repairs that operators have made, newest first.
//!
//! An operator can skip thousands of failed events at once. The audit log stores an entry for each one, so that an
//! erasure can clear its copy of the event. Those entries would fill many pages, so this page *folds* adjacent
//! skips into one row, which links to the unfolded list.

use axum::{Extension, extract::Query};
use maud::{Markup, html};
use outbox_runtime::admin::{self, unstable::AuditEntry};
use serde::Deserialize;
use uuid::Uuid;

use super::{
    html::{PAGE_SIZE, badge, empty, event_count, event_url, message, short_id, table, time, url},
    page::{Context, PageError, PageResult},
};

/// The number of entries that one query reads.
const CHUNK_SIZE: u32 = 1_000;
/// Limits the work for one page. A longer series of skips continues on the next page.
const MAX_CHUNKS: u32 = 20;

#[derive(Debug, Deserialize)]
pub(super) struct Cursor {
    before: Option<Uuid>,
    /// Gives each skip its own row.
    #[serde(default)]
    unfold: bool,
}

/// One entry, or adjacent skips with the same consumer, actor and reason.
struct Row {
    newest: AuditEntry,
    count: u64,
    /// Whether reading stopped before the end of the skips was found.
    is_partial: bool,
}

impl Row {
    fn is_continued_by(&self, entry: &AuditEntry) -> bool {
        fold_key(entry).is_some_and(|key| fold_key(&self.newest) == Some(key))
    }

    fn subject(&self) -> Markup {
        let Some((consumer, ..)) = fold_key(&self.newest).filter(|_| self.count > 1) else {
            return subject(&self.newest);
        };
        // A page starts after its cursor, so add one to include this row's newest entry.
        let before = Uuid::from_u128(self.newest.id.as_u128().saturating_add(1));
        html! {
            a href=(page_url(Some(before), true)) { "Skipped " @if self.is_partial { "at least " } (event_count(self.count)) }
            (location(consumer))
        }
    }
}

/// Returns the consumer, actor and reason that skips must share to be folded, or `None` for any other repair.
fn fold_key(entry: &AuditEntry) -> Option<(Option<&str>, &str, &str)> {
    (entry.kind == "skip").then_some((entry.consumer.as_deref(), entry.actor.as_str(), entry.reason.as_str()))
}

/// Returns the rows of a page and the cursor of the next page.
async fn read_page(
    context: &Context,
    mut before: Option<Uuid>,
    unfold: bool,
) -> Result<(Vec<Row>, Option<Uuid>), PageError> {
    let mut rows: Vec<Row> = Vec::new();
    for _ in 0..MAX_CHUNKS {
        let entries = admin::unstable::audit_log(&context.db, before, CHUNK_SIZE).await?;
        let is_last = entries.len() < CHUNK_SIZE as usize;
        for entry in entries {
            let id = entry.id;
            if let Some(row) = rows.last_mut().filter(|row| !unfold && row.is_continued_by(&entry)) {
                row.count += 1;
            } else if rows.len() == PAGE_SIZE as usize {
                return Ok((rows, before));
            } else {
                rows.push(Row { newest: entry, count: 1, is_partial: false });
            }
            before = Some(id);
        }
        if is_last {
            return Ok((rows, None));
        }
    }
    if let Some(row) = rows.last_mut() {
        row.is_partial = true;
    }
    Ok((rows, before))
}

fn page_url(before: Option<Uuid>, unfold: bool) -> String {
    let before = before.map(|id| id.to_string()).unwrap_or_default();
    url("audit", &[("before", before.as_str()), ("unfold", if unfold { "true" } else { "" })])
}

pub(super) async fn show(
    Extension(context): Extension<Context>,
    Query(Cursor { before, unfold }): Query<Cursor>,
) -> PageResult {
    let (entries, next) = read_page(&context, before, unfold).await?;
    let rows = html! {
        @for row in &entries {
            @let entry = &row.newest;
            tr {
                td { (time(entry.repaired_at)) }
                td { (entry.actor) }
                td { (badge("note", entry.kind.replace('_', " "))) }
                td { (row.subject()) }
                td { (message(&entry.reason)) }
            }
        }
    };
    let body = html! {
        @if entries.is_empty() { (empty("No repairs yet", "Repairs from the dashboard, the command line and the API appear here.")) }
        @else { (table(&["Time", "Actor", "Action", "Subject", "Reason"], &rows)) }
        @if next.is_some() { p { a.button href=(page_url(next, unfold)) { "Next page" } } }
    };
    Ok(context.page("audit", "Audit log", &body))
}

fn location(consumer: Option<&str>) -> Markup {
    html! { @match consumer { Some(name) => { " in consumer " (name) }, None => " in the outbox" } }
}

/// Describes what was repaired. An entry that concerns no event has a nil ID.
fn subject(entry: &AuditEntry) -> Markup {
    let id = entry.event_id;
    let consumer = entry.consumer.as_deref();
    match (consumer, entry.saga_key()) {
        (Some(name), Some(key)) => {
            html! { "Saga " a href=(url("saga", &[("name", name), ("key", key)])) { (name) " " (key) } }
        }
        _ if entry.kind.ends_with("_timer") => html! { "Timer " (id) },
        _ if !id.is_nil() => html! { a href=(event_url(id)) { (short_id(id)) } (location(consumer)) },
        (Some(name), None) => html! { "Consumer " (name) },
        (None, _) => html! { "Database" },
    }
}
