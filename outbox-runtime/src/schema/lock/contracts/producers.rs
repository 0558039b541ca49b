//! Finds the producers of an event type.
//!
//! A lock directory lists every type that its program links, including those that the program only reads.

use std::{collections::BTreeMap, path::Path};

use crate::{
    event::{EventDescriptor, Reader},
    schema::lock::{
        additions::current_schema,
        declared::declared_versions,
        decode::generate_samples,
        file::{LockEntry, LockFile, Origin, list_json_files},
        metadata::origin_of,
    },
};

/// The versions of one event type, according to one lock file or linked struct.
#[derive(Clone)]
pub(super) struct Produced {
    pub(super) event_type: String,
    /// The path of the file or struct.
    pub(super) source: String,
    pub(super) origin: Origin,
    pub(super) latest: u16,
    pub(super) versions: BTreeMap<u16, LockEntry>,
}

impl Produced {
    /// Describes the version that a linked struct writes.
    fn linked(event: &'static EventDescriptor) -> Option<Self> {
        let (latest, declared) = declared_versions(&[event]).pop_last()?;
        let (samples, _) = generate_samples(&declared, latest, &declared.examples);
        let mut entry =
            LockEntry { schema: declared.writer_schema, examples: declared.examples, ..LockEntry::default() };
        entry.add_samples(samples);
        Some(Self {
            event_type: event.event_type.to_owned(),
            source: event.rust_path.to_owned(),
            origin: origin_of(event, event.event_type),
            latest,
            versions: BTreeMap::from([(latest, entry)]),
        })
    }

    /// Returns whether `event` has the same schema for `version`.
    fn matches(&self, event: &'static EventDescriptor, version: u16) -> bool {
        let declared = declared_versions(&[event]);
        let both = self.versions.get(&version).zip(declared.get(&version));
        both.is_some_and(|(entry, declared)| current_schema(entry, declared, version) == entry.schema)
    }

    /// Returns whether this is the lock of a struct that the crate of `reader` declares only to read it.
    fn is_copy_of(&self, reader: &Reader) -> bool {
        let is_locked_struct = |(event, _): (&'static EventDescriptor, u16)| {
            let name = self.origin.renamed_to.as_deref().unwrap_or(&self.event_type);
            event.event_type == name && self.matches(event, self.latest)
        };
        !self.origin.is_emitted
            && self.origin.crate_name == reader.crate_name
            && reader.type_names.iter().copied().filter_map(EventDescriptor::of_struct).any(is_locked_struct)
    }
}

pub(super) struct Producers {
    linked: Vec<&'static EventDescriptor>,
    /// The files of emitted types, and those of contracts crates.
    locked: Vec<Produced>,
    /// The other files of services. A service reads these types, or sends them from a saga or with SQL.
    unconfirmed: Vec<Produced>,
}

impl Producers {
    /// Takes the Rust names of the structs that this program emits.
    pub(super) fn new(type_names: impl Iterator<Item = &'static str>) -> Self {
        let mut linked: Vec<_> = type_names.filter_map(EventDescriptor::of_struct).map(|(event, _)| event).collect();
        linked.sort_by_key(|event| (event.rust_path, event.event_type));
        linked.dedup_by_key(|event| (event.rust_path, event.event_type));
        Self { linked, locked: Vec::new(), unconfirmed: Vec::new() }
    }

    pub(super) fn add_directory(&mut self, directory: &Path, readers: &[&Reader]) -> Result<(), String> {
        let mut files = Vec::new();
        for event_type in list_json_files(directory)? {
            let LockFile { path, versions, .. } = LockFile::read(directory, &event_type)?;
            let Some((&latest, entry)) = versions.last_key_value() else { continue };
            let origin = entry.origin.clone();
            files.push(Produced { event_type, source: path.display().to_string(), origin, latest, versions });
        }
        if files.is_empty() {
            return Err(format!(
                "{} is missing or contains no lock files; pass the directory that the producer's \
                 `assert_schemas_locked!` checks",
                directory.display()
            ));
        }
        let is_service = files.iter().any(|file| file.origin.is_emitted);
        files.retain(|file| !readers.iter().any(|reader| file.is_copy_of(reader)));
        for file in files {
            if is_service && !file.origin.is_emitted {
                self.unconfirmed.push(file);
            } else {
                self.locked.push(file);
            }
        }
        Ok(())
    }

    pub(super) fn find(&self, event_type: &str) -> Vec<Produced> {
        let has_type = |file: &&Produced| file.event_type == event_type;
        let mut found: Vec<_> = self.locked.iter().filter(has_type).cloned().collect();
        let events = self.linked.iter().copied().filter(|event| event.event_type == event_type);
        for event in events {
            if !found.iter().any(|file| file.matches(event, event.latest_version)) {
                found.extend(Produced::linked(event));
            }
        }
        if found.is_empty() { self.unconfirmed.iter().filter(has_type).cloned().collect() } else { found }
    }
}
