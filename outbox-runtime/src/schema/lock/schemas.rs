//! Compares the locked schema of each version with the one that the code declares.
//!
//! Stored events have the schema that was locked for their version. The latest version is still being written, so its
//! schema must not change at all. An older one is rebuilt from the `#[changed]` attributes, and only has to read its
//! stored events without loss.

use std::collections::BTreeMap;

use super::{
    additions::{current_schema, own_schema, without_inherited},
    declared::DeclaredVersion,
    error::location,
    file::{LockEntry, LockFile},
    new_versions::unversioned_change,
    patterns::respell,
    values::keeps_values,
    variants::{find_unknown_variant, without_new_variants},
};
use crate::{
    event::{EventDescriptor, diff::diff},
    schema::compatibility::{Strictness, check_readable},
};

/// Checks the schemas in the lock file for one current or former name of an event type.
pub(super) struct SchemaChecker<'a> {
    pub(super) event_type: &'a str,
    pub(super) declared: &'a BTreeMap<u16, DeclaredVersion>,
    pub(super) latest: &'a EventDescriptor,
    /// The files of all names.
    pub(super) all_files: &'a [LockFile],
}

impl SchemaChecker<'_> {
    /// Reports each locked version that the code contradicts.
    pub(super) fn check(&self, file: &LockFile, problems: &mut Vec<String>) {
        let event_type = self.event_type;
        let latest = self.latest.latest_version;
        if let Some((&locked, _)) = file.versions.last_key_value().filter(|(locked, _)| **locked > latest) {
            return problems.push(format!(
                "`{event_type}` was lowered to version {latest}, but version {locked} is locked and may have stored \
                 events; restore it and revert the change in a new version {}",
                locked.saturating_add(1)
            ));
        }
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
                return problems.push(unversioned_change(event_type, version, locked, declared) + &pattern_help);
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
    }

    /// Replaces the locked patterns whose spelling has changed.
    pub(super) fn accept_patterns(&self, file: &mut LockFile, notes: &mut Vec<String>) {
        for (&version, locked) in &mut file.versions {
            if let Some((respelled, patterns)) = self.find_respelling(version, locked) {
                *locked = respelled;
                notes.push(format!("`{}` version {version} has new patterns: {patterns}", self.event_type));
            }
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
}
