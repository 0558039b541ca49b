//! Errors from decoding and upcasting.

/// A type-erased error returned by user code, such as upcasters.
pub type BoxError = Box<dyn std::error::Error + Send + Sync + 'static>;

/// An error returned when a stored event cannot be decoded.
///
/// ```
/// use outbox_runtime::{DecodeError, RawEvent, prelude::*};
///
/// #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// #[event(type = "order.paid", version = 1)]
/// struct OrderPaid {
///     payment: u32,
/// }
/// let newer = RawEvent::new("order.paid", 2, serde_json::json!({}));
/// assert!(matches!(OrderPaid::load(&newer), Err(DecodeError::NewerVersion { found: 2, known: 1, .. })));
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The event type does not match the payload type or any event in the set.
    #[error("unknown event type `{event_type}`")]
    UnknownType {
        /// The stored event type.
        event_type: String,
    },
    /// The event has a newer schema version than this program supports. Upgrade the consumer to decode it.
    #[error("`{event_type}` version {found} is newer than the latest supported version {known}; upgrade the consumer")]
    NewerVersion {
        /// The event type.
        event_type: &'static str,
        /// The stored schema version.
        found: u16,
        /// The latest supported schema version.
        known: u16,
    },
    /// The schema version is 0. Versions start at 1.
    #[error("invalid version {found} of `{event_type}`: versions start at 1")]
    BadVersion {
        /// The event type.
        event_type: &'static str,
        /// The stored schema version.
        found: u16,
    },
    /// The payload does not match its schema. The error omits the contents of redacted fields.
    #[error("`{event_type}` version {version} does not match its schema at `{path}`")]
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
    /// Upcasting from an older version failed.
    #[error("failed to upcast `{event_type}` from version {from}")]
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
