//! Loads and saves the files of a lock directory.
//!
//! Developers review and merge these files, so an event type's file has sorted keys and one line for each sample value.
//! Tests run concurrently, so a file is replaced atomically. The format itself is in `event/lock_file.rs`.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU32, Ordering},
};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::{
    error::{conflict_problem, file_problem},
    git::has_conflict,
};
pub(super) use crate::event::lock_file::{LockEntry, Origin, RedactionRule, Sample, is_default};
use crate::{
    event::lock_file,
    schema::normalize::{normalize, sort_keys},
};

/// The subdirectory for the lock files of readers.
pub(super) const READERS: &str = "readers";

/// Keeps temporary file names unique within the process.
static NEXT_TEMP_ID: AtomicU32 = AtomicU32::new(0);

/// The lock file of one event type. A missing file is treated as empty.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct LockFile {
    pub(super) event_type: String,
    pub(super) path: PathBuf,
    /// The versions that must remain readable.
    pub(super) versions: BTreeMap<u16, LockEntry>,
    pub(super) dropped: BTreeMap<u16, LockEntry>,
}

impl LockFile {
    pub(super) fn empty(directory: &Path, event_type: &str) -> Self {
        let path = lock_file::path_of(directory, event_type);
        Self { event_type: event_type.to_owned(), path, versions: BTreeMap::new(), dropped: BTreeMap::new() }
    }

    pub(super) fn read(directory: &Path, event_type: &str) -> Result<Self, String> {
        let empty = Self::empty(directory, event_type);
        match read_text(&empty.path)? {
            Some(text) if has_conflict(&text) => Err(conflict_problem(&empty.path)),
            Some(text) => Self::parse(directory, event_type, &text),
            None => Ok(empty),
        }
    }

    pub(super) fn parse(directory: &Path, event_type: &str, text: &str) -> Result<Self, String> {
        let empty = Self::empty(directory, event_type);
        let entries = parse_entries(text).map_err(|error| file_problem(&empty.path, error))?;
        let (dropped, versions) = entries.into_iter().partition(|(_, entry)| entry.is_dropped);
        Ok(Self { versions, dropped, ..empty })
    }

    /// Returns all versions, starting with the dropped ones.
    pub(super) fn entries(&self) -> impl Iterator<Item = (&u16, &LockEntry)> {
        self.dropped.iter().chain(&self.versions)
    }

    /// Returns a version, even if it was dropped.
    pub(super) fn entry(&self, version: u16) -> Option<&LockEntry> {
        self.versions.get(&version).or_else(|| self.dropped.get(&version))
    }

    /// Replaces the file, or deletes it if it is empty.
    pub(super) fn write(&self) -> Result<(), String> {
        if self.entries().next().is_none() {
            return fs::remove_file(&self.path).map_err(|error| file_problem(&self.path, error));
        }
        // Format the outer object manually to keep the versions in numeric order.
        let mut versions = Vec::new();
        for (version, entry) in self.entries() {
            let schema = entry_text(entry).map_err(|error| file_problem(&self.path, error))?;
            versions.push(format!("  \"{version}\": {}", schema.replace('\n', "\n  ")));
        }
        write_text(&self.path, &format!("{{\n{}\n}}\n", versions.join(",\n")))
    }
}

fn entry_text(entry: &LockEntry) -> Result<String, serde_json::Error> {
    let text = serde_json::to_string_pretty(&sort_keys(serde_json::to_value(entry)?))?;
    let separator = if text == "{}" { "" } else { "," };
    let open = text.strip_suffix('}').unwrap_or_default().trim_end();
    let samples: Vec<_> = entry.samples.iter().map(sample_text).collect();
    Ok(format!("{open}{separator}\n  \"x-samples\": [\n    {}\n  ]\n}}", samples.join(",\n    ")))
}

/// Puts the payload and each value on one line.
fn sample_text(sample: &Sample) -> String {
    let values = sample.values.iter().map(|(version, value)| format!("\"v{version}\": {}", Value::from(value.clone())));
    let lines: Vec<_> =
        [format!("\"payload\": {}", sort_keys(sample.payload.clone()))].into_iter().chain(values).collect();
    format!("{{\n      {}\n    }}", lines.join(",\n      "))
}

/// Replaces a file atomically, so that concurrent tests never read a partial one.
pub(super) fn write_text(path: &Path, text: &str) -> Result<(), String> {
    let temp_id = NEXT_TEMP_ID.fetch_add(1, Ordering::Relaxed);
    let mut temp_path = path.as_os_str().to_owned();
    temp_path.push(format!(".{}-{temp_id}", std::process::id()));
    let written = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(&temp_path, text));
    written.and_then(|()| fs::rename(&temp_path, path)).map_err(|error| file_problem(path, error))
}

/// Makes a name safe for a file name, a shell and the list in `OUTBOX_LOCK_ACCEPT`.
pub(super) fn escape(name: &str) -> String {
    const UNSAFE: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'_').remove(b'-');
    utf8_percent_encode(name, UNSAFE).to_string()
}

/// Returns `None` if the file does not exist.
pub(super) fn read_text(path: &Path) -> Result<Option<String>, String> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some).map_err(|error| file_problem(path, error)),
    }
}

fn parse_entries(text: &str) -> Result<BTreeMap<u16, LockEntry>, serde_json::Error> {
    let mut versions = lock_file::parse(text)?;
    for entry in versions.values_mut() {
        // The file may have been edited, or written by a release that normalized less.
        entry.schema = normalize(entry.schema.take().try_into()?);
    }
    Ok(versions)
}

/// Returns the sorted names of the JSON files in `directory`, without their extension.
pub(super) fn list_json_files(directory: &Path) -> Result<Vec<String>, String> {
    match lock_file::list(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        result => result.map_err(|error| file_problem(directory, error)),
    }
}
