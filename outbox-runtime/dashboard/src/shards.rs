//! The first page of a dashboard with several databases.

use std::{sync::Arc, time::Duration};

use axum::{
    extract::State,
    response::{IntoResponse as _, Response},
};
use maud::{Markup, html};
use outbox_runtime::{
    StoreError,
    admin::{
        self,
        unstable::{Severity, format_age},
    },
};
use sea_orm::DatabaseConnection;
use tokio::{sync::Semaphore, time::timeout};

use super::{
    database::Database,
    html::{badge, number, table},
    page::document,
};

const REFRESH_SECONDS: u8 = 30;
/// Bounds the connections to a server that has many tenants.
const MAX_CONCURRENT_CHECKS: usize = 8;
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Shards {
    /// Each database with the path segment of its pages.
    entries: Vec<(String, Arc<Database>)>,
    permits: Semaphore,
}

impl Shards {
    /// Derives the paths from the names, so that an open form cannot reach another database after the list changes.
    pub(super) fn new(databases: &[Arc<Database>]) -> Self {
        let mut entries: Vec<(String, Arc<Database>)> = Vec::new();
        for database in databases {
            let name = database.name().unwrap_or_default();
            let mut path = format!("db-{}", name.replace(|c: char| !c.is_ascii_alphanumeric() && c != '_', "-"));
            while entries.iter().any(|(taken, _)| *taken == path) {
                path.push('-');
            }
            entries.push((path, Arc::clone(database)));
        }
        Self { entries, permits: Semaphore::new(MAX_CONCURRENT_CHECKS) }
    }

    pub(super) fn entries(&self) -> &[(String, Arc<Database>)] {
        &self.entries
    }
}

pub(super) async fn list(State(shards): State<Arc<Shards>>) -> Response {
    let mut checks = Vec::new();
    for (_, database) in shards.entries() {
        checks.push(tokio::spawn(check(Arc::clone(&shards), Arc::clone(database))));
    }
    let mut rows = Vec::new();
    for ((path, database), task) in shards.entries().iter().zip(checks) {
        let cells = task.await.unwrap_or_else(|_| unavailable("the check was cancelled"));
        rows.push((format!("{path}/overview"), database.name().unwrap_or_default(), cells));
    }
    let body = html! {
        @for (href, name, cells) in &rows { tr { td { a href=(href) { (name) } } (cells) } }
    };
    let content = table(&["Database", "State", "Largest backlog", "Oldest ready", "Live relays"], &body);
    document("Databases", Some(REFRESH_SECONDS), &html! {}, &content).into_response()
}

async fn check(shards: Arc<Shards>, database: Arc<Database>) -> Markup {
    let _permit = shards.permits.acquire().await;
    let db = database.connection();
    match timeout(CHECK_TIMEOUT, summarize(&db)).await {
        Ok(Ok(cells)) => cells,
        Ok(Err(error)) => {
            let logged = admin::unstable::logged_error(&error);
            tracing::warn!(database = database.name(), error = logged, "dashboard request failed");
            unavailable(&error.to_string())
        }
        Err(_) => unavailable(&format!("no response within {CHECK_TIMEOUT:?}")),
    }
}

async fn summarize(db: &DatabaseConnection) -> Result<Markup, StoreError> {
    let status = admin::unstable::status(db).await?;
    let state = match admin::unstable::examine_quickly(db).await?.iter().map(|finding| finding.severity).max() {
        Some(Severity::Problem) => badge("problem", "problem"),
        Some(Severity::Warning) => badge("warning", "warning"),
        _ => badge("good", "healthy"),
    };
    let subscriptions = if status.uses_feed { admin::unstable::subscriptions(db).await? } else { Vec::new() };
    let backlog = subscriptions.iter().map(|subscription| subscription.backlog).fold(status.backlog.pending, u64::max);
    let oldest =
        subscriptions.iter().filter_map(|subscription| subscription.oldest).chain(status.backlog.oldest_ready).max();
    let relays = status.relays.iter().filter(|relay| relay.is_live).count();
    Ok(html! {
        td { (state) }
        td { (number(backlog)) }
        td { @if let Some(age) = oldest { (format_age(age)) } }
        td { @if status.uses_broker() { (relays) } @else { "not used" } }
    })
}

fn unavailable(reason: &str) -> Markup {
    html! { td { (badge("problem", "unavailable")) } td colspan="3" { (reason) } }
}
