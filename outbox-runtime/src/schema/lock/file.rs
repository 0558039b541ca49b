//! Reading and writing of `<event type>.json`, which holds the schema, examples and samples of each version.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU32, Ordering},
};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::error::file_problem;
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
const ACCEPTED_KEY: &str = "x-accepted-changes";
const OPEN_ENUMS_KEY: &str = "x-open-enums";
const UNERASABLE_KEY: &str = "x-unerasable";
const SAMPLES_KEY: &str = "x-samples";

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
    pub(super) redaction: Option<Vec<RedactionRule>>,
    pub(super) samples: Vec<Sample>,
    /// Counts the accepted changes to values and redaction rules, which tells them apart from a regenerated file.
    pub(super) accepted: u32,
    /// The JSON Pointers of the enums that accepted unknown variants when this version was the latest.
    pub(super) open: Vec<String>,
    /// Whether the user has accepted that this version cannot be erased.
    pub(super) is_unerasable: bool,
}

/// The stored form of a [`Redaction`](crate::event::Redaction).
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum RedactionRule {
    Fields(Vec<String>),
    AllExcept(Vec<String>),
}

/// A payload and the values that it decodes to.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Sample {
    pub(super) payload: Value,
    /// The value as the payload's own version and as the next. `None` if decoding or upcasting fails.
    pub(super) values: BTreeMap<u16, Option<String>>,
}

impl Sample {
    fn from_fields(mut fields: Map<String, Value>) -> Result<Self, serde_json::Error> {
        let invalid = |problem| <serde_json::Error as serde::de::Error>::custom(format!("a sample has {problem}"));
        let payload = fields.remove("payload").ok_or_else(|| invalid("no `payload`"))?;
        let values = fields.into_iter().map(|(key, value)| {
            let version = key.strip_prefix('v').and_then(|number| number.parse().ok());
            Ok((version.ok_or_else(|| invalid("an unknown key"))?, serde_json::from_value(value)?))
        });
        Ok(Self { payload, values: values.collect::<Result<_, serde_json::Error>>()? })
    }

    /// Puts the payload and each value on one line.
    fn to_text(&self) -> String {
        let values =
            self.values.iter().map(|(version, value)| format!("\"v{version}\": {}", Value::from(value.clone())));
        let lines: Vec<_> =
            [format!("\"payload\": {}", sort_keys(self.payload.clone()))].into_iter().chain(values).collect();
        format!("{{\n      {}\n    }}", lines.join(",\n      "))
    }
}

fn take<T: serde::de::DeserializeOwned + Default>(
    keywords: &mut Map<String, Value>,
    key: &str,
) -> serde_json::Result<T> {
    keywords.remove(key).map_or_else(|| Ok(T::default()), serde_json::from_value)
}

impl LockEntry {
    pub(super) fn payloads(&self) -> &[Value] {
        if self.examples.is_empty() { self.generated.as_slice() } else { &self.examples }
    }

    /// Adds a sample without values for each payload that has none.
    pub(super) fn add_samples(&mut self, payloads: Vec<Value>) {
        for payload in payloads {
            if !self.samples.iter().any(|sample| sample.payload == payload) {
                self.samples.push(Sample { payload, values: BTreeMap::new() });
            }
        }
    }

    fn from_keywords(mut keywords: Map<String, Value>) -> Result<Self, serde_json::Error> {
        let examples = match keywords.remove(EXAMPLES_KEY) {
            Some(Value::Array(examples)) => examples,
            Some(_) => return Err(serde::de::Error::custom("`examples` must be an array of payloads")),
            None => Vec::new(),
        };
        let generated = keywords.remove(GENERATED_EXAMPLE_KEY);
        let from_changelog = keywords.remove(FROM_CHANGELOG_KEY) == Some(Value::Bool(true));
        let (descriptions, redaction) = (take(&mut keywords, DESCRIPTIONS_KEY)?, take(&mut keywords, REDACTION_KEY)?);
        let samples: Vec<_> = take(&mut keywords, SAMPLES_KEY)?;
        let samples = samples.into_iter().map(Sample::from_fields).collect::<Result<_, _>>()?;
        let (accepted, open) = (take(&mut keywords, ACCEPTED_KEY)?, take(&mut keywords, OPEN_ENUMS_KEY)?);
        let is_unerasable = take(&mut keywords, UNERASABLE_KEY)?;
        // The file may have been edited, or written by a release that normalized less.
        let schema = normalize(keywords.into());
        Ok(Self {
            schema,
            examples,
            generated,
            from_changelog,
            descriptions,
            redaction,
            samples,
            accepted,
            open,
            is_unerasable,
        })
    }

    fn to_text(&self) -> Result<String, serde_json::Error> {
        let mut keywords = self.schema.as_object().cloned().unwrap_or_default();
        if !self.examples.is_empty() {
            keywords.insert(EXAMPLES_KEY.into(), self.examples.clone().into());
        }
        if !self.descriptions.is_empty() {
            keywords.insert(DESCRIPTIONS_KEY.into(), self.descriptions.clone().into_iter().collect());
        }
        if let Some(rules) = &self.redaction {
            keywords.insert(REDACTION_KEY.into(), serde_json::to_value(rules)?);
        }
        if self.from_changelog {
            keywords.insert(FROM_CHANGELOG_KEY.into(), true.into());
        }
        if !self.open.is_empty() {
            keywords.insert(OPEN_ENUMS_KEY.into(), self.open.clone().into());
        }
        if self.is_unerasable {
            keywords.insert(UNERASABLE_KEY.into(), true.into());
        }
        if self.accepted > 0 {
            keywords.insert(ACCEPTED_KEY.into(), self.accepted.into());
        }
        keywords.extend(self.generated.clone().map(|payload| (GENERATED_EXAMPLE_KEY.to_owned(), payload)));
        let separator = if keywords.is_empty() { "" } else { "," };
        let text = serde_json::to_string_pretty(&sort_keys(keywords.into()))?;
        let open = text.strip_suffix('}').unwrap_or_default().trim_end();
        let samples: Vec<_> = self.samples.iter().map(Sample::to_text).collect();
        Ok(format!("{open}{separator}\n  \"{SAMPLES_KEY}\": [\n    {}\n  ]\n}}", samples.join(",\n    ")))
    }
}

/// The lock file of one event type. A missing file is treated as empty.
#[derive(Clone, Debug)]
pub(super) struct LockFile {
    pub(super) path: PathBuf,
    pub(super) versions: BTreeMap<u16, LockEntry>,
}

impl LockFile {
    pub(super) fn read(directory: &Path, event_type: &str) -> Result<Self, String> {
        let path = directory.join(format!("{event_type}.json"));
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Self { path, versions: BTreeMap::new() });
            }
            Err(error) => return Err(file_problem(&path, error)),
        };
        let versions = parse(&text).map_err(|error| file_problem(&path, error))?;
        Ok(Self { path, versions })
    }

    /// Replaces the file atomically, so that concurrent tests never read a partial file.
    pub(super) fn write(&self) -> Result<(), String> {
        // Format the outer object manually to keep the versions in numeric order.
        let mut versions = Vec::new();
        for (version, entry) in &self.versions {
            let schema = entry.to_text().map_err(|error| file_problem(&self.path, error))?;
            versions.push(format!("  \"{version}\": {}", schema.replace('\n', "\n  ")));
        }
        let text = format!("{{\n{}\n}}\n", versions.join(",\n"));
        let temp_id = NEXT_TEMP_ID.fetch_add(1, Ordering::Relaxed);
        let temp_path = self.path.with_extension(format!("json.{}-{temp_id}", std::process::id()));
        let written = self.path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(&temp_path, text));
        written.and_then(|()| fs::rename(&temp_path, &self.path)).map_err(|error| file_problem(&self.path, error))
    }
}

pub(super) fn parse(text: &str) -> Result<BTreeMap<u16, LockEntry>, serde_json::Error> {
    let versions: BTreeMap<u16, Map<String, Value>> = serde_json::from_str(text)?;
    versions.into_iter().map(|(version, schema)| Ok((version, LockEntry::from_keywords(schema)?))).collect()
}

/// Returns the event types that have a lock file, in sorted order.
pub(super) fn list_event_types(directory: &Path) -> Result<Vec<String>, String> {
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
