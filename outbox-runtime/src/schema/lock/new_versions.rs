//! Adds new versions to a lock file, and explains their consequences.
//!
//! A developer who changes an event must decide how to declare the change, and what to deploy first. The lock knows
//! the schemas before and after. It therefore suggests the attribute for a change that has no version yet, and reports
//! whether an added version breaks consumers.

use std::collections::BTreeMap;

use super::{
    additions::current_schema,
    declared::DeclaredVersion,
    file::{LockEntry, LockFile},
    variants::without_safe_variants,
};
use crate::{
    event::{EventDescriptor, diff::diff},
    schema::{
        compatibility::{Compatibility, Strictness, check_readable},
        pairing::without_new_fields,
        suggest::suggest_changed_attribute,
    },
};

/// The versions that a check adds, each with its compatibility if it has a predecessor.
pub(super) type AddedVersions = BTreeMap<u16, Option<Compatibility>>;

/// Adds the declared versions that `file` lacks, without samples.
pub(super) fn add_versions(
    latest: &EventDescriptor,
    declared: &BTreeMap<u16, DeclaredVersion>,
    file: &mut LockFile,
) -> AddedVersions {
    let mut added = AddedVersions::new();
    for (&number, DeclaredVersion { writer_schema, reader_schema, examples, .. }) in declared {
        if file.versions.contains_key(&number) {
            continue;
        }
        let previous = file.versions.get(&(number - 1));
        let compatibility = previous.map(|old| Compatibility::between(&old.schema, writer_schema, reader_schema));
        let entry = LockEntry {
            schema: writer_schema.clone(),
            examples: examples.clone(),
            from_changelog: number < latest.latest_version,
            ..LockEntry::default()
        };
        file.versions.insert(number, entry);
        added.insert(number, compatibility);
    }
    added
}

pub(super) fn note_added_versions(latest: &EventDescriptor, added: &AddedVersions, notes: &mut Vec<String>) {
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

pub(super) fn describe(change: Compatibility, is_compatible: bool) -> String {
    if is_compatible && change.breaks_consumers {
        "compatible: older consumers wait only at a new variant, unless they have a fallback; those in other languages \
         may reject it"
            .to_owned()
    } else {
        change.to_string()
    }
}

/// Describes a change to the latest version, and suggests a new one.
pub(super) fn unversioned_change(
    event_type: &str,
    version: u16,
    locked: &LockEntry,
    declared: &DeclaredVersion,
) -> String {
    let rust_path = declared.event.rust_path;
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
