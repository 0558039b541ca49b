//! Checks one event type against its lock files.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use serde_json::Value;

use super::{
    declared::{DeclaredVersion, declared_versions, type_names},
    error::location,
    file::{LockEntry, LockFile},
    metadata::{leaked_fields, redaction_problem, refresh_metadata},
    open_enums::{find_open, widen},
    values::ValueChecker,
};
use crate::{
    event::{DecodeError, Envelope, EventDescriptor, INVALID_CHANGE, UpcasterError, chain, diff::diff},
    schema::{
        compatibility::{Compatibility, Strictness, check_readable},
        suggest::suggest_changed_attribute,
    },
};

/// The `SchemaLock` settings that apply to each event type.
pub(super) struct LockOptions<'a> {
    pub(super) directory: &'a Path,
    pub(super) add_missing: bool,
    pub(super) is_accepted: bool,
    pub(super) allow_missing_upcasters: bool,
}

/// The versions that a check adds, each with its compatibility if it has a predecessor.
type AddedVersions = BTreeMap<u16, Option<Compatibility>>;

/// Checks the lock file for one current or former name of an event type.
struct FileChecker<'a> {
    event_type: &'a str,
    declared: &'a BTreeMap<u16, DeclaredVersion>,
    latest: &'static EventDescriptor,
    options: &'a LockOptions<'a>,
}

/// Checks the lock files for all names of an event type. Only the file for the current name gains versions.
///
/// The files are brought up to date in memory, and written only if none has a problem. `descriptors` must be sorted by
/// version.
pub(super) fn check_event_type(
    options: &LockOptions<'_>,
    event_type: &str,
    descriptors: &[&'static EventDescriptor],
    notes: &mut Vec<String>,
    problems: &mut Vec<String>,
) {
    let declared = &declared_versions(descriptors);
    let Some(latest) = descriptors.last() else { return };
    // Older versions revert the same change, so only the newest one is reported.
    for DeclaredVersion { event, source_schema, .. } in declared.values().rev() {
        if let Some(Value::String(message)) = source_schema.get(INVALID_CHANGE) {
            return problems.push(format!(
                "invalid changelog of `{}`: {message}\n\
                 help: use JSON names after the first field, `.*` for the values of a map, `pay.type::A` for a tagged \
                 variant and `pay[type = A].x` for its field\n\
                 help: if no path describes the change, keep the old type under another name and use \
                 `retyped(field: OldType, with = path)`",
                event.rust_path
            ));
        }
    }
    let problem_count = problems.len();
    let current = LockFile::read(options.directory, event_type);
    let last_locked = current.ok().and_then(|file| file.versions.into_keys().last()).unwrap_or(0);
    let mut changed = Vec::new();
    let mut added = AddedVersions::new();
    let mut remarks = Vec::new();
    for name in descriptors.iter().flat_map(|event| type_names(event)).collect::<BTreeSet<_>>() {
        let mut file = match LockFile::read(options.directory, name) {
            Ok(file) => file,
            Err(problem) => return problems.push(problem),
        };
        let stored = file.versions.clone();
        let count = problems.len();
        let checker = FileChecker { event_type: name, declared, latest, options };
        // Add examples before checking, because they may be the ones that a version lacks.
        if name == event_type && options.add_missing {
            add_examples(&mut file, declared);
        }
        checker.check_file(&file, problems);
        if name == event_type {
            problems.extend(checker.check_compatible_version(&file));
            added = checker.add_versions(&mut file);
        }
        if problems.len() == count {
            let is_accepted = options.is_accepted;
            let notes = &mut remarks;
            ValueChecker { event_type: name, declared, is_accepted, last_locked, problems, notes }.check(&mut file);
            let leak = checker.check_new_version(descriptors, &file, last_locked).filter(|_| !is_accepted);
            problems.extend(refresh_metadata(name, descriptors, is_accepted, &mut file).into_iter().chain(leak));
        }
        for (&version, entry) in &mut file.versions {
            if !stored.contains_key(&version) && entry.payloads().is_empty() {
                entry.generated = entry.samples.first().map(|sample| sample.payload.clone());
            }
            let gains_samples = |stored: &LockEntry| stored.samples.is_empty() && !entry.samples.is_empty();
            if !options.add_missing && stored.get(&version).is_none_or(gains_samples) {
                let change = added.get(&version).copied().flatten().map(|change| format!(" (the change is {change})"));
                let path = file.path.display();
                let change = change.unwrap_or_default();
                problems.push(format!(
                    "`{name}` version {version} is not locked yet; run `OUTBOX_LOCK=add cargo test` and commit \
                     {path}{change}"
                ));
            }
        }
        if file.versions != stored {
            changed.push((checker, file));
        }
    }
    if problems.len() > problem_count {
        return;
    }
    if !options.add_missing {
        return notes.extend(changed.iter().map(|(checker, _)| {
            format!("the lock file of `{}` is outdated; run `OUTBOX_LOCK=add cargo test`", checker.event_type)
        }));
    }
    for (checker, file) in changed {
        match file.write() {
            // The examples of the new entries have not been checked yet.
            Ok(()) => checker.check_payloads(&file, problems),
            Err(problem) => problems.push(problem),
        }
    }
    note_added_versions(event_type, &added, notes);
    notes.extend(remarks);
}

fn note_added_versions(event_type: &str, added: &AddedVersions, notes: &mut Vec<String>) {
    for (version, change) in added {
        let change = change.map(|change| format!(", {change}")).unwrap_or_default();
        notes.push(format!("`{event_type}` version {version} added{change}"));
    }
    if let Some(breaks_consumers) = added.values().flatten().map(|change| change.breaks_consumers).max() {
        let others = if breaks_consumers { ", including those in other languages" } else { "" };
        notes.push(format!("deploy the consumers of `{event_type}` first{others}"));
    }
}

/// Adds newly declared examples to locked versions.
fn add_examples(file: &mut LockFile, declared: &BTreeMap<u16, DeclaredVersion>) {
    for (number, version) in declared {
        let Some(locked) = file.versions.get_mut(number) else { continue };
        for example in &version.examples {
            if !locked.examples.contains(example) {
                locked.examples.push(example.clone());
            }
        }
    }
}

impl FileChecker<'_> {
    /// Checks the locked schemas against the code and, if they match, checks their payloads.
    fn check_file(&self, file: &LockFile, problems: &mut Vec<String>) {
        let event_type = self.event_type;
        let latest = self.latest.latest_version;
        if let Some((&locked, _)) = file.versions.last_key_value().filter(|(locked, _)| **locked > latest) {
            return problems.push(format!(
                "`{event_type}` was lowered to version {latest}, but version {locked} is locked and may have stored \
                 events; restore it and revert the change in a new version {}",
                locked.saturating_add(1)
            ));
        }
        let problem_count = problems.len();
        // Start with the latest version. Older versions are derived from it, so a change to it would otherwise be
        // reported for each of them.
        for (&version, locked) in file.versions.iter().rev() {
            let Some(declared) = self.declared.get(&version) else { continue };
            let DeclaredVersion { event, writer_schema, reader_schema, .. } = declared;
            if locked.schema == *writer_schema {
                continue;
            }
            let differences = diff(&locked.schema, writer_schema).join("\n  ");
            let rust_path = event.rust_path;
            if version == latest {
                let widened = widen(&locked.schema, &locked.open, writer_schema, &find_open(declared));
                let is_compatible = check_readable(&widened, writer_schema, Strictness::Additive).is_ok();
                let next = version.saturating_add(1);
                let suggestion = suggest_changed_attribute(next, &locked.schema, writer_schema, is_compatible);
                let compatibility = Compatibility::between(&locked.schema, writer_schema, reader_schema);
                return problems.push(format!(
                    "`{event_type}` changed without a new version: `{rust_path}` no longer matches locked version \
                     {version}\n  {differences}\n\
                     help: assuming that Rust names and types match the JSON, set `version = {next}` and add\n  \
                     {suggestion}\n\
                     note: this change is {compatibility}"
                ));
            }
            if let Err(field_path) = check_readable(reader_schema, &locked.schema, Strictness::Lossless) {
                let provenance = if locked.from_changelog {
                    "was reconstructed from an earlier changelog and may be wrong; if stored payloads match the \
                     current changelog, remove this version from the lock file, lock it again and restore its \
                     `\"examples\"`"
                } else {
                    "is authoritative, because it was recorded while this version was the latest"
                };
                problems.push(format!(
                    "the changelog of `{event_type}` does not match locked version {version}: stored payloads would \
                     not decode correctly{}\n  {differences}\n\
                     help: fix the `#[changed(…)]` attributes of `{rust_path}`; if a nested type changed, declare the \
                     change with a path for each field that uses the type, as in `renamed(lines.qty => quantity)`, or \
                     keep the old type under another name and use `retyped(field: OldType, with = path)`\n\
                     note: the locked schema {provenance}",
                    location(&field_path)
                ));
            }
        }
        if problems.len() == problem_count {
            self.check_payloads(file, problems);
        }
    }

    /// Checks the latest version, which is the only one emitted, against every reader that it claims to support.
    ///
    /// Also checks each step in between, because a later version can reuse the name of a field that one has removed.
    fn check_compatible_version(&self, file: &LockFile) -> Option<String> {
        let latest = self.latest.latest_version;
        let declared = |version: u16| self.declared.get(&version).map(|declared| &declared.writer_schema);
        // A reconstructed version shares the current nested types and attributes. Deployed readers do not.
        let deployed =
            |version: u16| file.versions.get(&version).map(|locked| &locked.schema).or_else(|| declared(version));
        let open = |version: u16, schema: &Value| {
            let locked = file.versions.get(&version).filter(|locked| locked.schema == *schema);
            locked.map_or_else(|| self.probe_enums(version), |locked| locked.open.clone())
        };
        let readers = (self.latest.compatible_version..latest).rev();
        let steps = readers.clone().skip(1).map(|reader| (reader, reader + 1));
        readers.map(|reader| (reader, latest)).chain(steps).find_map(|(reader, version)| {
            let writer = if version == latest { declared(version)? } else { deployed(version)? };
            let (field_path, differences) = match deployed(reader) {
                Some(schema) => {
                    let widened = widen(schema, &open(reader, schema), writer, &open(version, writer));
                    (check_readable(&widened, writer, Strictness::Additive).err()?, diff(schema, writer))
                }
                None => (String::new(), vec![format!("version {reader} has neither a struct nor a locked schema")]),
            };
            let event_type = self.event_type;
            let location = location(&field_path);
            let differences = differences.join("\n  ");
            Some(format!(
                "`{event_type}` version {version} is declared compatible with version {reader}, but its readers may \
                 fail or lose data{location}\n  {differences}\n\
                 help: remove `compatible` from the `#[changed(…)]` attribute of this change, and deploy consumers \
                 first"
            ))
        })
    }

    /// Returns the open enums of `version` if it is the latest. The code does not show those of older versions.
    fn probe_enums(&self, version: u16) -> Vec<String> {
        self.declared.get(&version).filter(|_| version == self.latest.latest_version).map(find_open).unwrap_or_default()
    }

    /// Checks that a version after `last_locked` redacts the data that its predecessors do, under whichever name.
    fn check_new_version(
        &self,
        descriptors: &[&'static EventDescriptor],
        file: &LockFile,
        last_locked: u16,
    ) -> Option<String> {
        let (&version, latest) = self.declared.last_key_value()?;
        let earlier = file.versions.iter().filter(|(number, _)| (last_locked..version).contains(number));
        let fields: BTreeSet<_> =
            earlier.flat_map(|(&number, entry)| leaked_fields(descriptors, latest, number, entry)).collect();
        (!fields.is_empty()).then(|| redaction_problem(self.event_type, version, &Vec::from_iter(fields)))
    }

    /// Checks that the examples of every locked version upcast to the latest version.
    fn check_payloads(&self, file: &LockFile, problems: &mut Vec<String>) {
        let event_type = self.event_type;
        let path = file.path.display();
        for (&version, locked) in &file.versions {
            if locked.payloads().is_empty() {
                problems.push(format!(
                    "cannot generate an example payload for `{event_type}` version {version}; add one to that \
                     version's `\"examples\": […]` in {path}, or add `#[schemars(example = …)]` to the latest struct \
                     and run `OUTBOX_LOCK=add cargo test`"
                ));
            }
            let failure = locked.payloads().iter().find_map(|payload| {
                let failure = self.decode(version, payload).err()?;
                let is_allowed = self.options.allow_missing_upcasters
                    && matches!(UpcasterError::cause_of(&failure), Some(UpcasterError::Missing { .. }));
                (!is_allowed).then_some((payload, failure))
            });
            let Some((payload, failure)) = failure else { continue };
            if let Some(error) = UpcasterError::cause_of(&failure) {
                // Every version before the step would report the same problem.
                return problems.push(format!(
                    "{error}\nnote: if only consumers supply this step, set `SchemaLock::allow_missing_upcasters`"
                ));
            }
            if let DecodeError::OlderVersion { oldest, .. } = failure {
                return problems.push(format!(
                    "`{event_type}` version {version} is locked and may have stored events, but `since = {oldest}` \
                     excludes it\n\
                     help: lower `since` to {version}, and describe each later version with `#[changed(…)]`"
                ));
            }
            problems.push(format!(
                "failed to decode a test payload of `{event_type}` version {version}: {}\n  {payload}\n\
                 note: events with such a payload would be quarantined\n\
                 help: fix the upcaster or, if this payload cannot occur, add realistic payloads to that version's \
                 `\"examples\": […]` in {path}",
                chain(&failure)
            ));
        }
    }

    fn decode(&self, version: u16, payload: &Value) -> Result<(), DecodeError> {
        (self.latest.check)(&Envelope::new(self.event_type, version, payload.clone()))
    }

    /// Adds the declared versions that `file` lacks, without samples.
    fn add_versions(&self, file: &mut LockFile) -> AddedVersions {
        let mut added = AddedVersions::new();
        for (&number, DeclaredVersion { writer_schema, reader_schema, examples, .. }) in self.declared {
            if file.versions.contains_key(&number) {
                continue;
            }
            let previous = file.versions.get(&(number - 1));
            let compatibility = previous.map(|old| Compatibility::between(&old.schema, writer_schema, reader_schema));
            let entry = LockEntry {
                schema: writer_schema.clone(),
                examples: examples.clone(),
                from_changelog: number < self.latest.latest_version,
                open: self.probe_enums(number),
                ..LockEntry::default()
            };
            file.versions.insert(number, entry);
            added.insert(number, compatibility);
        }
        added
    }
}
