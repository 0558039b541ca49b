//! Runs the checks of one event type in order, and brings its lock files up to date in memory.
//!
//! One mistake in an event usually fails several checks, of which only the first names the cause. Payloads and values
//! are therefore checked only if the schemas match. A renamed type has a file for each of its names, and all are
//! checked against the same code.

use std::collections::BTreeMap;

use super::{
    compatible::check_compatible_version,
    declared::DeclaredVersion,
    dropped::{check_deleted, check_reuse, drop_versions},
    examples::{add_examples, check_payloads},
    file::{LockEntry, LockFile},
    findings::Findings,
    metadata::{check_new_version, refresh_metadata},
    new_versions::{AddedVersions, add_versions, describe, note_added_versions},
    schemas::SchemaChecker,
    values::ValueChecker,
};
use crate::event::{EventDescriptor, INVALID_CHANGE};

/// The `SchemaLock` settings for one event type.
#[derive(Clone, Copy, Default)]
pub(super) struct LockOptions {
    pub(super) add_missing: bool,
    pub(super) is_accepted: bool,
    /// The highest version that may be dropped, or 0.
    pub(super) last_expired: u16,
    pub(super) allow_missing_upcasters: bool,
}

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

impl FileChecker<'_> {
    /// Checks `file`, and adds the versions, samples and metadata that it lacks.
    fn update(&self, file: &mut LockFile, findings: &mut Findings) {
        let Self { event_type, descriptors, declared, latest, options, all_files } = *self;
        let Findings { conflicts: problems, omissions, notes } = findings;
        let schemas = SchemaChecker { event_type, declared, latest, all_files };
        if options.is_accepted {
            schemas.accept_patterns(file, notes);
        }
        let current = all_files.iter().find(|file| file.event_type == latest.event_type);
        let last_locked = current.and_then(|file| file.versions.keys().next_back().copied()).unwrap_or(0);
        let stored = file.versions.clone();
        let count = problems.len();
        let mut added = AddedVersions::new();
        // Add examples before checking, because they may be the ones that a version lacks.
        if event_type == latest.event_type && options.add_missing {
            add_examples(file, declared);
        }
        schemas.check(file, problems);
        if problems.len() == count {
            check_payloads(latest, options.allow_missing_upcasters, file, problems);
        }
        if event_type == latest.event_type {
            problems.extend(check_compatible_version(latest, declared, file));
            added = add_versions(latest, declared, file);
            note_added_versions(latest, &added, notes);
        }
        if problems.len() == count {
            let is_accepted = options.is_accepted;
            ValueChecker { event_type, declared, is_accepted, last_locked, problems, notes }.check(file);
            let leak = check_new_version(descriptors, declared, file, last_locked).filter(|_| !is_accepted);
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
            check_payloads(latest, options.allow_missing_upcasters, file, omissions);
        }
    }
}
