//! Shows payloads without disclosing redacted fields.

use maud::{Markup, html};
use outbox_runtime::{
    Envelope,
    admin::unstable::{Finding, StoredError, catalogue, chain, events::unparsed},
    event::{DecodeError, EventDescriptor, redacted},
};
use serde_json::Value;

use super::{
    html::message,
    page::{Context, PageError},
};

/// Longer payloads are cut off, except in the editor.
const MAX_DISPLAYED_CHARS: usize = 100_000;

/// Whether a page shows redacted fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Visibility {
    Redacted,
    Revealed,
}

impl Visibility {
    /// Checks and logs a request to reveal the payload of `subject`.
    pub(super) fn new(context: &Context, reveal: bool, subject: impl std::fmt::Display) -> Result<Self, PageError> {
        if !reveal {
            return Ok(Self::Redacted);
        }
        if !context.access.may_reveal() {
            return Err(PageError::Forbidden("You do not have permission to reveal payloads."));
        }
        tracing::info!(user = context.access.user(), subject = subject.to_string(), "payload revealed");
        Ok(Self::Revealed)
    }

    /// Returns the form of an error that a user with the reveal permission sees.
    pub(super) fn error(self, event_type: Option<&str>, error: &StoredError) -> String {
        if self == Self::Revealed { error.text().to_owned() } else { error.redacted(event_type) }
    }

    /// Renders the link that reveals the payloads on the page at `url`, if the user may follow it.
    pub(super) fn link(self, context: &Context, url: &str) -> Markup {
        html! {
            @if self == Self::Revealed {
                a href=(url) { "Hide redacted fields" }
            } @else if context.access.may_reveal() {
                a href={ (url) (if url.contains('?') { "&" } else { "?" }) "reveal=true" } { "Reveal redacted fields" }
            }
        }
    }
}

/// Renders a payload, next to its upcast form if this program knows a newer version.
pub(super) fn panels(title: &str, event: &Envelope, visibility: Visibility) -> Markup {
    let is_revealed = visibility == Visibility::Revealed;
    if let Some(text) = unparsed(&event.payload) {
        return html! {
            figure {
                figcaption { (title) ", version " (event.schema_version) }
                p.muted { "This payload is too large to redact or edit here. Revealing it shows its start." }
                @if is_revealed { (excerpt(text)) }
            }
        };
    }
    let upcast = catalogue::upcast(event);
    let stored = if is_revealed {
        event.payload.clone()
    } else {
        redacted(&event.event_type, event.schema_version, &event.payload)
    };
    let latest = EventDescriptor::find(&event.event_type).map(|descriptor| descriptor.latest_version);
    html! {
        div.columns {
            figure {
                figcaption { (title) ", version " (event.schema_version) }
                (json(&stored))
                @if latest.is_none() && stored != event.payload {
                    p.muted { "This program does not know the event type, so all values are redacted." }
                }
            }
            @match upcast {
                Ok(Some(upcast)) if upcast.schema_version != event.schema_version => figure {
                    figcaption { "Upcast to version " (upcast.schema_version) }
                    (json(&if is_revealed { upcast.payload } else { redact_upcast(&upcast, &stored, &event.payload) }))
                },
                Ok(_) => {},
                Err(error) => p.notice.warning { (message(&describe(&error, visibility))) },
            }
        }
    }
}

/// An upcaster can move a redacted value into any field. If the stored payload has one, only the fields that are the
/// same in its `visible` form are safe to show.
fn redact_upcast(upcast: &Envelope, visible: &Value, stored: &Value) -> Value {
    let mut payload = redacted(&upcast.event_type, upcast.schema_version, &upcast.payload);
    if visible != stored {
        let Value::Object(fields) = &mut payload else { return "[redacted]".into() };
        for (_, value) in fields.iter_mut().filter(|(name, value)| visible.get(name) != Some(value)) {
            *value = "[redacted]".into();
        }
    }
    payload
}

/// The library redacts its own errors, but an upcaster's error may quote anything.
pub(super) fn describe(error: &DecodeError, visibility: Visibility) -> String {
    let is_safe = visibility == Visibility::Revealed || matches!(error, DecodeError::Payload { .. });
    if is_safe { chain(error) } else { error.to_string() }
}

/// Renders the stored error of a handler or publisher, which may quote redacted fields.
pub(super) fn stored_error(context: &Context, error: &str) -> Markup {
    html! {
        @if context.access.may_reveal() { samp { (error) } }
        @else { span.muted { "The error message requires the reveal permission." } }
    }
}

/// Renders the [`stored_error`] of an event. If it may quote redacted fields, it must be revealed like the payload.
pub(super) fn event_error(context: &Context, event_type: &str, error: &StoredError, visibility: Visibility) -> Markup {
    revealable_error(context, Some(event_type), error, visibility)
}

/// Renders a [`stored_error`], followed by the link that reveals it if it is redacted.
fn revealable_error(
    context: &Context,
    event_type: Option<&str>,
    error: &StoredError,
    visibility: Visibility,
) -> Markup {
    let shown = visibility.error(event_type, error);
    let url = context.url.as_str();
    let (path, query) = url.split_once('?').unwrap_or((url, ""));
    let others = query.split('&').filter(|pair| !pair.is_empty() && !pair.starts_with("reveal="));
    let parameters: Vec<_> = others.chain(["reveal=true"]).collect();
    html! {
        (stored_error(context, &shown))
        @if context.access.may_reveal() && shown != error.text() {
            " " a href={ (path) "?" (parameters.join("&")) } { "Reveal the error" }
        }
    }
}

/// Renders why a saga is stuck. Only the library's own explanation is shown without being revealed.
pub(super) fn stuck_reason(context: &Context, reason: &StoredError, visibility: Visibility) -> Markup {
    if reason.redacted(None) == reason.text() {
        message(reason.text())
    } else {
        revealable_error(context, None, reason, visibility)
    }
}

/// Renders the condition that a check has found. Any error that it quotes is a [`stored_error`] that must be revealed.
pub(super) fn condition(context: &Context, finding: &Finding, visibility: Visibility) -> Markup {
    let (own, quoted) = finding.split_error();
    let error = StoredError::without_kind(quoted);
    html! { (message(own)) @if !quoted.is_empty() { (revealable_error(context, None, &error, visibility)) } }
}

pub(super) fn json(value: &Value) -> Markup {
    excerpt(&format!("{value:#}"))
}

fn excerpt(text: &str) -> Markup {
    let shown = text.char_indices().nth(MAX_DISPLAYED_CHARS).and_then(|(end, _)| text.get(..end));
    html! { pre tabindex="0" { (shown.unwrap_or(text)) @if shown.is_some() { "…" } } }
}
