//! The fields into which an operator types. A rejected form keeps its input, and shows the problem beside the field.

use maud::{Markup, html};
use serde::Deserialize;

use super::html::message;

/// The ID of the element that describes the problem.
const PROBLEM: &str = "problem";

/// A field of a form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Field {
    Payload,
    Reason,
    Confirmation,
    /// Stands for the form as a whole.
    Button,
}

/// The reason why a form was rejected.
#[derive(Clone, Debug)]
pub(super) struct Rejection {
    /// Distinguishes the form from the others on its page.
    pub(super) form: String,
    pub(super) field: Field,
    pub(super) problem: String,
}

/// The input of the request's form. Empty if the request has none.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Submission {
    reason: String,
    payload: String,
    confirm: bool,
    #[serde(skip)]
    pub(super) rejection: Option<Rejection>,
}

impl Submission {
    /// Returns whether the request has submitted `form` and was rejected.
    pub(super) fn is_rejected(&self, form: &str) -> bool {
        self.rejection.as_ref().is_some_and(|rejection| rejection.form == form)
    }

    fn problem(&self, form: &str, field: Field) -> Option<&str> {
        let rejection = self.rejection.as_ref().filter(|found| found.form == form && found.field == field)?;
        Some(&rejection.problem)
    }

    /// Renders the editor of a payload, which initially contains `stored`.
    pub(super) fn editor(&self, form: &str, label: &str, stored: &str) -> Markup {
        let problem = self.problem(form, Field::Payload);
        let text = if self.is_rejected(form) { self.payload.as_str() } else { stored };
        html! {
            // A browser scrolls to the editor's first line, so a message below the editor could be off the screen.
            (alert(problem))
            label {
                (label)
                textarea name="payload" rows="10" spellcheck="false" required autofocus[problem.is_some()]
                    aria-invalid=[problem.and(Some("true"))] aria-describedby=[problem.and(Some(PROBLEM))] { (text) }
            }
        }
    }

    /// Renders the fields that end every repair form. The checkbox only appears if there is a `confirmation`.
    pub(super) fn fields(&self, form: &str, button: &str, confirmation: Option<&str>) -> Markup {
        let is_rejected = self.is_rejected(form);
        let reason = if is_rejected { self.reason.as_str() } else { "" };
        let [blank, unconfirmed, refusal] =
            [Field::Reason, Field::Confirmation, Field::Button].map(|field| self.problem(form, field));
        html! {
            label {
                "Reason"
                input name="reason" value=(reason) required placeholder="Recorded in the audit log"
                    autofocus[blank.is_some()] aria-invalid=[blank.and(Some("true"))]
                    aria-describedby=[blank.and(Some(PROBLEM))];
            }
            (alert(blank))
            @if let Some(confirmation) = confirmation {
                label.check {
                    input type="checkbox" name="confirm" value="true" required checked[is_rejected && self.confirm]
                        autofocus[unconfirmed.is_some()] aria-invalid=[unconfirmed.and(Some("true"))]
                        aria-describedby=[unconfirmed.and(Some(PROBLEM))];
                    (confirmation)
                }
                (alert(unconfirmed))
            }
            (alert(refusal))
            button.danger[confirmation.is_some()] autofocus[refusal.is_some()]
                aria-describedby=[refusal.and(Some(PROBLEM))] { (button) }
        }
    }

    /// Renders the problem and the input if `page` lacks the rejected form, because its subject has changed.
    pub(super) fn unless_shown(&self, page: &Markup) -> Markup {
        // Quotes in text are escaped, so this only occurs as an attribute.
        let is_shown = || page.0.contains(&format!("id=\"{PROBLEM}\""));
        let Some(rejection) = self.rejection.as_ref().filter(|_| !is_shown()) else { return html! {} };
        html! { (alert(Some(&rejection.problem))) (self.copy()) }
    }

    /// Renders the input for a page without the form, so that the operator can copy it.
    pub(super) fn copy(&self) -> Markup {
        html! {
            @if !self.reason.is_empty() || !self.payload.is_empty() {
                div.card {
                    h3 { "Your input" }
                    @if !self.payload.is_empty() { label { "Payload" textarea rows="10" readonly { (self.payload) } } }
                    label { "Reason" input value=(self.reason) readonly; }
                }
            }
        }
    }
}

fn alert(problem: Option<&str>) -> Markup {
    html! { @if let Some(text) = problem { p.notice.problem id=(PROBLEM) role="alert" { (message(text)) } } }
}
