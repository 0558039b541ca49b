//! `schemas/<event type>.json`: each version's schema, and payloads to try.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU32, Ordering},
};

use serde_json::{Map, Value};

use super::problem::LockProblem;
use crate::schema::normalize::sorted;

/// Payloads that the user has given, by the keyword that JSON Schema has for it.
const EXAMPLES: &str = "examples";
/// A payload made from the schema. It is not tried any more once there are others.
const GENERATED: &str = "x-generated-example";
/// Files that this process has written: each begins under a name of its own.
static WRITTEN: AtomicU32 = AtomicU32::new(0);

/// The version was not the newest when it was locked.
const FROM_CHANGELOG: &str = "x-from-changelog";

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Locked {
    pub(super) schema: Value,
    pub(super) examples: Vec<Value>,
    pub(super) generated: Option<Value>,
    /// It is what the changelog said, not what was stored.
    pub(super) from_changelog: bool,
}

impl Locked {
    pub(super) fn payloads(&self) -> &[Value] {
        if self.examples.is_empty() { self.generated.as_slice() } else { &self.examples }
    }

    fn of(mut keywords: Map<String, Value>) -> Result<Self, serde_json::Error> {
        let examples = match keywords.remove(EXAMPLES) {
            Some(Value::Array(examples)) => examples,
            Some(_) => return Err(serde::de::Error::custom("`examples` is a list of payloads")),
            None => Vec::new(),
        };
        let generated = keywords.remove(GENERATED);
        let from_changelog = keywords.remove(FROM_CHANGELOG) == Some(Value::Bool(true));
        Ok(Self { schema: Value::Object(keywords), examples, generated, from_changelog })
    }

    fn to_value(&self) -> Value {
        let mut value = self.schema.clone();
        if let Value::Object(keywords) = &mut value {
            if !self.examples.is_empty() {
                keywords.insert(EXAMPLES.into(), self.examples.clone().into());
            }
            if self.from_changelog {
                keywords.insert(FROM_CHANGELOG.into(), true.into());
            }
            keywords.extend(self.generated.clone().map(|payload| (GENERATED.to_owned(), payload)));
        }
        value
    }
}

/// One file; empty if there is none yet.
#[derive(Clone, Debug)]
pub(super) struct LockFile {
    pub(super) path: PathBuf,
    pub(super) versions: BTreeMap<u16, Locked>,
}

impl LockFile {
    pub(super) fn read(directory: &Path, event_type: &str) -> Result<Self, LockProblem> {
        let path = directory.join(format!("{event_type}.json"));
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Self { path, versions: BTreeMap::new() });
            }
            Err(source) => return Err(LockProblem::File { path, source }),
        };
        match parse(&text) {
            Ok(versions) => Ok(Self { path, versions }),
            Err(source) => Err(LockProblem::File { path, source: source.into() }),
        }
    }

    /// All at once: a test that reads it meanwhile sees the old file or the new one.
    pub(super) fn write(&self) -> Result<(), LockProblem> {
        let failed = |source| LockProblem::File { path: self.path.clone(), source };
        // Version 10 stands behind version 9.
        let mut versions = Vec::new();
        for (version, locked) in &self.versions {
            let schema =
                serde_json::to_string_pretty(&sorted(locked.to_value())).map_err(|error| failed(error.into()))?;
            versions.push(format!("  \"{version}\": {}", schema.replace('\n', "\n  ")));
        }
        let text = format!("{{\n{}\n}}\n", versions.join(",\n"));
        let number = WRITTEN.fetch_add(1, Ordering::Relaxed);
        let unfinished = self.path.with_extension(format!("json.{}-{number}", std::process::id()));
        let written = self.path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(&unfinished, text));
        written.and_then(|()| fs::rename(&unfinished, &self.path)).map_err(failed)
    }
}

pub(super) fn parse(text: &str) -> Result<BTreeMap<u16, Locked>, serde_json::Error> {
    let versions: BTreeMap<u16, Map<String, Value>> = serde_json::from_str(text)?;
    versions.into_iter().map(|(version, schema)| Ok((version, Locked::of(schema)?))).collect()
}

/// The event types that have a file.
pub(super) fn types_in(directory: &Path) -> Result<Vec<String>, LockProblem> {
    let failed = |source| LockProblem::File { path: directory.to_owned(), source };
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(failed(error)),
    };
    let mut types = Vec::new();
    for entry in entries {
        let name = entry.map_err(failed)?.file_name();
        types.extend(name.to_str().and_then(|name| name.strip_suffix(".json")).map(str::to_owned));
    }
    types.sort_unstable();
    Ok(types)
}
