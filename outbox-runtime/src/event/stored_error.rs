//! Stores the errors of handlers and other code, and decides how much of them operators may see.
//!
//! An event can have *redacted* fields, whose values must not appear in logs or tools. A handler's error may quote such
//! a value, so its text is then hidden. Operators instead see its [kind](ErrorKind), any part that the application has
//! marked as *safe*, and its *group*, a hash that is the same for similar errors.
//!
//! The kind and both texts are stored in one value, because a separate column would go stale when an older release
//! replaces the text:
//!
//! ```text
//! [safe: [permanent: HTTP 503] the card of ada@example.com was declined
//!         kind       safe text full text
//! ```
//!
//! The unbalanced bracket is deliberate. Earlier releases, whose tables have formats 0 and 1, stored `[safe: SAFE TEXT]
//! TEXT`, and show only the part before the first `]`, so they hide the full text of this form too. They never wrote
//! `[safe: [` themselves: they removed the brackets from safe text, escaped a handler's text that starts with `[safe:
//! `, and began other errors with the library's own words.
//!
//! The kind `library` marks the library's own explanations, which quote no redacted field and are always shown. An
//! error without a kind, such as that of a publisher, a timer or an older release, is hidden if its event has redacted
//! fields.

use xxhash_rust::xxh3::xxh3_64;

use super::{
    envelope::{LOCAL_EVENT, SKIPPED_EVENT, UNREADABLE_EVENT},
    erase::ERASED_TEXT,
    redact::is_sensitive,
};

const MAX_TEXT_CHARS: usize = 2_000;
const MAX_SAFE_CHARS: usize = 200;

/// A short number after one of these words is a status or error code, not an ID.
const PRECEDE_A_CODE: [&str; 11] = [
    "http",
    "status",
    "statuscode",
    "code",
    "errorcode",
    "error",
    "errno",
    "returned",
    "responded",
    "response",
    "with",
];

/// The origin of an error. The names are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub(crate) enum ErrorKind {
    /// The library's own explanation, which quotes no redacted value. Only this kind is always shown.
    Library,
    Panic,
    PoolWrite,
    UnsavedRoot,
    Permanent,
    Unavailable,
    ExternalCall,
    Database,
    Other,
}

impl ErrorKind {
    fn label(self) -> &'static str {
        match self {
            Self::PoolWrite => "write on the pool instead of `tx`",
            Self::UnsavedRoot => "unsaved root",
            Self::ExternalCall => "external call",
            other => other.into_str(),
        }
    }
}

/// An error's text, with the facts that decide whether it may be shown.
#[derive(Clone, derive_more::Debug, PartialEq, Eq)]
pub struct StoredError {
    kind: Option<ErrorKind>,
    /// The text that application code has marked as safe, without brackets. May be empty.
    safe: String,
    #[debug(skip)]
    text: String,
}

impl StoredError {
    /// Starts the stored form. The text follows the first `]` and a space.
    pub(crate) const PREFIX: &str = "[safe: [";
    /// Exceeds the length of every stored form.
    pub(crate) const MAX_STORED_CHARS: usize = MAX_TEXT_CHARS + MAX_SAFE_CHARS + 100;

    pub(crate) fn new(kind: ErrorKind, text: &str) -> Self {
        Self { kind: Some(kind), ..Self::without_kind(text) }
    }

    /// Wraps an error that is stored as plain text, such as a publisher's. Such an error may quote any value.
    pub fn without_kind(text: &str) -> Self {
        // PostgreSQL cannot store U+0000 in text.
        let text = text.chars().map(|c| if c == '\0' { '\u{fffd}' } else { c }).take(MAX_TEXT_CHARS).collect();
        Self { kind: None, safe: String::new(), text }
    }

    /// Sets the text that is shown while the rest is hidden.
    pub(crate) fn with_safe_text(self, safe: &str) -> Self {
        let replace = |c: char| match c {
            '[' => '(',
            ']' => ')',
            _ if c.is_control() => ' ',
            _ => c,
        };
        Self { safe: safe.chars().map(replace).take(MAX_SAFE_CHARS).collect(), ..self }
    }

    /// Replaces each exact quotation of `value`.
    pub(crate) fn masking(self, value: &str) -> Self {
        let Self { safe, text, .. } = Self::without_kind(&self.text.replace(value, "[secret]"))
            .with_safe_text(&self.safe.replace(value, "[secret]"));
        Self { safe, text, ..self }
    }

    /// Parses the result of [`encode`](Self::encode). Any other value has no kind.
    pub(crate) fn decode(stored: &str) -> Self {
        let Some((header, text)) = stored.strip_prefix(Self::PREFIX).and_then(|rest| rest.split_once("] ")) else {
            return Self::without_kind(stored);
        };
        let (kind, safe) = header.split_once(": ").unwrap_or((header, ""));
        match kind.parse() {
            Ok(kind) => Self::new(kind, text).with_safe_text(safe),
            // A newer release has stored the error.
            Err(_) => Self::new(ErrorKind::Other, text),
        }
    }

    /// Returns the value to store.
    pub(crate) fn encode(&self) -> String {
        let Self { kind, safe, text } = self;
        let Some(kind) = kind else { return text.clone() };
        let separator = if safe.is_empty() { "" } else { ": " };
        format!("{}{}{separator}{safe}] {text}", Self::PREFIX, kind.into_str())
    }

    pub(crate) fn kind(&self) -> Option<ErrorKind> {
        self.kind
    }

    /// Returns the first 2,000 characters of the error, which may quote redacted fields.
    pub fn text(&self) -> &str {
        &self.text
    }

    pub(crate) fn into_text(self) -> String {
        self.text
    }

    /// Returns the value of the `error_group` column. It hashes the form that earlier releases stored, so that an error
    /// has the same group in all releases.
    pub(crate) fn group(&self) -> String {
        let Self { safe, text, .. } = self;
        if safe.is_empty() { error_group(text) } else { error_group(&format!("[safe: {safe}] {text}")) }
    }

    /// Returns the form of the error that is safe to show or log.
    ///
    /// A handler, upcaster or publisher may quote the payload. Its error is therefore replaced by the name of its
    /// [group](crate::admin::repair::Group::error_group) if the event type has redacted fields, is not linked into this
    /// program, or is `None`. The library's explanations, such as a decoding error, quote no redacted value and are
    /// kept.
    ///
    /// The group is followed by the kind of error and by any text that the handler marked as
    /// [`safe`](crate::consumer::safe).
    pub fn redacted(&self, event_type: Option<&str>) -> String {
        // Application code never receives these events. The type of a corrupt event is empty.
        let is_safe =
            |name: &str| matches!(name, "" | LOCAL_EVENT | SKIPPED_EVENT | UNREADABLE_EVENT) || !is_sensitive(name);
        if event_type.is_some_and(is_safe) || self.kind == Some(ErrorKind::Library) || self.text == ERASED_TEXT {
            return self.text.clone();
        }
        let kind = self.kind.map(|kind| format!(", kind: {}", kind.label())).unwrap_or_default();
        format!("[redacted: error group {}{kind}] {}", self.group(), self.safe).trim_end().into()
    }
}

/// Returns the [redacted](StoredError::redacted) form of a publisher's or timer's error.
///
/// Such an error is never the library's explanation, so it is stored without a kind.
pub fn redacted_error(event_type: Option<&str>, error: &str) -> String {
    StoredError::without_kind(error).redacted(event_type)
}

/// Returns a hash that is the same for errors that differ only in IDs.
///
/// An ID is any word with a digit or `@`, except a status or error code.
pub(crate) fn error_group(error: &str) -> String {
    let error: String = error.chars().take(MAX_TEXT_CHARS).collect();
    let words = error.split(|c: char| !c.is_alphanumeric() && !matches!(c, '-' | '_' | '@'));
    let mut pattern = String::new();
    let mut expects_code = false;
    for word in words.filter(|word| !word.is_empty()) {
        let is_code = expects_code && word.len() <= 5 && word.bytes().all(|byte| byte.is_ascii_digit());
        let is_id = !is_code && word.contains(|c: char| c.is_ascii_digit() || c == '@');
        // Adjacent IDs count as one, so that lists of different lengths match.
        if !(is_id && pattern.ends_with("# ")) {
            pattern.extend([if is_id { "#" } else { word }, " "]);
        }
        // Single digits may be the version in `HTTP/1.1 503`.
        expects_code = (is_code && word.len() == 1) || PRECEDE_A_CODE.contains(&&*word.replace('_', "").to_lowercase());
    }
    format!("{:016x}", xxh3_64(pattern.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::{ErrorKind, StoredError, error_group};

    #[test]
    fn longest_error_survives_storage() {
        let error = StoredError::new(ErrorKind::ExternalCall, &"é] ".repeat(900)).with_safe_text(&"] [: \n".repeat(90));
        let stored = error.encode();
        assert!(stored.chars().count() < StoredError::MAX_STORED_CHARS);
        assert_eq!(StoredError::decode(&stored), error);
        assert_eq!(error.text().chars().count(), 2_000);
    }

    #[test]
    fn redacted_error_shows_only_its_kind_and_safe_text() {
        let error = StoredError::new(ErrorKind::Permanent, "secret").with_safe_text("HTTP\n[503]");
        assert_eq!(error.encode(), "[safe: [permanent: HTTP (503)] secret");
        // Format 1 stored and hashed this text.
        let group = error_group("[safe: HTTP (503)] secret");
        assert_eq!(error.redacted(None), format!("[redacted: error group {group}, kind: permanent] HTTP (503)"));
    }

    #[test]
    fn error_without_a_known_kind_is_hidden() {
        for stored in [
            "received sequence secret",
            "[safe: library] secret",
            "[safe: ] [library] secret",
            "the handler failed: [safe: [library] secret",
            "[safe: [library secret",
            "[safe: [future: secret] secret",
        ] {
            let shown = StoredError::decode(stored).redacted(None);
            assert!(shown.starts_with("[redacted: ") && !shown.contains("secret"), "{shown}");
        }
        assert_eq!(StoredError::decode("[erased]").redacted(None), "[erased]");
        assert_eq!(StoredError::decode("[safe: [library] anything").redacted(None), "anything");
    }

    #[test]
    fn errors_are_grouped_by_status_but_not_by_id() {
        for (one, other) in [
            ("HTTP 503", "HTTP 402"),
            ("HTTP/1.1 503", "HTTP/1.1 402"),
            ("order 7: status_code=503", "order 7: status_code=402"),
            ("the bank responded with 503", "the bank responded with 402"),
            ("missing field `a`", "missing field `b`"),
        ] {
            assert_ne!(error_group(one), error_group(other), "{one}");
        }
        for (one, other) in [
            ("order 503 not found", "order 402 not found"),
            ("HTTP 503 from http://shop/orders/402", "HTTP 503 from http://shop/orders/7"),
            ("no user 01a28724-abcd-703b-8da1-aec946b7bcb9", "no user 01a28724-b7e8-703b-beef-aec946b7bcb8"),
            ("cannot mail ada@example.com", "cannot mail bob@example.com"),
            ("unknown items [1, 2, 3]", "unknown items [4]"),
        ] {
            assert_eq!(error_group(one), error_group(other), "{one}");
        }
    }
}
