//! Reading and writing of `<event type>.json`, which holds the schema and example payloads of each version.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU32, Ordering},
};

use serde_json::{Map, Value};

use super::error::LockProblem;
use crate::schema::{
    descriptions::Descriptions,
    normalize::{normalize, sort_keys},
};

/// The standard JSON Schema keyword, used for examples provided by the user.
const EXAMPLES_KEY: &str = "examples";
/// Holds a generated example, which is used only if the user provides none.
const GENERATED_EXAMPLE_KEY: &str = "x-generated-example";
const FROM_CHANGELOG_KEY: &str = "x-from-changelog";
const DESCRIPTIONS_KEY: &str = "x-descriptions";
const REDACTION_KEY: &str = "x-redact";

/// Keeps temporary file names unique within the process.
static NEXT_TEMP_ID: AtomicU32 = AtomicU32::new(0);

/// One version in a lock file.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct LockEntry {
    pub(super) schema: Value,
    pub(super) examples: Vec<Value>,
    pub(super) generated: Option<Value>,
    /// Whether the schema was reconstructed from the changelog because a newer version existed when it was locked. Such
    /// a schema may not match the stored payloads.
    pub(super) from_changelog: bool,
    pub(super) descriptions: Descriptions,
    /// The redaction rules, which the CLI interprets. `None` if they are unknown.
    pub(super) redaction: Option<Value>,
}

impl LockEntry {
    pub(super) fn payloads(&self) -> &[Value] {
        if self.examples.is_empty() { self.generated.as_slice() } else { &self.examples }
    }

    fn from_keywords(mut keywords: Map<String, Value>) -> Result<Self, serde_json::Error> {
        let examples = match keywords.remove(EXAMPLES_KEY) {
            Some(Value::Array(examples)) => examples,
            Some(_) => return Err(serde::de::Error::custom("`examples` must be an array of payloads")),
            None => Vec::new(),
        };
        let generated = keywords.remove(GENERATED_EXAMPLE_KEY);
        let from_changelog = keywords.remove(FROM_CHANGELOG_KEY) == Some(Value::Bool(true));
        let descriptions: Descriptions =
            keywords.remove(DESCRIPTIONS_KEY).map(serde_json::from_value).transpose()?.unwrap_or_default();
        let redaction = keywords.remove(REDACTION_KEY);
        // The file may have been edited, or written by a release that normalized less.
        let schema = normalize(keywords.into());
        Ok(Self { schema, examples, generated, from_changelog, descriptions, redaction })
    }

    fn to_value(&self) -> Value {
        let mut value = self.schema.clone();
        if let Value::Object(keywords) = &mut value {
            if !self.examples.is_empty() {
                keywords.insert(EXAMPLES_KEY.into(), self.examples.clone().into());
            }
            if !self.descriptions.is_empty() {
                keywords.insert(DESCRIPTIONS_KEY.into(), self.descriptions.clone().into_iter().collect());
            }
            keywords.extend(self.redaction.clone().map(|rules| (REDACTION_KEY.to_owned(), rules)));
            if self.from_changelog {
                keywords.insert(FROM_CHANGELOG_KEY.into(), true.into());
            }
            keywords.extend(self.generated.clone().map(|payload| (GENERATED_EXAMPLE_KEY.to_owned(), payload)));
        }
        value
    }
}

/// The lock file of one event type. A missing file is treated as empty.
#[derive(Clone, Debug)]
pub(super) struct LockFile {
    pub(super) path: PathBuf,
    pub(super) versions: BTreeMap<u16, LockEntry>,
}

impl LockFile {
    pub(super) fn read(directory: &Path, event_type: &str) -> Result<Self, LockProblem> {
        let path = directory.join(format!("{event_type}.json"));
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Self { path, versions: BTreeMap::new() });
            }
            Err(source) => return Err(LockProblem::Io { path, source }),
        };
        match parse(&text) {
            Ok(versions) => Ok(Self { path, versions }),
            Err(source) => Err(LockProblem::Io { path, source: source.into() }),
        }
    }

    /// Replaces the file atomically, so that concurrent tests never read a partial file.
    pub(super) fn write(&self) -> Result<(), LockProblem> {
        let io_error = |source| LockProblem::Io { path: self.path.clone(), source };
        // Format the outer object manually to keep the versions in numeric order.
        let mut versions = Vec::new();
        for (version, entry) in &self.versions {
            let schema =
                serde_json::to_string_pretty(&sort_keys(entry.to_value())).map_err(|error| io_error(error.into()))?;
            versions.push(format!("  \"{version}\": {}", schema.replace('\n', "\n  ")));
        }
        let text = format!("{{\n{}\n}}\n", versions.join(",\n"));
        let temp_id = NEXT_TEMP_ID.fetch_add(1, Ordering::Relaxed);
        let temp_path = self.path.with_extension(format!("json.{}-{temp_id}", std::process::id()));
        let written = self.path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(&temp_path, text));
        written.and_then(|()| fs::rename(&temp_path, &self.path)).map_err(io_error)
    }
}

pub(super) fn parse(text: &str) -> Result<BTreeMap<u16, LockEntry>, serde_json::Error> {
    let versions: BTreeMap<u16, Map<String, Value>> = serde_json::from_str(text)?;
    versions.into_iter().map(|(version, schema)| Ok((version, LockEntry::from_keywords(schema)?))).collect()
}

/// Returns the event types that have a lock file, in sorted order.
pub(super) fn list_event_types(directory: &Path) -> Result<Vec<String>, LockProblem> {
    let io_error = |source| LockProblem::Io { path: directory.to_owned(), source };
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
