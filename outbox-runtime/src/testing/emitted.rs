//! Assertions on the unsaved events of an aggregate.

use std::fmt;

use serde_json::Value;

use crate::{
    aggregate::PendingEvent,
    event::{DomainEvent, to_validated_json},
};

/// Asserts that an aggregate has emitted exactly these events, in order, since it was last loaded or saved.
///
/// For events emitted with `emit_with`, only the type and version are compared, because the payload is built on save.
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// # fn main() {
/// use order::OrderPlaced;
///
/// let order = Order::place(4_200);
/// outbox_runtime::assert_emitted!(order, [OrderPlaced { total_cents: 4_200 }]);
/// # }
/// ```
///
/// # Panics
/// Panics if the events differ, or if an emitted event has a payload that cannot be saved.
#[macro_export]
macro_rules! assert_emitted {
    ($root:expr, [$($event:expr),* $(,)?]) => {{
        let expected: ::std::vec::Vec<$crate::testing::Emitted> =
            ::std::vec![$($crate::testing::Emitted::expected(&$event)),*];
        ::std::assert_eq!($crate::testing::Emitted::actual($root.pending(), &expected), expected);
    }};
}

/// The form in which [`assert_emitted!`](crate::assert_emitted) compares and prints events.
#[doc(hidden)]
#[derive(Clone, PartialEq, Eq)]
pub struct Emitted {
    event_type: &'static str,
    schema_version: u16,
    payload: Result<Value, String>,
}

impl Emitted {
    pub fn expected<E: DomainEvent>(event: &E) -> Self {
        let payload = to_validated_json(event).map_err(|error| error.to_string());
        Self { event_type: E::TYPE, schema_version: E::VERSION, payload }
    }

    pub fn actual<M>(pending: &[PendingEvent<M>], expected: &[Self]) -> Vec<Self> {
        let convert = |(index, event): (usize, &PendingEvent<M>)| {
            let payload = match (event.payload(), event.payload_error()) {
                (Some(payload), _) => Ok(payload.clone()),
                // The prefix makes the assertion fail even if the expected event has the same error.
                (None, Some(error)) => Err(format!("cannot be saved: {error}")),
                (None, None) => expected.get(index).map_or_else(
                    || Err("<computed from the row on save>".to_owned()),
                    |expected| expected.payload.clone(),
                ),
            };
            Self { event_type: event.event_type(), schema_version: event.schema_version(), payload }
        };
        pending.iter().enumerate().map(convert).collect()
    }
}

impl fmt::Debug for Emitted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} ", self.event_type, self.schema_version)?;
        match &self.payload {
            Ok(payload) => payload.fmt(f),
            Err(error) => f.write_str(error),
        }
    }
}
