//! Event payloads and envelopes, with their validation, encoding and redaction.

mod cloudevents;
mod decode;
mod descriptor;
mod emitted;
mod envelope;
mod error;
mod headers;
mod payload;
mod redact;
mod validate;

pub use cloudevents::{CloudEventError, CloudEventMessage, CloudEvents};
pub(crate) use decode::{check_type_and_version, deserialize_payload, has_type, has_type_of, parse};
pub(crate) use descriptor::check_decodable;
#[cfg(feature = "testing")]
pub use descriptor::schema_of;
pub use descriptor::{EventDescriptor, EventSetDescriptor, Redaction};
pub(crate) use emitted::check_emitted_events;
pub use emitted::{DuplicateEventError, EmittedEvent};
pub use envelope::{
    Envelope, EventContext, Headers, MAX_AGGREGATE_ID, MAX_AGGREGATE_TYPE, MAX_EVENT_TYPE, MAX_PRODUCER_ID,
    OrderingKey, REPLAY_HEADER, RawEvent, SKIPPED_EVENT, UNREADABLE_EVENT,
};
pub use error::{BoxError, DecodeError};
pub(crate) use headers::HeaderBuilder;
pub use headers::{CAUSATION_HEADER, CORRELATION_HEADER, HeaderError};
pub use payload::{DomainEvent, EventOf, EventSet, Payload, UpcastFrom};
pub use redact::redacted;
pub(crate) use redact::{REDACTED, find_redaction_placeholder};
pub use validate::{MAX_PAYLOAD_DEPTH, PayloadError};
pub(crate) use validate::{to_payload, to_validated_json};
