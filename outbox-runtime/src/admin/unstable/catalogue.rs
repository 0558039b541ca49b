//! The event types that are linked into this program. Requires the `catalogue` or `schema-lock` feature.

use std::collections::BTreeMap;

use sea_orm::DatabaseConnection;
use serde_json::Value;

use crate::{
    db::StoreError,
    event::{DecodeError, Envelope, EventDescriptor, diff::diff},
    store::inbox::registry,
};

/// An event type and its versions.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct EventType {
    /// The declaration with the highest version.
    pub descriptor: &'static EventDescriptor,
    /// The documentation of the event's struct.
    pub description: Option<String>,
    /// Each version that has a struct, oldest first, with one line per difference from the previous one. The lines of
    /// the first version list its fields.
    pub versions: Vec<(u16, Vec<String>)>,
}

/// Returns all event types, ordered by name.
pub fn event_types() -> Vec<EventType> {
    let mut schemas = BTreeMap::<&str, BTreeMap<u16, Value>>::new();
    for descriptor in EventDescriptor::all() {
        let versions = descriptor.schemas().map(|(version, schema)| (version, schema.to_value()));
        schemas.entry(descriptor.event_type).or_default().extend(versions);
    }
    let describe = |(name, schemas): (&str, BTreeMap<u16, Value>)| {
        let description = schemas.values().last().and_then(|schema| schema.get("description")?.as_str());
        let description = description.map(str::to_owned);
        let mut previous = serde_json::json!({ "type": "object" });
        let mut versions = Vec::new();
        for (version, mut schema) in schemas {
            remove_annotations(&mut schema);
            versions.push((version, diff(&previous, &schema)));
            previous = schema;
        }
        Some(EventType { descriptor: EventDescriptor::find(name)?, description, versions })
    };
    schemas.into_iter().filter_map(describe).collect()
}

/// Returns the first names of the consumers in the inbox of `db` that handle each type, under its current name.
/// Includes removed consumers whose inbox was kept.
///
/// # Errors
/// Returns [`StoreError`] if the inbox cannot be read.
pub async fn handlers(db: &DatabaseConnection) -> Result<BTreeMap<&'static str, Vec<String>>, StoreError> {
    let entries = registry::list(db).await?;
    let names = |event_type: &str| -> Vec<String> {
        entries
            .iter()
            .filter(|entry| entry.record.coverage.handles(event_type))
            .map(|entry| entry.name.clone())
            .collect()
    };
    Ok(EventDescriptor::all().map(|event| (event.event_type, names(event.event_type))).collect())
}

/// Returns `event` with the latest version of its type, or `None` if that type is unknown or retired.
///
/// The result is not redacted. Like a consumer, this runs the application's upcasters.
///
/// # Errors
/// Returns [`DecodeError`] if the payload does not match its version or an upcaster fails.
pub fn upcast(event: &Envelope) -> Result<Option<Envelope>, DecodeError> {
    let Some(descriptor) = EventDescriptor::find(&event.event_type) else { return Ok(None) };
    Ok((descriptor.upcast)(event)?.map(|payload| Envelope {
        context: event.context.clone(),
        ..Envelope::new(descriptor.event_type, descriptor.latest_version, payload)
    }))
}

/// Removes titles and descriptions. A field with one of these names is kept, because its schema is not a string.
fn remove_annotations(schema: &mut Value) {
    match schema {
        Value::Object(keywords) => {
            keywords.retain(|name, value| !(matches!(&**name, "title" | "description") && value.is_string()));
            keywords.values_mut().for_each(remove_annotations);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_annotations),
        _ => {}
    }
}
