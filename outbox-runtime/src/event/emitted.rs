//! Detects different structs that emit the same event type and version.

use std::{
    any::{TypeId, type_name},
    collections::HashMap,
};

use super::payload::DomainEvent;

/// The registry entry of an event that an aggregate can emit.
#[doc(hidden)]
#[derive(Debug)]
pub struct EmittedEvent {
    #[cfg_attr(not(feature = "_database"), allow(dead_code, reason = "only erasures and consumers read it"))]
    aggregate: &'static str,
    event_type: &'static str,
    version: u16,
    type_id: TypeId,
    rust_path: fn() -> &'static str,
}

inventory::collect!(EmittedEvent);

impl EmittedEvent {
    pub const fn of<E: DomainEvent>(aggregate: &'static str) -> Self {
        Self {
            aggregate,
            event_type: E::TYPE,
            version: E::VERSION,
            type_id: TypeId::of::<E>(),
            rust_path: type_name::<E>,
        }
    }
}

/// Two structs in the program emit the same event type and version, so consumers could not tell them apart.
///
/// Several aggregates can emit the same struct, and a struct that is only consumed never conflicts.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{}` and `{}` both emit version {version} of `{event_type}`; use one struct, or change the `type` of one",
    .rust_paths[0], .rust_paths[1]
)]
#[non_exhaustive]
pub struct DuplicateEventError {
    /// The event type, such as `order.placed`.
    pub event_type: &'static str,
    /// The schema version.
    pub version: u16,
    /// The paths of the two structs, in alphabetical order.
    pub rust_paths: [&'static str; 2],
}

/// Returns whether the aggregate with this name can emit `event_type`.
#[cfg(feature = "_database")]
pub(super) fn emits(aggregate: &str, event_type: &str) -> bool {
    inventory::iter::<EmittedEvent>().any(|event| (event.aggregate, event.event_type) == (aggregate, event_type))
}

/// Returns the names of the linked aggregates that can emit `event_type`, which may be a former name.
#[cfg(feature = "_database")]
pub(crate) fn emitters(event_type: &str) -> Vec<&'static str> {
    if event_type == super::changes::CHANGED_EVENT {
        return super::changes::tracked_aggregates().collect();
    }
    let current = super::descriptor::EventDescriptor::find(event_type).map(|event| event.event_type);
    let events = inventory::iter::<EmittedEvent>();
    events
        .filter(|event| event.event_type == event_type || Some(event.event_type) == current)
        .map(|event| event.aggregate)
        .collect()
}

/// Returns the name of each linked aggregate with the Rust name of each struct that it can emit.
#[cfg(feature = "schema-lock")]
pub(crate) fn emitted_structs() -> impl Iterator<Item = (&'static str, &'static str)> {
    inventory::iter::<EmittedEvent>().map(|event| (event.aggregate, (event.rust_path)()))
}

pub(crate) fn check_emitted_events() -> Result<(), DuplicateEventError> {
    let mut seen = HashMap::new();
    // rustdoc links unrelated examples into one program, as modules with this prefix.
    let events = inventory::iter::<EmittedEvent>().filter(|event| !(event.rust_path)().contains("::__doctest_"));
    for event in events {
        let first = *seen.entry((event.event_type, event.version)).or_insert(event);
        if first.type_id != event.type_id {
            let mut rust_paths = [(first.rust_path)(), (event.rust_path)()];
            rust_paths.sort_unstable();
            return Err(DuplicateEventError { event_type: event.event_type, version: event.version, rust_paths });
        }
    }
    Ok(())
}
