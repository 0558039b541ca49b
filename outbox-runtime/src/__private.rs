//! Support for generated code and for this repository's tests. Not part of the public API.
#![allow(missing_docs)]

use std::sync::Arc;

pub use chrono;
pub use inventory;
pub use outbox_macros::SkipState;
pub use schemars;
#[cfg(feature = "_database")]
pub use sea_orm::{ColumnTrait, DatabaseConnection, EntityTrait, ModelTrait, PrimaryKeyTrait, Select};
pub use serde;
use serde::de::DeserializeOwned;
pub use uuid::Uuid;

pub use crate::{__describe_event as describe_event, event::generated::*};
#[cfg(feature = "_database")]
pub use crate::{aggregate::generated::*, db::ConnectionRef};
use crate::{
    event,
    event::{BoxError, DecodeError, Envelope, Payload, UpcastFrom},
};

/// Lets tests change constants, and observe and stop a consumer that has no handle yet.
#[cfg(all(feature = "_database", feature = "testing"))]
pub mod test_hooks {
    use std::time::Duration;

    use tokio::sync::watch;
    use tokio_util::sync::CancellationToken;

    pub use crate::testing::clock::advance_clock;
    use crate::{
        consumer::{ConsumerBuilder, ConsumerError, ConsumerStatus},
        transport::Source,
    };

    pub fn consumer_status(consumer: &ConsumerBuilder) -> watch::Receiver<ConsumerStatus> {
        consumer.subscribe()
    }

    pub fn quarantine_gaps(consumer: ConsumerBuilder, enabled: bool) -> ConsumerBuilder {
        consumer.with_quarantined_gaps(enabled)
    }

    pub fn upgrade_retry_interval(consumer: ConsumerBuilder, interval: Duration) -> ConsumerBuilder {
        consumer.with_upgrade_retry_interval(interval)
    }

    pub async fn run_consumer_until<S: Source>(
        consumer: ConsumerBuilder,
        source: S,
        shutdown: impl Future,
    ) -> Result<(), ConsumerError> {
        let stop = CancellationToken::new();
        let mut running = consumer.process(Box::new(source), stop.clone());
        tokio::select! {
            result = &mut running => return result,
            _ = shutdown => stop.cancel(),
        }
        running.await
    }
}

/// The payload of an old event version that no longer has a struct.
pub type Json = serde_json::Value;

/// A type that serde deserializes as `None` if the field is missing.
#[diagnostic::on_unimplemented(
    message = "this field may be skipped during serialization, but is required for deserialization",
    label = "not an `Option`",
    note = "add `#[serde(default)]`, make the field an `Option`, or use `#[serde(skip)]` if it is never serialized",
    note = "this check cannot detect types that wrap an `Option`; adding `#[serde(default)]` to such fields is harmless"
)]
pub trait OptionalField {}

impl<T> OptionalField for Option<T> {}
impl<T: OptionalField> OptionalField for Box<T> {}
impl<T: OptionalField> OptionalField for Arc<T> {}

/// Deserializes `raw`, upcasting it if it is older than `P::VERSION`.
pub fn parse_or_upcast<P, Old>(raw: &Envelope) -> Result<P, DecodeError>
where
    P: Payload + DeserializeOwned + UpcastFrom<Old>,
    Old: Payload,
{
    if is_older::<P>(raw) { upcast(raw) } else { parse(raw) }
}

/// Returns the payload of `raw`, which must have version `P::VERSION`.
pub fn json<P: Payload>(raw: &Envelope) -> Result<Json, DecodeError> {
    event::check_type_and_version(raw, event::PayloadInfo::of::<P>()).map(|()| raw.payload.clone())
}

/// Decodes like [`parse_or_upcast`], for a version that is represented as [`Json`].
pub fn json_or_upcast<P, Old>(raw: &Envelope, new: fn(Json) -> P) -> Result<P, DecodeError>
where
    P: Payload + UpcastFrom<Old>,
    Old: Payload,
{
    if is_older::<P>(raw) { upcast(raw) } else { json::<P>(raw).map(new) }
}

/// Decodes `raw` as `P` and converts it to a consumer's own type.
pub fn load_view<P, View>(raw: &Envelope) -> Result<View, DecodeError>
where
    P: Payload,
    View: TryFrom<P>,
    View::Error: Into<BoxError>,
{
    View::try_from(P::load(raw)?).map_err(|error| DecodeError::Upcast {
        event_type: P::TYPE,
        from: raw.schema_version,
        source: error.into(),
    })
}

/// Deserializes the output of a JSON upcaster.
pub fn from_json<P: Payload + DeserializeOwned>(json: &Json) -> Result<P, BoxError> {
    Ok(event::deserialize_payload(json)?)
}

fn is_older<P: Payload>(raw: &Envelope) -> bool {
    event::has_type_of::<P>(raw) && (1..P::VERSION).contains(&raw.schema_version)
}

fn upcast<P, Old>(raw: &Envelope) -> Result<P, DecodeError>
where
    P: Payload + UpcastFrom<Old>,
    Old: Payload,
{
    // The newest version defines the accepted type names. A handwritten `Old` may not list all of them.
    let old = if event::has_type_of::<Old>(raw) {
        Old::load(raw)?
    } else {
        Old::load(&Envelope { event_type: Old::TYPE.to_owned(), ..raw.clone() })?
    };
    P::upcast_from(old, &raw.context).map_err(|source| DecodeError::Upcast {
        event_type: P::TYPE,
        from: Old::VERSION,
        source,
    })
}

/// Compares event type names in a const context. An empty name never matches, because it marks an event that has
/// already caused a compile error.
pub const fn same_name(a: &str, b: &str) -> bool {
    let mut a = a.as_bytes();
    let mut b = b.as_bytes();
    if a.is_empty() {
        return false;
    }
    while let ([first, rest @ ..], [other, others @ ..]) = (a, b) {
        if *first != *other {
            return false;
        }
        (a, b) = (rest, others);
    }
    a.is_empty() && b.is_empty()
}

/// Returns whether two events share a current or former type name, which would make decoding ambiguous.
pub const fn names_overlap(event_type: &str, mut formerly: &[&str], other: &str, others: &[&str]) -> bool {
    if same_name(event_type, other) || is_one_of(event_type, others) || is_one_of(other, formerly) {
        return true;
    }
    while let [name, rest @ ..] = formerly {
        if is_one_of(name, others) {
            return true;
        }
        formerly = rest;
    }
    false
}

const fn is_one_of(name: &str, mut names: &[&str]) -> bool {
    while let [first, rest @ ..] = names {
        if same_name(name, first) {
            return true;
        }
        names = rest;
    }
    false
}

/// Registers an `EventDescriptor`, including the fields after the braces, which require `schema-lock` or `catalogue`.
#[cfg(feature = "_schemas")]
#[doc(hidden)]
#[macro_export]
macro_rules! __describe_event {
    ({ $($field:ident: $value:expr),* $(,)? } $($testing_field:ident: $testing_value:expr),* $(,)?) => {
        $crate::__private::inventory::submit! {
            let mut descriptor = $crate::event::EventDescriptor::__EMPTY;
            $(descriptor.$field = $value;)*
            $(descriptor.$testing_field = $testing_value;)*
            descriptor
        }
    };
}

/// Registers an `EventDescriptor` without the fields that require `schema-lock` or `catalogue`.
#[cfg(not(feature = "_schemas"))]
#[doc(hidden)]
#[macro_export]
macro_rules! __describe_event {
    ({ $($field:ident: $value:expr),* $(,)? } $($testing_field:tt)*) => {
        $crate::__private::inventory::submit! {
            let mut descriptor = $crate::event::EventDescriptor::__EMPTY;
            $(descriptor.$field = $value;)*
            descriptor
        }
    };
}
