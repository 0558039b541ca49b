//! What an aggregate has emitted, compared with what it should have.

use std::fmt;

use serde_json::Value;

use crate::{
    aggregate::PendingEvent,
    event::{DomainEvent, to_checked_value},
};

/// Asserts that an aggregate has emitted these events since it was loaded or saved, and no others, in this order.
///
/// The payload of `emit_with` is made when the row is saved: of such an event only type and version are compared.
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
/// If they differ, with both lists, and for an event that could not be saved.
#[macro_export]
macro_rules! assert_emitted {
    ($root:expr, [$($event:expr),* $(,)?]) => {{
        let wanted: ::std::vec::Vec<$crate::testing::Emitted> = ::std::vec![$($crate::testing::Emitted::wanted(&$event)),*];
        ::std::assert_eq!($crate::testing::Emitted::found($root.pending(), &wanted), wanted);
    }};
}

/// An event as [`assert_emitted!`](crate::assert_emitted) shows it.
#[doc(hidden)]
#[derive(Clone, PartialEq, Eq)]
pub struct Emitted {
    event_type: &'static str,
    schema_version: u16,
    payload: Result<Value, String>,
}

impl Emitted {
    pub fn wanted<E: DomainEvent>(event: &E) -> Self {
        let payload = to_checked_value(event).map_err(|problem| problem.to_string());
        Self { event_type: E::TYPE, schema_version: E::VERSION, payload }
    }

    pub fn found<M>(pending: &[PendingEvent<M>], wanted: &[Self]) -> Vec<Self> {
        let found = |(nth, event): (usize, &PendingEvent<M>)| {
            let payload = match (event.payload(), event.payload_error()) {
                (Some(payload), _) => Ok(payload.clone()),
                // `wanted` has the same problem, and must not be taken for the same event.
                (None, Some(problem)) => Err(format!("cannot be saved: {problem}")),
                (None, None) => {
                    wanted.get(nth).map_or_else(|| Err("made of the row".to_owned()), |wanted| wanted.payload.clone())
                }
            };
            Self { event_type: event.event_type(), schema_version: event.schema_version(), payload }
        };
        pending.iter().enumerate().map(found).collect()
    }
}

impl fmt::Debug for Emitted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} ", self.event_type, self.schema_version)?;
        match &self.payload {
            Ok(payload) => payload.fmt(f),
            Err(problem) => f.write_str(problem),
        }
    }
}
