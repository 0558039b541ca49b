//! Checks one event type against its lock files.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use schemars::{Schema, generate::Contract};
use serde_json::Value;

use super::{
    error::LockProblem,
    file::{LockEntry, LockFile},
    report::{LockReport, LockedVersion},
};
use crate::{
    event::{DecodeError, EventDescriptor, RawEvent, UpcasterError, diff::diff},
    schema::{
        compatibility::{Compatibility, Strictness, check_readable, is_equivalent},
        generate::{example_payload, example_payload_with_empty_maps, omit_each_optional_field, random_payload},
        normalize::normalize,
        suggest::suggest_changed_attribute,
    },
};

/// The `SchemaLock` settings that apply to each event type.
pub(super) struct LockOptions<'a> {
    pub(super) directory: &'a Path,
    pub(super) add_missing: bool,
    pub(super) random_payloads: u32,
    pub(super) allow_missing_upcasters: bool,
}

/// A schema version as declared in the code.
struct DeclaredVersion {
    event: &'static EventDescriptor,
    writer_schema: Value,
    reader_schema: Value,
    examples: Vec<Value>,
}

/// Checks the lock file for one current or former name of an event type.
struct FileChecker<'a> {
    event_type: &'a str,
    declared: &'a BTreeMap<u16, DeclaredVersion>,
    latest: &'static EventDescriptor,
    options: &'a LockOptions<'a>,
}

/// Checks the lock files for all names of an event type. Only the file for the current name is updated.
///
/// `descriptors` must be sorted by version.
pub(super) fn check_event_type(
    options: &LockOptions<'_>,
    event_type: &str,
    descriptors: &[&'static EventDescriptor],
    report: &mut LockReport,
    problems: &mut Vec<LockProblem>,
) {
    let declared = &declared_versions(descriptors);
    let Some(latest) = descriptors.last() else { return };
    let problem_count = problems.len();
    check_optional_fields(event_type, declared, latest, problems);
    let former_names = descriptors.iter().flat_map(|event| type_names(event)).filter(|name| *name != event_type);
    for former in former_names.collect::<BTreeSet<&str>>() {
        match LockFile::read(options.directory, former) {
            Ok(file) => FileChecker { event_type: former, declared, latest, options }.check_file(&file, problems),
            Err(problem) => problems.push(problem),
        }
    }
    let mut file = match LockFile::read(options.directory, event_type) {
        Ok(file) => file,
        Err(problem) => return problems.push(problem),
    };
    // Add examples before checking, because they may resolve a `MissingExample` problem.
    let mut is_changed = options.add_missing && add_examples(&mut file, declared);
    let checker = FileChecker { event_type, declared, latest, options };
    checker.check_file(&file, problems);
    problems.extend(checker.check_compatible_version(&file));
    let mut added = Vec::new();
    for (number, version) in declared {
        if file.versions.contains_key(number) {
            continue;
        }
        // Prefer the locked schema, which is more reliable than one reconstructed from the changelog.
        let locked = file.versions.get(&(number - 1)).map(|previous| &previous.schema);
        let previous = locked.or(declared.get(&(number - 1)).map(|previous| &previous.writer_schema));
        let compatibility =
            previous.map(|previous| Compatibility::between(previous, &version.writer_schema, &version.reader_schema));
        let event_type = event_type.to_owned();
        if options.add_missing {
            file.versions.insert(*number, checker.new_entry(*number, version));
            added.push(LockedVersion { event_type, version: *number, compatibility });
            is_changed = true;
        } else {
            let path = file.path.clone();
            problems.push(LockProblem::NotLocked { event_type, version: *number, path, compatibility });
        }
    }
    if problems.len() > problem_count || !is_changed {
        return;
    }
    match file.write() {
        Ok(()) => {
            // The examples of the new entries have not been checked yet.
            checker.check_payloads(&file, problems);
            report.added.extend(added);
        }
        Err(problem) => problems.push(problem),
    }
}

/// Returns the current and former names of an event type that can have a lock file.
pub(super) fn type_names(event: &'static EventDescriptor) -> impl Iterator<Item = &'static str> {
    // Another producer's name for the event has no lock file, and may not be a valid file name.
    let is_file_name = |name: &&str| name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    std::iter::once(event.event_type).chain(event.formerly.iter().copied().filter(is_file_name))
}

/// Adds newly declared examples to locked versions. Returns whether `file` changed.
fn add_examples(file: &mut LockFile, declared: &BTreeMap<u16, DeclaredVersion>) -> bool {
    let mut is_changed = false;
    for (number, version) in declared {
        let Some(locked) = file.versions.get_mut(number) else { continue };
        for example in &version.examples {
            if !locked.examples.contains(example) {
                locked.examples.push(example.clone());
                is_changed = true;
            }
        }
    }
    is_changed
}

impl FileChecker<'_> {
    /// Checks the locked schemas against the code and, if they match, checks their payloads.
    fn check_file(&self, file: &LockFile, problems: &mut Vec<LockProblem>) {
        let latest = self.latest.latest_version;
        if let Some((&locked, _)) = file.versions.last_key_value().filter(|(locked, _)| **locked > latest) {
            let event_type = self.event_type.to_owned();
            return problems.push(LockProblem::VersionDecreased { event_type, locked, declared: latest });
        }
        let problem_count = problems.len();
        // Start with the latest version. Older versions are derived from it, so a change to it would otherwise be
        // reported for each of them.
        for (&version, locked) in file.versions.iter().rev() {
            let Some(DeclaredVersion { event, writer_schema, reader_schema, .. }) = self.declared.get(&version) else {
                continue;
            };
            if is_equivalent(&locked.schema, writer_schema) {
                continue;
            }
            let differences = diff(&locked.schema, writer_schema);
            let (event_type, rust_path) = (self.event_type.to_owned(), event.rust_path);
            if version == latest {
                let suggestion = suggest_changed_attribute(version.saturating_add(1), &locked.schema, writer_schema);
                let compatibility = Compatibility::between(&locked.schema, writer_schema, reader_schema);
                problems.push(LockProblem::Changed {
                    event_type,
                    version,
                    rust_path,
                    differences,
                    suggestion,
                    compatibility,
                });
                return;
            }
            if let Err(field_path) = check_readable(reader_schema, &locked.schema, Strictness::Lossless) {
                let from_changelog = locked.from_changelog;
                problems.push(LockProblem::ChangelogMismatch {
                    event_type,
                    version,
                    rust_path,
                    field_path,
                    differences,
                    from_changelog,
                });
            }
        }
        if problems.len() == problem_count {
            self.check_payloads(file, problems);
        }
    }

    /// Checks the latest version, which is the only one emitted, against every reader that it claims to support.
    ///
    /// Also checks each step in between, because a later version can reuse the name of a field that one has removed.
    fn check_compatible_version(&self, file: &LockFile) -> Option<LockProblem> {
        let latest = self.latest.latest_version;
        let declared = |version: u16| self.declared.get(&version).map(|declared| &declared.writer_schema);
        // A reconstructed version shares the current nested types and attributes. Deployed readers do not.
        let deployed =
            |version: u16| file.versions.get(&version).map(|locked| &locked.schema).or_else(|| declared(version));
        let readers = (self.latest.compatible_version..latest).rev();
        let steps = readers.clone().skip(1).map(|reader| (reader, reader + 1));
        readers.map(|reader| (reader, latest)).chain(steps).find_map(|(reader, version)| {
            let writer = if version == latest { declared(version)? } else { deployed(version)? };
            let (field_path, differences) = match deployed(reader) {
                Some(schema) => (check_readable(schema, writer, Strictness::Additive).err()?, diff(schema, writer)),
                None => (String::new(), vec![format!("version {reader} has neither a struct nor a locked schema")]),
            };
            let event_type = self.event_type.to_owned();
            Some(LockProblem::NotCompatible { event_type, version, reader, field_path, differences })
        })
    }

    /// Checks that the examples and random payloads of every locked version upcast to the latest version.
    fn check_payloads(&self, file: &LockFile, problems: &mut Vec<LockProblem>) {
        for (&version, locked) in &file.versions {
            let (event_type, path) = (self.event_type.to_owned(), file.path.clone());
            if locked.payloads().is_empty() {
                problems.push(LockProblem::MissingExample { event_type, version, path });
                continue;
            }
            let random =
                (0..self.options.random_payloads).filter_map(|seed| random_payload(&locked.schema, seed.into()));
            // Rust types can be stricter than their schemas, so ignore payloads that could never have been emitted.
            let random = random.filter(|payload| self.deserializes(version, payload));
            let failure = locked.payloads().iter().cloned().chain(random).find_map(|payload| {
                let failure = self.decode(version, &payload).err()?;
                let is_allowed = self.options.allow_missing_upcasters
                    && matches!(UpcasterError::cause_of(&failure), Some(UpcasterError::Missing { .. }));
                (!is_allowed).then(|| (payload, Box::new(failure)))
            });
            if let Some((payload, source)) = failure {
                if let Some(error) = UpcasterError::cause_of(&source) {
                    // Every version before the step would report the same problem.
                    return problems.push(LockProblem::Upcaster(error.clone()));
                }
                if let DecodeError::OlderVersion { oldest, .. } = *source {
                    return problems.push(LockProblem::VersionExcluded { event_type, version, since: oldest });
                }
                problems.push(LockProblem::ExampleFailed { event_type, version, payload, path, source });
            }
        }
    }

    fn decode(&self, version: u16, payload: &Value) -> Result<(), DecodeError> {
        decode(self.latest, self.event_type, version, payload)
    }

    /// Returns whether `payload` deserializes as `version`, even if upcasting then fails.
    fn deserializes(&self, version: u16, payload: &Value) -> bool {
        !matches!(self.decode(version, payload), Err(DecodeError::Payload { version: failed, .. }) if failed == version)
    }

    fn new_entry(&self, number: u16, version: &DeclaredVersion) -> LockEntry {
        let candidates = || {
            [example_payload(&version.writer_schema), example_payload_with_empty_maps(&version.writer_schema)]
                .into_iter()
                .flatten()
        };
        let is_needed = version.examples.is_empty();
        let generated = is_needed.then(|| candidates().find(|payload| self.deserializes(number, payload))).flatten();
        LockEntry {
            schema: version.writer_schema.clone(),
            examples: version.examples.clone(),
            generated,
            from_changelog: number < self.latest.latest_version,
            ..LockEntry::default()
        }
    }
}

fn decode(event: &'static EventDescriptor, event_type: &str, version: u16, payload: &Value) -> Result<(), DecodeError> {
    (event.check)(&RawEvent::new(event_type, version, payload.clone()))
}

/// Checks that each version still deserializes without a field that serialization may omit.
fn check_optional_fields(
    event_type: &str,
    declared: &BTreeMap<u16, DeclaredVersion>,
    latest: &'static EventDescriptor,
    problems: &mut Vec<LockProblem>,
) {
    for (&version, DeclaredVersion { writer_schema, event, .. }) in declared {
        let payload_error = |payload: &Value| match decode(latest, event_type, version, payload) {
            Err(error @ DecodeError::Payload { version: failed, .. }) if failed == version => Some(error),
            _ => None,
        };
        let Some(complete) = example_payload(writer_schema).filter(|complete| payload_error(complete).is_none()) else {
            continue;
        };
        let missing =
            omit_each_optional_field(writer_schema, &complete).into_iter().find_map(|reduced| payload_error(&reduced));
        if let Some(source) = missing {
            let (rust_path, source) = (event.rust_path, Box::new(source));
            problems.push(LockProblem::RequiredFieldOmitted { rust_path, version, source });
            return;
        }
    }
}

fn declared_versions(descriptors: &[&'static EventDescriptor]) -> BTreeMap<u16, DeclaredVersion> {
    let mut declared = BTreeMap::new();
    for event in descriptors {
        for (number, schema) in (event.oldest_version..).zip(event.schemas) {
            let writer_schema = schema(Contract::Serialize);
            let examples = declared_examples(&writer_schema);
            let (writer_schema, reader_schema) = (normalize(writer_schema), normalize(schema(Contract::Deserialize)));
            declared.insert(number, DeclaredVersion { event, writer_schema, reader_schema, examples });
        }
    }
    declared
}

fn declared_examples(schema: &Schema) -> Vec<Value> {
    schema.get("examples").and_then(Value::as_array).cloned().unwrap_or_default()
}
