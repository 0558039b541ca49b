//! Replaces drafts, which are the parts of the lock files that a git revision does not have.

use std::{collections::BTreeMap, path::Path};

use super::{
    baseline::Baseline,
    declared::DeclaredVersion,
    decode::read,
    file::{LockEntry, LockFile, read_text},
    git::{conflict_sides, is_merged},
};
use crate::event::diff::diff;

/// Reads the revision to start from, and refuses one that would make permanent versions look like drafts.
pub(super) fn read_baseline(directory: &Path, revision: &str) -> Result<Baseline, String> {
    let baseline = Baseline::read(directory, revision)?;
    if baseline.files.is_empty() && baseline.aggregates.is_empty() && baseline.readers.is_empty() {
        return Err(format!(
            "cannot redo drafts: `{revision}` has no lock files in {}\n\
             help: correct the revision, or select another crate with `cargo test -p`; if nothing in this directory \
             was ever deployed, delete it and run `OUTBOX_LOCK=add cargo test`",
            directory.display()
        ));
    }
    if !is_merged(directory, revision) {
        return Err(format!(
            "cannot redo drafts: your branch is behind `{revision}`; run `git merge {revision}`, resolve the conflicts \
             in the code, and repeat this command"
        ));
    }
    Ok(baseline)
}

/// The last line of a conflict that a draft may have caused.
pub(super) fn redo_help(against: Option<&Baseline>) -> String {
    let revision = against.map_or("origin/main", |baseline| &baseline.revision);
    format!(
        "\nhelp: if you changed a draft that was never merged or deployed, run \
         `OUTBOX_LOCK_REDO={revision} cargo test` instead"
    )
}

/// The lock files of one event type in the working tree. A file with merge conflicts counts as two.
pub(super) struct Drafts<'a> {
    baseline: &'a Baseline,
    files: Vec<LockFile>,
}

impl<'a> Drafts<'a> {
    pub(super) fn read(directory: &Path, names: &[&str], baseline: &'a Baseline) -> Result<Self, String> {
        let mut files = Vec::new();
        for name in names {
            let file_name = format!("{name}.json");
            let Some(text) = read_text(&directory.join(&file_name))? else { continue };
            for side in conflict_sides(directory, &file_name, &text) {
                files.push(LockFile::parse(directory, name, &side).map_err(|problem| {
                    format!("{problem}\nhelp: copy any examples that you need, delete the file and repeat this command")
                })?);
            }
        }
        Ok(Self { baseline, files })
    }

    /// Copies the handwritten examples to the `restored` files, or to the versions that are about to be locked.
    pub(super) fn keep_examples(&self, restored: &mut [LockFile], declared: &mut BTreeMap<u16, DeclaredVersion>) {
        let latest = declared.keys().next_back().copied().unwrap_or_default();
        for (event_type, version, draft) in self.entries() {
            let file = restored.iter_mut().find(|file| file.event_type == event_type);
            let mut locked = file.and_then(|file| file.versions.get_mut(&version));
            for example in &draft.examples {
                let target = match &mut locked {
                    Some(locked) if locked.examples.contains(example) => continue,
                    Some(locked) if locked.schema == draft.schema && version < latest => {
                        locked.examples.push(example.clone());
                        continue;
                    }
                    // Another branch may have taken the draft's number.
                    Some(_) => latest,
                    None => version.min(latest),
                };
                if let Some(reader) = declared.get_mut(&target)
                    && !reader.examples.contains(example)
                    && read(reader, target, example).is_ok()
                {
                    reader.examples.push(example.clone());
                }
            }
        }
    }

    /// Returns a note for each draft and example that the `redone` files do not have.
    pub(super) fn list_discarded(&self, redone: &[LockFile]) -> Vec<String> {
        let mut notes = Vec::new();
        for (event_type, version, draft) in self.entries() {
            let entry = redone.iter().find(|file| file.event_type == event_type).and_then(|file| file.entry(version));
            let subject = format!("`{event_type}` version {version}");
            match entry {
                None => notes.push(format!("discarded the draft of {subject}")),
                Some(entry) if entry.schema != draft.schema => {
                    let differences = diff(&draft.schema, &entry.schema).join("\n  ");
                    notes.push(format!("discarded the unmerged schema of {subject}\n  {differences}"));
                }
                Some(entry) if entry != draft => {
                    notes.push(format!("discarded the unmerged values and acceptances of {subject}"));
                }
                Some(_) => {}
            }
            for example in &draft.examples {
                if !redone.iter().flat_map(LockFile::entries).any(|(_, entry)| entry.examples.contains(example)) {
                    notes.push(format!("discarded an example of {subject} that no longer decodes: {example}"));
                }
            }
        }
        notes
    }

    /// Returns the entries that differ from those of the revision.
    fn entries(&self) -> impl Iterator<Item = (&str, u16, &LockEntry)> {
        self.files.iter().flat_map(|file| {
            let base = self.baseline.files.get(&file.event_type);
            let entries = file.entries().map(|(version, entry)| (file.event_type.as_str(), *version, entry));
            entries.filter(move |(_, version, entry)| base.and_then(|base| base.entry(*version)) != Some(entry))
        })
    }
}
