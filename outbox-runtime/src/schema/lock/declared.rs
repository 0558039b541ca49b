//! The versions of an event type as declared in the code.

use std::collections::BTreeMap;

use schemars::generate::Contract;
use serde_json::Value;

use crate::{
    event::{EventDescriptor, ShowFields},
    schema::normalize::normalize,
};

/// A version that has a struct.
pub(super) struct DeclaredVersion {
    pub(super) event: &'static EventDescriptor,
    /// The writer schema before normalization, which removes the examples of fields.
    pub(super) source_schema: Value,
    pub(super) writer_schema: Value,
    pub(super) reader_schema: Value,
    pub(super) examples: Vec<Value>,
    pub(super) show: ShowFields,
}

pub(super) fn declared_versions(descriptors: &[&'static EventDescriptor]) -> BTreeMap<u16, DeclaredVersion> {
    let mut declared = BTreeMap::new();
    for event in descriptors {
        for ((number, schema), &show) in (event.oldest_version..=u16::MAX).zip(event.schemas).zip(event.show) {
            let source = schema(Contract::Serialize);
            let version = DeclaredVersion {
                event,
                examples: source.get("examples").and_then(Value::as_array).cloned().unwrap_or_default(),
                source_schema: source.clone().to_value(),
                writer_schema: normalize(source),
                reader_schema: normalize(schema(Contract::Deserialize)),
                show,
            };
            declared.insert(number, version);
        }
    }
    declared
}

/// Returns the current and former names of an event type that can have a lock file.
pub(super) fn type_names(event: &'static EventDescriptor) -> impl Iterator<Item = &'static str> {
    // Another producer's name for the event has no lock file, and may not be a valid file name.
    let is_file_name = |name: &&str| name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    std::iter::once(event.event_type).chain(event.formerly.iter().copied().filter(is_file_name))
}

/// The crate that declares an event.
pub(super) fn crate_name(event: &EventDescriptor) -> &'static str {
    event.rust_path.split("::").next().unwrap_or_default()
}
