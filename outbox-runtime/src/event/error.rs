//! Errors from decoding and upcasting, and formatting of errors.

use std::borrow::Cow;

/// A type-erased error returned by user code, such as upcasters.
pub type BoxError = Box<dyn std::error::Error + Send + Sync + 'static>;

/// An error returned when a stored event cannot be decoded.
///
/// ```
/// use outbox_runtime::{Envelope, event::DecodeError, prelude::*};
///
/// #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// #[event(type = "order.paid", version = 1)]
/// struct OrderPaid {
///     payment: u32,
/// }
/// let newer = Envelope::new("order.paid", 2, serde_json::json!({}));
/// assert!(matches!(OrderPaid::load(&newer), Err(DecodeError::NewerVersion { found: 2, known: 1, .. })));
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The event type does not match the payload type or any event in the set. Add the type if you need it. Consumers
    /// skip unknown types by default.
    #[error("unknown event type `{}`", excerpt(.event_type))]
    #[non_exhaustive]
    UnknownType {
        /// The stored event type.
        event_type: String,
    },
    /// The event has a newer schema version than this program supports. Upgrade the consumer to decode it.
    #[error("`{event_type}` version {found} is newer than the latest supported version {known}; upgrade the consumer")]
    #[non_exhaustive]
    NewerVersion {
        /// The event type.
        event_type: &'static str,
        /// The stored schema version.
        found: u16,
        /// The latest supported schema version.
        known: u16,
    },
    /// The event has an older schema version than `#[event(since = …)]` allows.
    #[error(
        "`{event_type}` version {found} is older than the oldest supported version {oldest}; lower `since`, or skip \
         such events with `skip_older_versions`"
    )]
    #[non_exhaustive]
    OlderVersion {
        /// The event type.
        event_type: &'static str,
        /// The stored schema version.
        found: u16,
        /// The oldest supported schema version.
        oldest: u16,
    },
    /// The schema version is 0. Versions start at 1. Fix the producer, and then replace or skip the event.
    #[error("invalid version {found} of `{event_type}`: versions start at 1")]
    #[non_exhaustive]
    BadVersion {
        /// The event type.
        event_type: &'static str,
        /// The stored schema version.
        found: u16,
    },
    /// The payload does not match its schema. For an event with redacted fields, the error quotes no value. Fix the
    /// struct, and then retry the event.
    #[error("`{event_type}` version {version} does not match its schema at `{}`", excerpt(.path))]
    #[non_exhaustive]
    Payload {
        /// The event type.
        event_type: &'static str,
        /// The schema version that failed to deserialize.
        version: u16,
        /// The path of the invalid value, such as `lines[2].price`, or `.` for the whole payload.
        path: String,
        /// The deserialization error.
        #[source]
        source: serde_json::Error,
    },
    /// Upcasting from an older version failed. Fix the upcaster, and then retry the event.
    #[error("failed to upcast `{event_type}` from version {from}")]
    #[non_exhaustive]
    Upcast {
        /// The event type.
        event_type: &'static str,
        /// The schema version of the upcaster's input.
        from: u16,
        /// The error returned by the upcaster.
        #[source]
        source: BoxError,
    },
}

/// Constructors for handwritten decoders.
impl DecodeError {
    /// Creates [`DecodeError::UnknownType`].
    pub fn unknown_type(event_type: &str) -> Self {
        Self::UnknownType { event_type: event_type.to_owned() }
    }

    /// Creates [`DecodeError::NewerVersion`].
    pub fn newer_version(event_type: &'static str, found: u16, known: u16) -> Self {
        Self::NewerVersion { event_type, found, known }
    }

    /// Creates [`DecodeError::Payload`]. `source` is logged and stored, so it must not quote a redacted field.
    pub fn payload(event_type: &'static str, version: u16, path: &str, source: serde_json::Error) -> Self {
        Self::Payload { event_type, version, path: path.to_owned(), source }
    }

    /// Creates [`DecodeError::Upcast`].
    pub fn upcast(event_type: &'static str, from: u16, source: BoxError) -> Self {
        Self::Upcast { event_type, from, source }
    }
}

/// Shortens a value of unknown length for an error message. Keeps every valid name and ID whole.
pub(crate) fn excerpt(text: &str) -> Cow<'_, str> {
    const MAX_CHARS: usize = 400;
    const PART_BYTES: usize = 80;
    if text.chars().nth(MAX_CHARS).is_none() {
        return text.into();
    }
    let start = text.get(..text.floor_char_boundary(PART_BYTES)).unwrap_or_default();
    let end = text.get(text.floor_char_boundary(text.len() - PART_BYTES)..).unwrap_or_default();
    format!("{start}…{end}").into()
}

/// Formats an error and its sources, separated by colons.
pub fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(next) = cause {
        let message = next.to_string();
        // Some errors already include their sources in their own message.
        if !text.ends_with(&message) && !text.contains(&format!(": {message}: ")) {
            text.push_str(": ");
            text.push_str(&message);
        }
        cause = next.source();
    }
    text
}

const MAX_CHAIN_CHARS: usize = 2_000;

/// Like [`error_chain`], but for a log, a table or a page. Truncates long messages.
pub fn chain(error: &dyn std::error::Error) -> String {
    // PostgreSQL cannot store U+0000 in text.
    error_chain(error).chars().map(|c| if c == '\0' { '\u{fffd}' } else { c }).take(MAX_CHAIN_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excerpt_keeps_both_ends_of_a_long_value() {
        assert_eq!(excerpt(&"€".repeat(400)), "€".repeat(400));
        assert_eq!(excerpt(&format!("<{}>", "€".repeat(399))), format!("<{}…{}>", "€".repeat(26), "€".repeat(27)));
    }

    #[test]
    fn chain_does_not_repeat_sources_that_a_message_includes() {
        #[derive(Debug, thiserror::Error)]
        #[error("{0}")]
        struct Link(&'static str, #[source] BoxError);

        for outer in ["a", "a: b", "a: b: c"] {
            assert_eq!(chain(&Link(outer, Link("b", "c".into()).into())), "a: b: c");
        }
    }
}
