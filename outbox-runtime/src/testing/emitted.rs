//! Assertions on the unsaved events of an aggregate.

use std::fmt;

use serde_json::Value;

use crate::aggregate::{Aggregate, Emit, PendingEvent, generated::RootState};

/// Asserts that an aggregate has emitted exactly these events, in order, since it was last loaded or saved.
///
/// Accepts event structs or variants of the event enum. The payloads of `emit_with` are built on
/// save, so pass such a root through [`preview`](crate::testing::preview) first.
///
/// ```
/// # use doc_fixtures::{Order, OrderEvent, order};
/// # fn main() {
/// use order::OrderPlaced;
///
/// let order = Order::place(4_200);
/// outbox_runtime::assert_emitted!(order, [OrderPlaced { total_cents: 4_200 }]);
/// # }
/// ```
///
/// # Panics
/// Panics if the events differ, or if an emitted event has a payload that cannot be saved or is not built yet.
#[macro_export]
macro_rules! assert_emitted {
    ($root:expr, [$($event:expr),* $(,)?]) => {{
        #[allow(unused_imports)]
        use $crate::aggregate::Aggregate as _;
        // Unlike `let`, `match` keeps the temporaries of the root expression alive.
        match $root.__parts().1 {
            state => {
                let expected: ::std::vec::Vec<$crate::testing::Emitted> =
                    ::std::vec![$($crate::testing::Emitted::expected(state, &$event)),*];
                ::std::assert_eq!($crate::testing::Emitted::actual(state.pending()), expected);
            }
        }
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
    /// Converts an expected event. The first argument only determines the root's type.
    pub fn expected<A: Aggregate, E: Emit<A>>(_: &RootState<A>, event: &E) -> Self {
        Self::of(&event.__pending(), "")
    }

    pub fn actual(pending: &[PendingEvent]) -> Vec<Self> {
        // The prefix makes the assertion fail even if the expected event has the same error.
        pending.iter().map(|event| Self::of(event, "cannot be saved: ")).collect()
    }

    fn of(event: &PendingEvent, error_prefix: &str) -> Self {
        let payload = match (event.payload(), event.payload_error()) {
            (Some(payload), _) => Ok(payload.clone()),
            (None, Some(error)) => Err(format!("{error_prefix}{error}")),
            (None, None) => Err("<built by `emit_with` on save; pass the root to `testing::preview`>".to_owned()),
        };
        Self { event_type: event.event_type(), schema_version: event.schema_version(), payload }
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
