//! The lock files of a git revision, whose versions are permanent.
//!
//! Once a version is merged, stored events may have it, so a merged lock file may only grow. A version on a branch is
//! still a draft that can be replaced. The files do not mark drafts, because only git records which versions were
//! merged.

use std::{collections::BTreeMap, path::Path};

use super::{
    aggregates,
    file::{LockEntry, LockFile, READERS},
    git::read_directory,
    metadata::revealed_fields,
    patterns::respell,
};
use crate::schema::value::{Node, find_difference};

pub(super) struct Baseline {
    pub(super) revision: String,
    /// The files by event type.
    pub(super) files: BTreeMap<String, LockFile>,
    /// The text of the file of aggregate names.
    pub(super) aggregates: String,
    /// The texts of the files of readers, by file name.
    pub(super) readers: BTreeMap<String, String>,
}

impl Baseline {
    pub(super) fn read(directory: &Path, revision: &str) -> Result<Self, String> {
        let failed = |message: String| format!("failed to read the lock files of `{revision}`: {message}");
        let mut texts = read_directory(directory, revision).map_err(failed)?;
        let aggregates = texts.remove(aggregates::FILE_NAME).unwrap_or_default();
        let mut files = BTreeMap::new();
        for (name, text) in texts {
            let Some(event_type) = name.strip_suffix(".json") else { continue };
            files.insert(event_type.to_owned(), LockFile::parse(directory, event_type, &text).map_err(failed)?);
        }
        let readers = read_directory(&directory.join(READERS), revision).map_err(failed)?;
        Ok(Self { revision: revision.to_owned(), files, aggregates, readers })
    }

    /// Reports the versions of this revision that `current` has removed or modified.
    pub(super) fn check(&self, current: &LockFile) -> Vec<String> {
        let Self { revision, files, .. } = self;
        let event_type = &current.event_type;
        let Some(base) = files.get(event_type) else { return Vec::new() };
        let problems = base.entries().filter_map(|(&version, locked)| {
            let problem = match current.entry(version) {
                None => format!("is locked in `{revision}` but missing from the working tree"),
                Some(entry) if is_preserved(locked, entry, || has_samples(base, current, version)) => return None,
                Some(_) => format!("differs from its lock in `{revision}`"),
            };
            Some(format!(
                "`{event_type}` version {version} {problem}\n\
                 help: merged versions are permanent; merge that revision if your branch is behind it, and restore its \
                 lock with `OUTBOX_LOCK_REDO={revision} cargo test`"
            ))
        });
        problems.collect()
    }
}

/// Returns whether `entry` preserves the schema, examples, samples and redaction rules of `locked`.
fn is_preserved(locked: &LockEntry, entry: &LockEntry, has_samples: impl Fn() -> bool) -> bool {
    let is_accepted = entry.accepted > locked.accepted;
    let schema = if is_accepted { respell(&locked.schema, &entry.schema).0 } else { locked.schema.clone() };
    let has_schema = schema == entry.schema;
    // A schema reconstructed from the changelog may be replaced, because the changelog may have been wrong.
    let is_reconstructed = locked.from_changelog && entry.from_changelog;
    let is_redacted = revealed_fields(locked.redaction.as_deref().unwrap_or_default(), entry).is_empty();
    (is_reconstructed || (has_schema && locked.generated == entry.generated))
        && locked.examples.iter().all(|payload| entry.examples.contains(payload))
        && (is_accepted || ((!has_schema || has_samples()) && is_redacted))
}

/// Returns whether the samples of `version` have kept their values, which may have gained fields.
fn has_samples(base: &LockFile, current: &LockFile, version: u16) -> bool {
    value_pairs(base, current, version).is_some_and(|by_reader| {
        by_reader.into_iter().all(|(reader, mut pairs)| {
            if pairs.iter().all(|(old, new)| old == new) {
                return true;
            }
            // The reader's own samples tell a renamed variant from an upcaster that chooses another one.
            let own = value_pairs(base, current, reader).and_then(|mut own| own.remove(&reader));
            pairs.extend(own.filter(|own| find_difference(own).is_none()).unwrap_or_default());
            find_difference(&pairs).is_none()
        })
    })
}

/// Pairs the old and new values of the samples of `version`, by reader. Returns `None` if one has been removed.
fn value_pairs(base: &LockFile, current: &LockFile, version: u16) -> Option<BTreeMap<u16, Vec<(Node, Node)>>> {
    let mut pairs = BTreeMap::<_, Vec<_>>::new();
    for old in &base.entry(version)?.samples {
        let new = current.entry(version)?.samples.iter().find(|new| new.payload == old.payload)?;
        for (reader, value) in &old.values {
            let Some(value) = value else { continue };
            pairs
                .entry(*reader)
                .or_default()
                .push((Node::parse(value), Node::parse(new.values.get(reader)?.as_ref()?)));
        }
    }
    Some(pairs)
}
