//! Checks one event type against its lock files.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::{
    additions::{current_schema, own_schema, without_inherited},
    declared::DeclaredVersion,
    dropped::{check_reuse, drop_help, drop_versions},
    error::location,
    file::{LockEntry, LockFile},
    metadata::{leaked_fields, redaction_problem, refresh_metadata},
    patterns::respell,
    values::{ValueChecker, keeps_values},
    variants::{find_unknown_variant, without_new_variants, without_safe_variants},
};
use crate::{
    event::{DecodeError, Envelope, EventDescriptor, INVALID_CHANGE, UpcasterError, chain, diff::diff},
    schema::{
        compatibility::{Compatibility, Strictness, check_readable},
        pairing::without_new_fields,
        suggest::suggest_changed_attribute,
    },
};

/// The `SchemaLock` settings for one event type.
#[derive(Clone, Copy, Default)]
pub(super) struct LockOptions {
    pub(super) add_missing: bool,
    pub(super) is_accepted: bool,
    /// The highest version that may be dropped, or 0.
    pub(super) last_expired: u16,
    pub(super) allow_missing_upcasters: bool,
}

/// The result of checking one event type, or the readers.
#[derive(Default)]
pub(super) struct Findings {
    /// Contradictions between the code and the files, which must then not be written.
    pub(super) conflicts: Vec<String>,
    /// Problems that are resolved by adding to the files.
    pub(super) omissions: Vec<String>,
    /// Descriptions of the updates to the files.
    pub(super) notes: Vec<String>,
}

/// The versions that a check adds, each with its compatibility if it has a predecessor.
type AddedVersions = BTreeMap<u16, Option<Compatibility>>;

/// Checks the lock file for one current or former name of an event type.
struct FileChecker<'a> {
    event_type: &'a str,
    descriptors: &'a [&'static EventDescriptor],
    declared: &'a BTreeMap<u16, DeclaredVersion>,
    latest: &'static EventDescriptor,
    options: LockOptions,
    /// The files of all names.
    all_files: &'a [LockFile],
}

/// Checks the lock files for all names of an event type, and brings them up to date in memory. Only the file for the
/// current name gains versions.
///
/// `descriptors` must be sorted by version, and is empty if the type is no longer declared.
pub(super) fn check_event_type(
    options: LockOptions,
    descriptors: &[&'static EventDescriptor],
    declared: &BTreeMap<u16, DeclaredVersion>,
    files: &mut [LockFile],
) -> Findings {
    let mut findings = Findings::default();
    findings.conflicts.extend(check_changelog(declared));
    for file in &mut *files {
        findings.notes.extend(drop_versions(file, options.last_expired, descriptors));
        findings.conflicts.extend(if descriptors.is_empty() {
            check_deleted(file)
        } else {
            check_reuse(file, descriptors)
        });
    }
    let Some(latest) = descriptors.last().filter(|_| findings.conflicts.is_empty()) else { return findings };
    let stored = files.to_vec();
    let checker =
        FileChecker { event_type: latest.event_type, descriptors, declared, latest, options, all_files: &stored };
    for (file, LockFile { event_type, .. }) in files.iter_mut().zip(&stored) {
        let checker = FileChecker { event_type, ..checker };
        checker.accept_patterns(file, &mut findings.notes);
        checker.update(file, &mut findings);
    }
    findings
}

fn check_changelog(declared: &BTreeMap<u16, DeclaredVersion>) -> Option<String> {
    // Older versions revert the same change, so only the newest one is reported.
    declared.values().rev().find_map(|DeclaredVersion { event, source_schema, .. }| {
        let message = source_schema.get(INVALID_CHANGE)?.as_str()?;
        Some(format!(
            "invalid changelog of `{}`: {message}\n\
             help: use JSON names after the first field, `.*` for the values of a map, `pay.type::A` for a tagged \
             variant and `pay[type = A].x` for its field\n\
             help: if no path describes the change, keep the old type under another name and use \
             `retyped(field: OldType, with = path)`",
            event.rust_path
        ))
    })
}

fn check_deleted(LockFile { event_type, versions, .. }: &LockFile) -> Option<String> {
    let help = drop_help(event_type, *versions.keys().next_back()?);
    Some(format!(
        "`{event_type}` is locked and may have stored events, but is no longer declared; mark the struct `retired` \
         instead of deleting it, or add `formerly = \"{event_type}\"` if the type was renamed\n{help}"
    ))
}

fn note_added_versions(latest: &EventDescriptor, added: &AddedVersions, notes: &mut Vec<String>) {
    let event_type = latest.event_type;
    let is_compatible = |version: u16| version > latest.compatible_version;
    for (&version, change) in added {
        let change = change.map(|change| format!(", {}", describe(change, is_compatible(version))));
        notes.push(format!("`{event_type}` version {version} added{}", change.unwrap_or_default()));
    }
    if added.iter().any(|(&version, change)| change.is_some() && !is_compatible(version)) {
        let breaks_consumers = added.values().flatten().any(|change| change.breaks_consumers);
        let others = if breaks_consumers { ", including those in other languages" } else { "" };
        notes.push(format!("deploy the consumers of `{event_type}` first{others}"));
    }
}

fn describe(change: Compatibility, is_compatible: bool) -> String {
    if is_compatible && change.breaks_consumers {
        "compatible: older consumers wait only at a new variant, unless they have a fallback; those in other languages \
         may reject it"
            .to_owned()
    } else {
        change.to_string()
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
    /// Checks `file`, and adds the versions, samples and metadata that it lacks.
    fn update(&self, file: &mut LockFile, findings: &mut Findings) {
        let Self { event_type, descriptors, declared, latest, options, all_files } = *self;
        let Findings { conflicts: problems, omissions, notes } = findings;
        let current = all_files.iter().find(|file| file.event_type == latest.event_type);
        let last_locked = current.and_then(|file| file.versions.keys().next_back().copied()).unwrap_or(0);
        let stored = file.versions.clone();
        let count = problems.len();
        let mut added = AddedVersions::new();
        // Add examples before checking, because they may be the ones that a version lacks.
        if event_type == latest.event_type && options.add_missing {
            add_examples(file, declared);
        }
        self.check_file(file, problems);
        if event_type == latest.event_type {
            problems.extend(self.check_compatible_version(file));
            added = self.add_versions(file);
            note_added_versions(latest, &added, notes);
        }
        if problems.len() == count {
            let is_accepted = options.is_accepted;
            ValueChecker { event_type, declared, is_accepted, last_locked, problems, notes }.check(file);
            let leak = self.check_new_version(file, last_locked).filter(|_| !is_accepted);
            problems.extend(refresh_metadata(event_type, descriptors, is_accepted, file).into_iter().chain(leak));
        }
        for (&version, entry) in &mut file.versions {
            if !stored.contains_key(&version) && entry.payloads().is_empty() {
                entry.generated = entry.samples.first().map(|sample| sample.payload.clone());
            }
            let gains_samples = |stored: &LockEntry| stored.samples.is_empty() && !entry.samples.is_empty();
            if !options.add_missing && stored.get(&version).is_none_or(gains_samples) {
                let is_compatible = version > latest.compatible_version;
                let change = added.get(&version).copied().flatten();
                let change = change.map(|change| format!(" (the change is {})", describe(change, is_compatible)));
                let path = file.path.display();
                let change = change.unwrap_or_default();
                omissions.push(format!(
                    "`{event_type}` version {version} is not locked yet; run `OUTBOX_LOCK=add cargo test` and commit \
                     {path}{change}"
                ));
            }
        }
        // The examples of the new entries have not been checked yet.
        if options.add_missing && problems.is_empty() && !added.is_empty() {
            self.check_payloads(file, omissions);
        }
    }

    /// Returns the entries of the versions after `version`, under any name.
    fn entries_after(&self, version: u16) -> Vec<&LockEntry> {
        let all = self.all_files.iter().flat_map(|file| &file.versions);
        all.filter(|(later, _)| **later > version).map(|(_, entry)| entry).collect()
    }

    /// Returns `locked` with the current patterns and a list of them, if that makes it match and changes no value.
    fn find_respelling(&self, version: u16, locked: &LockEntry) -> Option<(LockEntry, String)> {
        let declared = self.declared.get(&version)?;
        let (schema, patterns) = respell(&locked.schema, &declared.writer_schema);
        let respelled = LockEntry { schema, accepted: locked.accepted.saturating_add(1), ..locked.clone() };
        let matches = |entry: &LockEntry| self.check_schema(version, entry, declared).is_ok();
        (!patterns.is_empty() && !matches(locked) && matches(&respelled) && keeps_values(locked, declared, version))
            .then(|| (respelled, patterns.join(", ")))
    }

    fn accept_patterns(&self, file: &mut LockFile, notes: &mut Vec<String>) {
        for (&version, locked) in file.versions.iter_mut().filter(|_| self.options.is_accepted) {
            if let Some((respelled, patterns)) = self.find_respelling(version, locked) {
                *locked = respelled;
                notes.push(format!("`{}` version {version} has new patterns: {patterns}", self.event_type));
            }
        }
    }

    /// Checks that the latest version is unchanged, or that an older one is readable. The error is a field's path.
    fn check_schema(&self, version: u16, locked: &LockEntry, declared: &DeclaredVersion) -> Result<(), String> {
        let later = self.entries_after(version);
        let current = own_schema(locked, declared, version, &later);
        if version == self.latest.latest_version {
            return if current == locked.schema { Ok(()) } else { Err(String::new()) };
        }
        if without_new_variants(&locked.schema, &current, &|place| !place.is_untagged) == locked.schema {
            return Ok(());
        }
        let reader = without_inherited(&locked.schema, &declared.reader_schema, &later);
        check_readable(&reader, &locked.schema, Strictness::Lossless)
    }

    /// Checks that the next version renames only variants that `version` has.
    fn check_renamed_variants(&self, version: u16, locked: &LockEntry, declared: &DeclaredVersion) -> Option<String> {
        let next = version.checked_add(1)?;
        let is_edited =
            declared.event.edited.iter().any(|&(edited, changed_in, _)| (edited, changed_in) == (version, next));
        let successor = self.declared.get(&next).filter(|_| is_edited)?;
        let name = find_unknown_variant(&locked.schema, &declared.writer_schema, &successor.writer_schema)?;
        Some(format!(
            "the changelog of `{}` does not match locked version {version}, which has no variant {name}\n\
             help: correct the name in the `#[changed(in = {next}, …)]` attribute of `{}`",
            self.event_type, declared.event.rust_path
        ))
    }

    /// Describes a change to the latest version, and suggests a new one.
    fn unversioned_change(&self, version: u16, locked: &LockEntry, declared: &DeclaredVersion) -> String {
        let (event_type, rust_path) = (self.event_type, declared.event.rust_path);
        let current = current_schema(locked, declared, version);
        let differences = diff(&locked.schema, &current).join("\n  ");
        let known = without_safe_variants(&locked.schema, &current, declared, version, &locked.examples);
        let is_compatible = check_readable(&locked.schema, &known, Strictness::Additive).is_ok();
        let next = version.saturating_add(1);
        let described = if is_compatible { &known } else { &current };
        let suggest = |is_compatible: bool| {
            suggest_changed_attribute(next, &locked.schema, described, &declared.reader_schema, is_compatible)
        };
        // An older reader waits at a new variant, but would silently miss a new field.
        let adds_fields = without_new_fields(&locked.schema, &known).is_some();
        let suggests_compatible = is_compatible && !adds_fields;
        let suggestion = suggest(suggests_compatible);
        let exception = suggest(is_compatible);
        let choice = if exception == suggestion {
            String::new()
        } else {
            format!(
                "\nnote: older releases then wait at the new events; after a rollback, those events wait until you \
                 roll forward, and other teams must upgrade their consumers first\n\
                 help: if every handler may miss the new fields, set `version = {next}` and add this instead\n  \
                 {exception}\n\
                 note: older releases and other teams then keep running, even after a rollback, but apply the new \
                 events without those fields and do not receive them again"
            )
        };
        let change = Compatibility::between(&locked.schema, &declared.writer_schema, &declared.reader_schema);
        format!(
            "`{event_type}` changed without a new version: `{rust_path}` no longer matches locked version \
             {version}\n  {differences}\n\
             help: assuming that Rust names and types match the JSON, set `version = {next}` and add\n  \
             {suggestion}{choice}\n\
             note: this change is {}",
            describe(change, suggests_compatible)
        )
    }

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
            let Err(field_path) = self.check_schema(version, locked, declared) else {
                problems.extend(self.check_renamed_variants(version, locked, declared));
                continue;
            };
            let pattern_help = self.find_respelling(version, locked).map_or_else(String::new, |(_, patterns)| {
                format!(
                    "\nhelp: if only the spelling of a pattern changed ({patterns}), run \
                     `OUTBOX_LOCK_ACCEPT={event_type} cargo test` instead"
                )
            });
            if version == latest {
                return problems.push(self.unversioned_change(version, locked, declared) + &pattern_help);
            }
            let differences = diff(&locked.schema, &current_schema(locked, declared, version)).join("\n  ");
            let rust_path = declared.event.rust_path;
            let provenance = if locked.from_changelog {
                "was reconstructed from an earlier changelog and may be wrong; if stored payloads match the current \
                 changelog, remove this version from the lock file, lock it again and restore its `\"examples\"`"
            } else {
                "is authoritative, because it was recorded while this version was the latest"
            };
            problems.push(format!(
                "the changelog of `{event_type}` does not match locked version {version}: stored payloads would not \
                 decode correctly{}\n  {differences}\n\
                 help: fix the `#[changed(…)]` attributes of `{rust_path}`; if a nested type changed, declare the \
                 change with a path for each field that uses the type, as in `renamed(lines.qty => quantity)`, or keep \
                 the old type under another name and use `retyped(field: OldType, with = path)`\n\
                 help: a new version lists its new fields in `added(…)`; a field that was added without a version \
                 needs its own serde default, even in `removed(…)`\n\
                 note: the locked schema {provenance}{pattern_help}",
                location(&field_path)
            ));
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
        let readers = (self.latest.compatible_version..latest).rev();
        let steps = readers.clone().skip(1).map(|reader| (reader, reader + 1));
        readers.map(|reader| (reader, latest)).chain(steps).find_map(|(reader, version)| {
            let writer = if version == latest { declared(version)? } else { deployed(version)? };
            let (field_path, differences) = match deployed(reader) {
                Some(schema) => {
                    // The deployed reader cannot be probed, so the latest struct stands in for it.
                    let examples: Vec<_> = file.versions.values().flat_map(|entry| entry.examples.clone()).collect();
                    let known = without_safe_variants(schema, writer, self.declared.get(&latest)?, latest, &examples);
                    (check_readable(schema, &known, Strictness::Additive).err()?, diff(schema, writer))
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

    /// Checks that a version after `last_locked` redacts the data that its predecessors do, under whichever name.
    fn check_new_version(&self, file: &LockFile, last_locked: u16) -> Option<String> {
        let (&version, latest) = self.declared.last_key_value()?;
        let earlier = file.versions.iter().filter(|(number, _)| (last_locked..version).contains(number));
        let fields: BTreeSet<_> =
            earlier.flat_map(|(&number, entry)| leaked_fields(self.descriptors, latest, number, entry)).collect();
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
                     help: lower `since` to {version}, and describe each later version with `#[changed(…)]`\n{}",
                    drop_help(event_type, oldest.saturating_sub(1))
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
                ..LockEntry::default()
            };
            file.versions.insert(number, entry);
            added.insert(number, compatibility);
        }
        added
    }
}
