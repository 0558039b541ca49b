//! Event payloads and envelopes, with their validation, encoding and redaction.
//!
//! An [`Envelope`] holds an event's JSON payload and its metadata. [`CloudEvents`] encodes it as a broker message.
//! This module needs no database feature.

// This module is also compiled without a database feature. Its code and links must not refer to other modules.

mod aggregates;
pub(crate) mod changes;
mod cloudevents;
mod decode;
mod descriptor;
#[cfg(feature = "_schemas")]
pub(crate) mod diff;
mod edit;
mod emitted;
mod envelope;
#[cfg(feature = "_database")]
mod erase;
mod erased;
mod error;
mod foreign;
pub(crate) mod headers;
pub(crate) mod job;
#[cfg(feature = "_database")]
pub(crate) mod local;
#[cfg(any(feature = "_database", feature = "schema-lock"))]
#[doc(hidden)]
pub mod lock_file;
mod payload;
#[cfg(all(feature = "_database", feature = "testing"))]
mod reader;
mod redact;
mod revert;
#[cfg(feature = "_database")]
pub(crate) mod secret;
#[cfg(feature = "_schemas")]
mod show;
#[cfg(feature = "_database")]
mod stored_error;
mod upcaster;
mod validate;

#[doc(hidden)]
pub use aggregates::AggregateDescriptor;
#[cfg(feature = "_database")]
pub(crate) use aggregates::{Tenancy, names_of};
pub use cloudevents::{CloudEventError, CloudEventMessage, CloudEvents};
#[cfg(any(feature = "_database", feature = "schema-lock"))]
pub(crate) use decode::ANY_EVENT_TYPE;
#[cfg(feature = "sagas")]
pub(crate) use decode::has_type;
pub(crate) use decode::{check_type_and_version, deserialize_payload, has_type_of};
#[doc(hidden)]
pub use descriptor::{EventDescriptor, Redaction};
pub(crate) use descriptor::{check_decodable, reset_compatible_version};
pub use emitted::DuplicateEventError;
pub(crate) use emitted::check_emitted_events;
#[cfg(feature = "schema-lock")]
pub(crate) use emitted::emitted_structs;
#[cfg(feature = "_database")]
pub(crate) use emitted::emitters;
pub use envelope::{
    COMPATIBLE_VERSION_HEADER, ERASED_HEADER, Envelope, EventContext, Headers, LOCAL_EVENT, MAX_AGGREGATE_ID,
    MAX_AGGREGATE_TYPE, MAX_EVENT_TYPE, MAX_PRODUCER_ID, OrderingKey, RECIPIENT_HEADER, REPLAY_HEADER, SKIPPED_EVENT,
    UNREADABLE_EVENT,
};
pub(crate) use envelope::{FOREIGN_PRODUCER, SHARED_SEQUENCE_ID, is_shared_sequence, sequence_id};
#[cfg(feature = "_database")]
pub(crate) use envelope::{OMITTED_HEADER, upgrade_headers};
#[cfg(feature = "_database")]
pub(crate) use erase::{
    ERASED_TEXT, cleared_fields, declared_rules, erase_copy, erase_headers, erase_original, is_erasure,
    stands_for_erasure,
};
pub use erased::Erased;
pub(crate) use error::excerpt;
pub use error::{BoxError, DecodeError};
#[doc(hidden)]
pub use error::{chain, error_chain};
#[cfg(all(feature = "_database", feature = "relay"))]
pub(crate) use headers::is_reserved;
pub use headers::{CAUSATION_HEADER, CORRELATION_HEADER, HeaderError, TENANT_HEADER};
pub(crate) use headers::{COMMAND_HEADER, HeaderBuilder, MISSED_HEADER, reply_to, with_tenant_prefix};
pub(crate) use payload::PayloadInfo;
pub use payload::{DomainEvent, EventOf, EventSet, MAX_PAYLOAD_BYTES, Payload, UpcastFrom};
#[cfg(all(feature = "_database", feature = "testing"))]
pub(crate) use reader::Reader;
#[cfg(all(feature = "_database", feature = "testing"))]
pub(crate) use redact::has_redacted_fields;
pub(crate) use redact::{REDACTED, find_redaction_placeholder};
#[cfg(feature = "_database")]
pub(crate) use redact::{is_sensitive, strip_value};
pub use redact::{redacted, redacted_by_schema};
#[cfg(feature = "schema-lock")]
pub(crate) use revert::{INVALID_CHANGE, remove_name};
#[cfg(feature = "schema-lock")]
pub(crate) use show::ShowFields;
#[cfg(feature = "_database")]
pub(crate) use stored_error::{ErrorKind, error_group};
#[cfg(feature = "_database")]
#[doc(hidden)]
pub use stored_error::{StoredError, redacted_error};
pub(crate) use upcaster::ExternalStep;
pub use upcaster::UpcasterError;
#[doc(hidden)]
pub use upcaster::{ExternalFrom, ExternalFromJson};
#[cfg(feature = "_database")]
pub(crate) use validate::is_storable;
pub use validate::{MAX_PAYLOAD_DEPTH, PayloadError};
pub(crate) use validate::{check_json_size, to_payload, to_validated_json};
#[cfg(feature = "schema-lock")]
pub(crate) use validate::{find_key, join_path};

/// Items used by the code that the derives generate.
pub(crate) mod generated {
    pub use super::{
        decode::{has_type, parse},
        descriptor::{EventSetDescriptor, payload_schema, schema_of, shape_of},
        edit::{Segment, edit_json, rename_key, to_json, visit},
        emitted::EmittedEvent,
        erased::{FieldDefault, NoDefault},
        revert::{Undo, revert},
        upcaster::{ExternalStep, Upcaster, UpcasterDescriptor},
    };
    #[cfg(feature = "_schemas")]
    pub use super::{
        descriptor::{rewrite_json, upcast_to_json},
        show::Show,
    };
}
