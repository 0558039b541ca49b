//! The format of an event type's lock file, `<event type>.json`.
//!
//! The schema lock writes these files, and the command line reads them to validate and redact payloads. The feature
//! `schema-lock` compiles additional code for every event, so a service that embeds the command line must not need it.
//! The format is therefore defined here. It is not a stable API.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

/// One version in a lock file: its JSON Schema, with additional keywords.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct LockEntry {
    #[serde(flatten)]
    pub schema: Value,
    /// The examples that the user has provided.
    #[serde(skip_serializing_if = "is_default")]
    pub examples: Vec<Value>,
    /// A generated example, which is used only if the user provides none.
    #[serde(rename = "x-generated-example", deserialize_with = "present", skip_serializing_if = "is_default")]
    pub generated: Option<Value>,
    /// Whether the schema was reconstructed from the changelog because a newer version existed when it was locked. Such
    /// a schema may not match the stored payloads.
    #[serde(rename = "x-from-changelog", skip_serializing_if = "is_default")]
    pub from_changelog: bool,
    /// Descriptions by the JSON Pointer of their subschema.
    #[serde(rename = "x-descriptions", skip_serializing_if = "is_default")]
    pub descriptions: BTreeMap<String, String>,
    /// The redaction rules, which the CLI interprets. `None` if they are unknown.
    #[serde(rename = "x-redact", skip_serializing_if = "is_default")]
    pub redaction: Option<Vec<RedactionRule>>,
    /// The schema lock writes these last, in a more compact layout.
    #[serde(rename = "x-samples", skip_serializing)]
    pub samples: Vec<Sample>,
    /// Counts the accepted changes to values, patterns and redaction rules, which a regenerated file lacks.
    #[serde(rename = "x-accepted-changes", skip_serializing_if = "is_default")]
    pub accepted: u32,
    /// Whether the user has accepted that this version can no longer be read.
    #[serde(rename = "x-dropped", skip_serializing_if = "is_default")]
    pub is_dropped: bool,
    /// Whether the user has accepted that this version cannot be erased.
    #[serde(rename = "x-unerasable", skip_serializing_if = "is_default")]
    pub is_unerasable: bool,
    /// The paths of the ordered maps whose loss of order the user has accepted.
    #[serde(rename = "x-ordered-maps", skip_serializing_if = "is_default")]
    pub ordered_maps: BTreeSet<String>,
    /// Only the file's last version is kept up to date.
    #[serde(rename = "x-origin", skip_serializing_if = "is_default")]
    pub origin: Origin,
}

impl LockEntry {
    /// Returns the examples, or else the generated one.
    pub fn payloads(&self) -> &[Value] {
        if self.examples.is_empty() { self.generated.as_slice() } else { &self.examples }
    }

    /// Returns whether the version had a `redact` list when the file was written.
    pub fn is_sensitive(&self) -> bool {
        // A version without a struct hides everything, even if it has no sensitive field.
        self.redaction.iter().flatten().any(|rule| *rule != RedactionRule::AllExcept(Vec::new()))
    }

    /// Adds a sample without values for each payload that has none.
    pub fn add_samples(&mut self, payloads: Vec<Value>) {
        for payload in payloads {
            if !self.samples.iter().any(|sample| sample.payload == payload) {
                self.samples.push(Sample { payload, values: BTreeMap::new() });
            }
        }
    }
}

/// The facts about an event's declaration that the contract checks of other programs need.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct Origin {
    /// The crate that declares the struct.
    #[serde(rename = "crate")]
    pub crate_name: String,
    /// Whether an aggregate in the program that wrote the file emits the struct.
    #[serde(rename = "emitted", skip_serializing_if = "is_default")]
    pub is_emitted: bool,
    /// Whether the event is withheld from brokers.
    #[serde(rename = "local", skip_serializing_if = "is_default")]
    pub is_local: bool,
    /// The oldest version whose readers can read the latest one, if they differ.
    #[serde(rename = "compatible-with", skip_serializing_if = "is_default")]
    pub compatible: Option<u16>,
    /// The current event type, in the file of a former one.
    #[serde(rename = "renamed-to", skip_serializing_if = "is_default")]
    pub renamed_to: Option<String>,
}

/// The stored form of a `Redaction`.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum RedactionRule {
    Fields(Vec<String>),
    AllExcept(Vec<String>),
}

/// A payload and the values that it decodes to.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(try_from = "Map<String, Value>")]
pub struct Sample {
    pub payload: Value,
    /// The value as the payload's own version and as the next. `None` if decoding or upcasting fails.
    pub values: BTreeMap<u16, Option<String>>,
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

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Keeps `null`, which is the payload of a unit struct.
fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Value>, D::Error> {
    Value::deserialize(deserializer).map(Some)
}

/// Returns the path of the lock file of `event_type`.
pub fn path_of(directory: &Path, event_type: &str) -> PathBuf {
    directory.join(format!("{event_type}.json"))
}

/// Returns the sorted names of the JSON files in `directory`, without their extension.
///
/// # Errors
/// Fails if the directory is missing or cannot be read.
pub fn list(directory: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        names.extend(name.to_str().and_then(|name| name.strip_suffix(".json")).map(str::to_owned));
    }
    names.sort_unstable();
    Ok(names)
}

/// Returns the versions in the `text` of a lock file, including the dropped ones.
///
/// # Errors
/// Fails if the text is not a lock file.
pub fn parse(text: &str) -> Result<BTreeMap<u16, LockEntry>, serde_json::Error> {
    serde_json::from_str(text)
}
