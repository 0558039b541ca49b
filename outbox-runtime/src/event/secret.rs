//! Finds and clears the fields that are listed in `#[event(secret(…))]`.
//!
//! Only the consumers that name an event's type receive its secrets. Every other reader gets the event as [`clear`]
//! leaves it, which is also how the log ends up, so a reader sees the same event before and after that.
//!
//! A cleared event must still decode, and the program that clears it may lack its struct. A save therefore stores the
//! empty value of each secret in a header. An event from before the declaration, from an older release or from SQL has
//! no such header, and its secrets are found by its type.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{
    descriptor::EventDescriptor,
    envelope::{Envelope, Headers, SKIPPED_EVENT},
    erase::clear_field,
    stored_error::StoredError,
    validate::PayloadError,
};

/// The header with a JSON object that has the empty value of each secret field.
pub(crate) const SECRET_HEADER: &str = "outbox-secret";
/// Replaces the [`SECRET_HEADER`]. Its JSON object tells whether each cleared field has lost a value.
pub(crate) const CLEARED_HEADER: &str = "outbox-cleared";

/// Returns the structs of this program that have secret fields, by their current and former types.
pub(crate) fn linked_types() -> &'static BTreeMap<&'static str, Vec<&'static EventDescriptor>> {
    static TYPES: LazyLock<BTreeMap<&str, Vec<&EventDescriptor>>> = LazyLock::new(|| {
        let mut types = BTreeMap::<_, Vec<_>>::new();
        for event in EventDescriptor::all().filter(|event| !event.secrets.is_empty()) {
            for &name in event.formerly.iter().chain([&event.event_type]) {
                types.entry(name).or_default().push(event);
            }
        }
        types
    });
    &TYPES
}

/// Returns the JSON names of the secret fields in a version. One without a struct has those of the latest version.
pub(crate) fn declared_fields(event_type: &str, version: u16) -> BTreeSet<&'static str> {
    let of_version = |event: &&EventDescriptor| {
        let own = version.checked_sub(event.oldest_version).and_then(|index| event.secrets.get(usize::from(index)));
        own.or(event.secrets.last()).copied()
    };
    linked_types().get(event_type).into_iter().flatten().filter_map(of_version).flatten().copied().collect()
}

fn read_header<T: DeserializeOwned>(headers: &Headers, name: &str) -> BTreeMap<String, T> {
    headers.get(name).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

/// Returns whether an event has a secret field that has not been cleared.
pub(crate) fn has_secrets(event_type: &str, version: u16, headers: &Headers) -> bool {
    headers.contains_key(SECRET_HEADER)
        || (linked_types().contains_key(event_type) && {
            let cleared = read_header::<bool>(headers, CLEARED_HEADER);
            declared_fields(event_type, version).iter().any(|field| !cleared.contains_key(*field))
        })
}

/// Like [`has_secrets`]. A skip marker counts too, because it has the headers of the event that it replaces.
pub(crate) fn is_secret(event: &Envelope) -> bool {
    has_secrets(&event.event_type, event.schema_version, &event.context.headers) && !event.context.is_foreign()
}

/// Returns whether the event had secret fields, and has passed [`clear`].
pub(crate) fn is_cleared(event: &Envelope) -> bool {
    event.context.headers.contains_key(CLEARED_HEADER)
}

/// Returns whether clearing has removed a value from the event with these headers.
pub(crate) fn has_lost_secret(headers: &Headers) -> bool {
    read_header(headers, CLEARED_HEADER).into_values().any(|is_lost| is_lost)
}

/// Adds the empty value of each declared secret to the [`SECRET_HEADER`].
///
/// # Errors
/// Fails if the event would not decode with any such value. That field then gets null.
pub(crate) fn mark(event: &mut Envelope) -> Result<(), PayloadError> {
    let mut empty = read_header::<Value>(&event.context.headers, SECRET_HEADER);
    let mut result = Ok(());
    for field in declared_fields(&event.event_type, event.schema_version) {
        if !empty.contains_key(field) {
            let mut copy = event.clone();
            let value = clear_field(&mut copy, field).then(|| copy.payload.get(field).cloned().unwrap_or_default());
            if value.is_none() {
                let message = "it is secret, but no empty value of its type decodes; make it an `Option`".into();
                result = Err(PayloadError::Unreadable { path: field.into(), message });
            }
            empty.insert(field.to_owned(), value.unwrap_or_default());
        }
    }
    event.context.headers.insert(SECRET_HEADER.to_owned(), json!(empty).to_string());
    result
}

/// Gives each secret field its empty value, and records that in the [`CLEARED_HEADER`].
pub(crate) fn clear(event: &mut Envelope) {
    if !is_secret(event) {
        return;
    }
    // A stored secret must go even if its event then no longer decodes.
    let _ = mark(event);
    let headers = &mut event.context.headers;
    let mut cleared = read_header::<bool>(headers, CLEARED_HEADER);
    for (field, empty) in read_header::<Value>(headers, SECRET_HEADER) {
        let is_lost = match &mut event.payload {
            _ if event.event_type == SKIPPED_EVENT => false,
            Value::Object(fields) => {
                fields.get_mut(&field).is_some_and(|value| std::mem::replace(value, empty.clone()) != empty)
            }
            // The secret could be in any part of such a payload.
            other => !other.take().is_null(),
        };
        *cleared.entry(field).or_default() |= is_lost;
    }
    headers.remove(SECRET_HEADER);
    headers.insert(CLEARED_HEADER.to_owned(), json!(cleared).to_string());
}

/// Returns the event without its secrets.
pub(crate) fn cleared(event: &Envelope) -> Cow<'_, Envelope> {
    let mut event = Cow::Borrowed(event);
    if is_secret(&event) {
        clear(event.to_mut());
    }
    event
}

/// Returns the event without its secrets, unless `event_types` lists it. A set that accepts any event may store it.
pub(crate) fn unless_named(event: &Envelope, event_types: fn(&mut Vec<&'static str>)) -> Cow<'_, Envelope> {
    if !is_secret(event) {
        return Cow::Borrowed(event);
    }
    let mut types = Vec::new();
    event_types(&mut types);
    if types.contains(&event.event_type.as_str()) { Cow::Borrowed(event) } else { cleared(event) }
}

/// Masks the event's secrets where an error of its handlers quotes them exactly.
pub(crate) fn mask(event: &Envelope, error: StoredError) -> StoredError {
    let Cow::Owned(cleared) = cleared(event) else { return error };
    let fields = event.payload.as_object().into_iter().flatten();
    let secrets = fields.filter(|(name, value)| cleared.payload.get(name) != Some(value));
    secrets.filter_map(|(_, value)| value.as_str().filter(|text| !text.is_empty())).fold(error, StoredError::masking)
}

/// Like [`clear`], for a payload whose event's headers stay as they are.
pub(crate) fn clear_payload(event_type: &str, version: u16, headers: &Headers, payload: &mut Value) {
    if has_secrets(event_type, version, headers) {
        let mut event = Envelope::new(event_type, version, payload.take());
        event.context.headers.clone_from(headers);
        clear(&mut event);
        *payload = event.payload;
    }
}
