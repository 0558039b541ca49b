//! Describes the events that a handler reads, for contracts and maps.

use std::any::type_name;

use super::{envelope::Envelope, error::DecodeError, payload::EventSet};

/// The event set of a handler, or one event of a saga.
#[derive(Clone, Debug)]
pub(crate) struct Reader {
    /// The current and former event types.
    pub(crate) event_types: Vec<&'static str>,
    /// The Rust names of the set and, if it is derived, of its payloads.
    pub(crate) type_names: Vec<&'static str>,
    /// The crate that contains the handler.
    pub(crate) crate_name: &'static str,
    pub(crate) decode: fn(&Envelope) -> Result<(), DecodeError>,
}

impl Reader {
    /// Describes `E`. `owner` is the Rust name of the handler, or of the saga's state.
    pub(crate) fn of<E: EventSet>(owner: &'static str) -> Self {
        let mut event_types = Vec::new();
        E::event_types(&mut event_types);
        // A payload is a set by itself.
        let mut type_names = vec![type_name::<E>()];
        type_names.extend(E::__type_names());
        let crate_name = owner.trim_start_matches('<').split("::").next().unwrap_or_default();
        Self { event_types, type_names, crate_name, decode: |event| E::decode(event).map(drop) }
    }
}
