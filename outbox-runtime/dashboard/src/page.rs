//! The layout of pages, and the responses for errors.

use std::error::Error;

use axum::{
    http::StatusCode,
    response::{Html, IntoResponse, Response},
};
use maud::{DOCTYPE, Markup, html};
use outbox_runtime::{
    StoreError,
    admin::{
        self, AdminError, Schema,
        repair::{Audit, Target},
    },
    transport::BoxPublisher,
};
use sea_orm::DatabaseConnection;
use serde::Deserialize;

use super::access::Access;

const SECTIONS: [(&str, &str); 8] = [
    ("overview", "Overview"),
    ("events", "Events"),
    ("parked", "Parked"),
    ("timers", "Timers"),
    ("sagas", "Sagas"),
    ("subscriptions", "Subscriptions"),
    ("catalogue", "Catalogue"),
    ("audit", "Audit log"),
];

const MAX_ERROR_CHARS: usize = 2_000;

pub(super) type PageResult = Result<Response, PageError>;

/// The request extension that every handler receives.
#[derive(Clone, Debug)]
pub(super) struct Context {
    pub(super) db: DatabaseConnection,
    /// The name of the database, if the dashboard has several.
    pub(super) database: Option<String>,
    pub(super) access: Access,
    pub(super) publisher: Option<BoxPublisher>,
}

impl Context {
    /// Renders a page. `section` is the path of its entry in the navigation.
    pub(super) fn page(&self, section: &str, title: &str, content: &Markup) -> Response {
        self.refreshing_page(section, title, None, content)
    }

    /// Renders a page that reloads itself after `seconds`, if given.
    pub(super) fn refreshing_page(
        &self,
        section: &str,
        title: &str,
        seconds: Option<u8>,
        content: &Markup,
    ) -> Response {
        layout(Some(self), section, title, seconds, content).into_response()
    }

    pub(super) async fn has(&self, schema: Schema) -> Result<bool, StoreError> {
        Ok(admin::unstable::installed_schemas(&self.db).await?.contains(&schema))
    }

    /// Fails with status 404 unless the database has the tables of `target`.
    pub(super) async fn require(&self, target: Target<'_>) -> Result<(), PageError> {
        let (schema, name) =
            if target == Target::Outbox { (Schema::Outbox, "outbox") } else { (Schema::Inbox, "inbox") };
        if self.has(schema).await? { Ok(()) } else { Err(PageError::NotFound(format!("This database has no {name}."))) }
    }

    /// Returns the audit entry for a form, or the problem with the form.
    pub(super) fn audit<'a>(&'a self, reason: &'a str, is_confirmed: bool) -> Result<Audit<'a>, String> {
        let audit = Audit::new(self.access.user().unwrap_or_default(), reason.trim());
        if audit.validate().is_err() {
            Err("Enter a reason for the audit log.".into())
        } else if is_confirmed {
            Ok(audit)
        } else {
            Err("Select the checkbox to confirm this repair.".into())
        }
    }
}

fn layout(context: Option<&Context>, section: &str, title: &str, refresh: Option<u8>, body: &Markup) -> Html<String> {
    let navigation = html! {
        nav aria-label="Sections" {
            @for (path, label) in SECTIONS {
                a href=(path) aria-current=[(path == section).then_some("page")] { (label) }
            }
        }
        @if let Some(context) = context {
            span.user {
                @if let Some(name) = &context.database { a href="../overview" title="All databases" { (name) } " · " }
                (context.access.user().unwrap_or_default())
                @if !context.access.may_repair() { " · read-only" }
            }
        }
    };
    document(title, refresh, &navigation, body)
}

pub(super) fn document(title: &str, refresh: Option<u8>, navigation: &Markup, content: &Markup) -> Html<String> {
    let markup = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                @if let Some(seconds) = refresh { meta http-equiv="refresh" content=(seconds); }
                title { (title) " · outbox" }
                link rel="stylesheet" href="style.css";
            }
            body {
                a.skip href="#content" { "Skip to content" }
                header { a.brand href="overview" { "outbox" } (navigation) }
                main #content { h1 { (title) } (content) }
            }
        }
    };
    Html(markup.into_string())
}

/// The fields of any form into which an operator types.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Input {
    reason: String,
    payload: String,
}

impl Input {
    /// Adds the input to an error page, so that the operator does not have to enter it again.
    pub(super) fn keep(&self, response: Response) -> Response {
        let is_empty = self.reason.is_empty() && self.payload.is_empty();
        let Some(error) = response.extensions().get::<PageError>().filter(|_| !is_empty) else { return response };
        error.with_content(&html! {
            div.card {
                h3 { "Your input" }
                @if !self.payload.is_empty() { label { "Payload" textarea rows="10" readonly { (self.payload) } } }
                label { "Reason" input value=(self.reason) readonly; }
            }
        })
    }
}

#[derive(Clone, Debug)]
pub(super) enum PageError {
    Forbidden(&'static str),
    NotFound(String),
    /// The form was based on an outdated page.
    Conflict(String),
    Invalid(String),
    Unavailable(String),
}

impl PageError {
    fn unavailable(error: &(dyn Error + 'static)) -> Self {
        tracing::warn!(error = admin::unstable::logged_error(error), "dashboard request failed");
        Self::Unavailable(error.to_string())
    }

    /// Renders the error, followed by `content`.
    fn with_content(&self, content: &Markup) -> Response {
        let (status, title, message, advice) = match self {
            Self::Forbidden(message) => (StatusCode::FORBIDDEN, "Not allowed", *message, "Nothing was changed."),
            Self::NotFound(message) => (StatusCode::NOT_FOUND, "Not found", &**message, ""),
            Self::Conflict(message) => {
                let advice = "This request changed nothing. The audit log shows whether the repair was already made.";
                (StatusCode::CONFLICT, "The page was out of date", &**message, advice)
            }
            Self::Invalid(message) => (StatusCode::UNPROCESSABLE_ENTITY, "Invalid request", &**message, ""),
            Self::Unavailable(message) => {
                let advice = "The server's log has the details. If you submitted a repair, check the audit log.";
                (StatusCode::SERVICE_UNAVAILABLE, "The database is unavailable", &**message, advice)
            }
        };
        let content = html! { p.notice.problem role="alert" { (message) } p.muted { (advice) } (content) };
        (status, layout(None, "", title, None, &content)).into_response()
    }
}

/// Formats an error followed by its causes.
pub(super) fn chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |&cause| cause.source()).map(ToString::to_string) {
        // Some errors already include their cause.
        if !text.ends_with(&cause) {
            text.push_str(": ");
            text.push_str(&cause);
        }
    }
    text.chars().take(MAX_ERROR_CHARS).collect()
}

impl From<StoreError> for PageError {
    fn from(error: StoreError) -> Self {
        if matches!(error, StoreError::NotMigrated) {
            Self::NotFound(error.to_string())
        } else {
            Self::unavailable(&error)
        }
    }
}

impl From<AdminError> for PageError {
    fn from(error: AdminError) -> Self {
        match error {
            AdminError::Store(error) => error.into(),
            AdminError::NotFound(why) | AdminError::InUse(why) | AdminError::Changed(why) => Self::Conflict(why),
            error => Self::Invalid(error.to_string()),
        }
    }
}

impl IntoResponse for PageError {
    fn into_response(self) -> Response {
        let mut response = self.with_content(&html! {});
        // For `Input::keep`.
        response.extensions_mut().insert(self);
        response
    }
}
