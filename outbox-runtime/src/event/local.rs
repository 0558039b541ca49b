//! The event types with `#[event(local)]`, and the marker that replaces their events on a broker.
//!
//! A local event must not leave its service, but it has a sequence number. If it were omitted, consumers on the broker
//! would wait for that number forever. A marker without its content therefore takes its place. Every read with
//! `Route::Relay` ends in `payloads::load`, which makes that replacement, so relays, replays, catch-ups and
//! verifications all see the same event.
//!
//! An event is local if its type is in `outbox_local_types`, or if it was saved with a reserved header. The table
//! covers events from before the type became local, and those saved after a rollback. The header covers a process that
//! saves before any other has recorded the type, and costs a save no statement.

use std::{collections::BTreeSet, sync::LazyLock};

use serde_json::json;

use super::{
    changes::{CHANGED_EVENT, tracked_aggregates},
    descriptor::EventDescriptor,
    envelope::{Envelope, Headers, LOCAL_EVENT},
    headers::TENANT_HEADER,
};

/// The header, with the value `true`, on events that were saved as local. It protects them even if the outbox has not
/// recorded their type, because the process that saved them never calls `migrate`.
pub(crate) const LOCAL_HEADER: &str = "outbox-local";

/// Returns the current and former names of this program's local event types.
pub(crate) fn linked_types() -> &'static BTreeSet<&'static str> {
    static NAMES: LazyLock<BTreeSet<&'static str>> = LazyLock::new(|| {
        let events = EventDescriptor::all().filter(|event| event.local);
        let changed = tracked_aggregates().next().map(|_| CHANGED_EVENT);
        events.flat_map(|event| event.formerly.iter().copied().chain([event.event_type])).chain(changed).collect()
    });
    &NAMES
}

/// Adds the [`LOCAL_HEADER`] to the headers of a new event if its type is local.
pub(crate) fn add_header(event_type: &str, headers: &mut Headers) {
    if linked_types().contains(event_type) {
        headers.insert(LOCAL_HEADER.to_owned(), "true".to_owned());
    }
}

/// Turns `event` into a marker if it was saved as local, or if its query has replaced its type with [`LOCAL_EVENT`].
pub(crate) fn withhold(event: &mut Envelope) {
    if event.event_type == LOCAL_EVENT || event.context.headers.contains_key(LOCAL_HEADER) {
        LOCAL_EVENT.clone_into(&mut event.event_type);
        event.schema_version = 1;
        event.payload = json!({});
        event.context.headers.retain(|name, _| name == TENANT_HEADER);
    }
}
