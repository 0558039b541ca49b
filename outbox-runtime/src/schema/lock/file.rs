//! Reading and writing of `<event type>.json`, which holds the schema, examples and samples of each version.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU32, Ordering},
};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

use super::{
    error::{conflict_problem, file_problem},
    git::has_conflict,
};
use crate::{
    event::{EventDescriptor, emitted_structs},
    schema::{
        descriptions::Descriptions,
        normalize::{normalize, sort_keys},
    },
};

/// The subdirectory for the lock files of readers.
pub(super) const READERS: &str = "readers";

/// Keeps temporary file names unique within the process.
static NEXT_TEMP_ID: AtomicU32 = AtomicU32::new(0);

/// One version in a lock file: its JSON Schema, with additional keywords.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct LockEntry {
    #[serde(flatten)]
    pub(super) schema: Value,
    /// The examples that the user has provided.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) examples: Vec<Value>,
    /// A generated example, which is used only if the user provides none.
    #[serde(rename = "x-generated-example", deserialize_with = "present", skip_serializing_if = "is_default")]
    pub(super) generated: Option<Value>,
    /// Whether the schema was reconstructed from the changelog because a newer version existed when it was locked. Such
    /// a schema may not match the stored payloads.
    #[serde(rename = "x-from-changelog", skip_serializing_if = "is_default")]
    pub(super) from_changelog: bool,
    #[serde(rename = "x-descriptions", skip_serializing_if = "is_default")]
    pub(super) descriptions: Descriptions,
    /// The redaction rules, which the CLI interprets. `None` if they are unknown.
    #[serde(rename = "x-redact", skip_serializing_if = "is_default")]
    pub(super) redaction: Option<Vec<RedactionRule>>,
    /// `to_text` writes these last, in a more compact layout.
    #[serde(rename = "x-samples", skip_serializing)]
    pub(super) samples: Vec<Sample>,
    /// Counts the accepted changes to values, patterns and redaction rules, which a regenerated file lacks.
    #[serde(rename = "x-accepted-changes", skip_serializing_if = "is_default")]
    pub(super) accepted: u32,
    /// Whether the user has accepted that this version can no longer be read.
    #[serde(rename = "x-dropped", skip_serializing_if = "is_default")]
    pub(super) is_dropped: bool,
    /// Whether the user has accepted that this version cannot be erased.
    #[serde(rename = "x-unerasable", skip_serializing_if = "is_default")]
    pub(super) is_unerasable: bool,
    /// The paths of the ordered maps whose loss of order the user has accepted.
    #[serde(rename = "x-ordered-maps", skip_serializing_if = "is_default")]
    pub(super) ordered_maps: BTreeSet<String>,
    /// Only the file's last version is kept up to date.
    #[serde(rename = "x-origin", skip_serializing_if = "is_default")]
    pub(super) origin: Origin,
}

/// The facts about an event's declaration that the contract checks of other programs need.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Origin {
    /// The crate that declares the struct.
    #[serde(rename = "crate")]
    pub(super) crate_name: String,
    /// Whether an aggregate in the program that wrote the file emits the struct.
    #[serde(rename = "emitted", skip_serializing_if = "is_default")]
    pub(super) is_emitted: bool,
    /// Whether the event is withheld from brokers.
    #[serde(rename = "local", skip_serializing_if = "is_default")]
    pub(super) is_local: bool,
    /// The oldest version whose readers can read the latest one, if they differ.
    #[serde(rename = "compatible-with", skip_serializing_if = "is_default")]
    pub(super) compatible: Option<u16>,
    /// The current event type, in the file of a former one.
    #[serde(rename = "renamed-to", skip_serializing_if = "is_default")]
    pub(super) renamed_to: Option<String>,
}

impl Origin {
    /// Describes `event` for the file of `event_type`, which is its current or a former name.
    pub(super) fn of(event: &EventDescriptor, event_type: &str) -> Self {
        let type_name = event.type_names.last().map(|name| name());
        Self {
            crate_name: event.rust_path.split("::").next().unwrap_or_default().to_owned(),
            is_emitted: emitted_structs().any(|(_, emitted)| Some(emitted) == type_name),
            is_local: event.local,
            compatible: (event.compatible_version < event.latest_version).then_some(event.compatible_version),
            renamed_to: (event.event_type != event_type).then(|| event.event_type.to_owned()),
        }
    }
}

pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Keeps `null`, which is the payload of a unit struct.
fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Value>, D::Error> {
    Value::deserialize(deserializer).map(Some)
}

/// The stored form of a `Redaction`.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum RedactionRule {
    Fields(Vec<String>),
    AllExcept(Vec<String>),
}

/// A payload and the values that it decodes to.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(try_from = "Map<String, Value>")]
pub(super) struct Sample {
    pub(super) payload: Value,
    /// The value as the payload's own version and as the next. `None` if decoding or upcasting fails.
    pub(super) values: BTreeMap<u16, Option<String>>,
}

impl TryFrom<Map<String, Value>> for Sample {
    type Error = serde_json::Error;

    fn try_from(mut fields: Map<String, Value>) -> Result<Self, serde_json::Error> {
        let invalid = |problem| <serde_json::Error as serde::de::Error>::custom(format!("a sample has {problem}"));
        let payload = fields.remove("payload").ok_or_else(|| invalid("no `payload`"))?;
        let values = fields.into_iter().map(|(key, value)| {
            let version = key.strip_prefix('v').and_then(|number| number.parse().ok());
            Ok((version.ok_or_else(|| invalid("an unknown key"))?, serde_json::from_value(value)?))
        });
        Ok(Self { payload, values: values.collect::<Result<_, serde_json::Error>>()? })
    }
}

impl Sample {
    /// Puts the payload and each value on one line.
    fn to_text(&self) -> String {
        let values =
            self.values.iter().map(|(version, value)| format!("\"v{version}\": {}", Value::from(value.clone())));
        let lines: Vec<_> =
            [format!("\"payload\": {}", sort_keys(self.payload.clone()))].into_iter().chain(values).collect();
        format!("{{\n      {}\n    }}", lines.join(",\n      "))
    }
}

impl LockEntry {
    pub(super) fn payloads(&self) -> &[Value] {
        if self.examples.is_empty() { self.generated.as_slice() } else { &self.examples }
    }

    /// Returns whether the version had a `redact` list when the file was written.
    pub(super) fn is_sensitive(&self) -> bool {
        // A version without a struct hides everything, even if it has no sensitive field.
        self.redaction.iter().flatten().any(|rule| *rule != RedactionRule::AllExcept(Vec::new()))
    }

    /// Adds a sample without values for each payload that has none.
    pub(super) fn add_samples(&mut self, payloads: Vec<Value>) {
        for payload in payloads {
            if !self.samples.iter().any(|sample| sample.payload == payload) {
                self.samples.push(Sample { payload, values: BTreeMap::new() });
            }
        }
    }

    fn to_text(&self) -> Result<String, serde_json::Error> {
        let text = serde_json::to_string_pretty(&sort_keys(serde_json::to_value(self)?))?;
        let separator = if text == "{}" { "" } else { "," };
        let open = text.strip_suffix('}').unwrap_or_default().trim_end();
        let samples: Vec<_> = self.samples.iter().map(Sample::to_text).collect();
        Ok(format!("{open}{separator}\n  \"x-samples\": [\n    {}\n  ]\n}}", samples.join(",\n    ")))
    }
}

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
        let path = directory.join(format!("{event_type}.json"));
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
            let schema = entry.to_text().map_err(|error| file_problem(&self.path, error))?;
            versions.push(format!("  \"{version}\": {}", schema.replace('\n', "\n  ")));
        }
        write_text(&self.path, &format!("{{\n{}\n}}\n", versions.join(",\n")))
    }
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
    let mut versions: BTreeMap<u16, LockEntry> = serde_json::from_str(text)?;
    for entry in versions.values_mut() {
        // The file may have been edited, or written by a release that normalized less.
        entry.schema = normalize(entry.schema.take().try_into()?);
    }
    Ok(versions)
}

/// Returns the event types that have a lock file, in sorted order.
pub(super) fn list_event_types(directory: &Path) -> Result<Vec<String>, String> {
    list_json_files(directory)
}

/// Returns the sorted names of the JSON files in `directory`, without their extension.
pub(super) fn list_json_files(directory: &Path) -> Result<Vec<String>, String> {
    let io_error = |error: io::Error| file_problem(directory, error);
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(io_error(error)),
    };
    let mut types = Vec::new();
    for entry in entries {
        let name = entry.map_err(io_error)?.file_name();
        types.extend(name.to_str().and_then(|name| name.strip_suffix(".json")).map(str::to_owned));
    }
    types.sort_unstable();
    Ok(types)
}
