//! The type of the change event, `Changed`, and the rules that it shares with no declared event.
//!
//! The event is not in the registry of declared events, which would link it into every program. Its struct is in
//! `aggregate/changes`, because reading a column needs SeaORM.

#[cfg(feature = "_database")]
use serde_json::Value;

#[cfg(feature = "_database")]
use super::{aggregates::AggregateDescriptor, envelope::Envelope, error::DecodeError};

pub(crate) const CHANGED_EVENT: &str = "outbox.changed";
pub(crate) const CHANGED_VERSION: u16 = 1;
/// The fields of the payload that hold the values of columns. A field is absent if it has none, and null once erased.
pub(super) const VALUE_FIELDS: &[&str] = &["old", "new"];

/// Returns the names of the linked aggregates that are declared with `changes(…)`.
#[cfg(feature = "_database")]
pub(crate) fn tracked_aggregates() -> impl Iterator<Item = &'static str> {
    AggregateDescriptor::all().filter(|known| known.has_changes).map(|known| known.name)
}

#[cfg(feature = "_database")]
pub(crate) fn is_tracked(aggregate: &str) -> bool {
    tracked_aggregates().any(|name| name == aggregate)
}

/// Fails for a change event unless `event_types` lists it. A set that accepts any event may forward it to others.
#[cfg(feature = "_database")]
pub(crate) fn check_named(event: &Envelope, event_types: fn(&mut Vec<&'static str>)) -> Result<(), DecodeError> {
    if event.event_type != CHANGED_EVENT {
        return Ok(());
    }
    let mut types = Vec::new();
    event_types(&mut types);
    if types.contains(&CHANGED_EVENT) {
        Ok(())
    } else {
        Err(DecodeError::UnknownType { event_type: CHANGED_EVENT.into() })
    }
}

/// Clears the values in a payload, and keeps the names of its columns. Returns whether it had any.
#[cfg(feature = "_database")]
pub(crate) fn erase_values(payload: &mut Value) -> bool {
    // The payload is corrupt, so any part of it may be a value.
    let Some(fields) = payload.as_object_mut() else { return !payload.take().is_null() };
    let mut had_values = false;
    for name in VALUE_FIELDS {
        had_values |= fields.get_mut(*name).is_some_and(|values| !values.take().is_null());
    }
    had_values
}
