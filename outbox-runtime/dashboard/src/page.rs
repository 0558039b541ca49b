//! The layout of pages, and the responses for errors.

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

use super::{
    access::Access,
    form::{Field, Rejection, Submission},
};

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

/// The seconds between refreshes of a page that follows an action.
pub(super) const FOLLOW_SECONDS: u8 = 1;
/// The seconds between refreshes during an outage.
const OUTAGE_SECONDS: u8 = 15;

pub(super) type PageResult = Result<Response, PageError>;

/// The request extension that every handler receives.
#[derive(Clone, Debug)]
pub(super) struct Context {
    pub(super) db: DatabaseConnection,
    /// The name of the database, if the dashboard has several.
    pub(super) database: Option<String>,
    pub(super) access: Access,
    pub(super) publisher: Option<BoxPublisher>,
    /// The relative URL of the page.
    pub(super) url: String,
    pub(super) form: Submission,
}

impl Context {
    /// Renders a page. `section` is the path of its entry in the navigation.
    pub(super) fn page(&self, section: &str, title: &str, content: &Markup) -> Response {
        self.refreshing_page(section, title, None, content)
    }

    /// Renders a page that refreshes itself every `seconds`, if given.
    pub(super) fn refreshing_page(
        &self,
        section: &str,
        title: &str,
        seconds: Option<u8>,
        content: &Markup,
    ) -> Response {
        if self.form.rejection.is_none() {
            return layout(Some(self), section, title, seconds, content).into_response();
        }
        let content = html! { (self.form.unless_shown(content)) (content) };
        (StatusCode::UNPROCESSABLE_ENTITY, layout(Some(self), section, title, None, &content)).into_response()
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
    pub(super) fn audit<'a>(&'a self, reason: &'a str, is_confirmed: bool) -> Result<Audit<'a>, PageError> {
        let audit = Audit::new(self.access.user().unwrap_or_default(), reason.trim());
        if audit.validate().is_err() {
            Err(PageError::Field(Field::Reason, "Enter a reason for the audit log.".into()))
        } else if is_confirmed {
            Ok(audit)
        } else {
            Err(PageError::Field(Field::Confirmation, "Select the checkbox to confirm this repair.".into()))
        }
    }

    /// Returns the context in which the page at `url` shows `error` in its form named `form`. Fails with `error` unless
    /// that is a problem with the form.
    pub(super) fn reject(mut self, error: PageError, url: String, form: &str) -> Result<Self, PageError> {
        let (field, problem) = match error {
            PageError::Field(field, problem) => (field, problem),
            PageError::Invalid(problem) => (Field::Button, problem),
            other => return Err(other),
        };
        self.url = url;
        self.form.rejection = Some(Rejection { form: form.to_owned(), field, problem });
        Ok(self)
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
                title { (title) " · outbox" }
                link rel="stylesheet" href="style.css";
                @if refresh.is_some() { script type="module" src="refresh.js" {} }
            }
            body {
                a.skip href="#content" { "Skip to content" }
                header { a.brand href="overview" { "outbox" } (navigation) }
                @if refresh.is_some() {
                    noscript { p.notice.note { "Without JavaScript, reload this page to update it." } }
                    div aria-live="polite" {
                        p.notice.warning #stale hidden { "This page is out of date, because it could not be refreshed." }
                        div #announcement {}
                    }
                }
                main #content tabindex="-1" data-refresh=[refresh] { h1 { (title) } (content) }
            }
        }
    };
    Html(markup.into_string())
}

/// Adds a form's input to `response` if that is an error page, so that the operator does not have to enter it again.
pub(super) fn keep_input(form: &Submission, response: Response) -> Response {
    let Some(error) = response.extensions().get::<PageError>() else { return response };
    error.with_content(None, &form.copy())
}

#[derive(Clone, Debug)]
pub(super) enum PageError {
    Forbidden(&'static str),
    NotFound(String),
    /// The form was based on an outdated page.
    Conflict(String),
    Invalid(String),
    /// The input in one field of a form is invalid.
    Field(Field, String),
    Unavailable(String),
}

impl PageError {
    /// Renders the error, followed by `content`.
    fn with_content(&self, refresh: Option<u8>, content: &Markup) -> Response {
        let (status, title, message, advice) = match self {
            Self::Forbidden(message) => (StatusCode::FORBIDDEN, "Not allowed", *message, "Nothing was changed."),
            Self::NotFound(message) => (StatusCode::NOT_FOUND, "Not found", &**message, ""),
            Self::Conflict(message) => {
                let advice = "This request changed nothing. The audit log shows whether the repair was already made.";
                (StatusCode::CONFLICT, "The page was out of date", &**message, advice)
            }
            Self::Invalid(message) | Self::Field(_, message) => {
                (StatusCode::UNPROCESSABLE_ENTITY, "Invalid request", &**message, "")
            }
            Self::Unavailable(message) => {
                let advice = "The server's log has the details. If you submitted a repair, check the audit log.";
                (StatusCode::SERVICE_UNAVAILABLE, "The database is unavailable", &**message, advice)
            }
        };
        let content = html! { p.notice.problem role="alert" { (message) } p.muted { (advice) } (content) };
        (status, layout(None, "", title, refresh, &content)).into_response()
    }
}

impl From<StoreError> for PageError {
    fn from(error: StoreError) -> Self {
        if matches!(error, StoreError::NotMigrated) {
            return Self::NotFound(error.to_string());
        }
        tracing::warn!(error = admin::unstable::logged_error(&error), "dashboard request failed");
        if error.is_permission_denied() {
            Self::Forbidden(
                "The dashboard's database user lacks a privilege for this request. Some grants are optional, such as \
                 those for sagas. See \"Database privileges\" in the guide.",
            )
        } else {
            Self::Unavailable(error.to_string())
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
        let refresh = matches!(self, Self::Unavailable(_)).then_some(OUTAGE_SECONDS);
        let mut response = self.with_content(refresh, &html! {});
        // For `keep_input`.
        response.extensions_mut().insert(self);
        response
    }
}
