//! Validates replacement payloads against schema lock files, for programs that do not link the event types.
//!
//! The files are read directly because `SchemaLock` requires the `testing` feature.

use std::{collections::BTreeMap, fs, path::Path};

use serde_json::{Number, Value};

use super::error::CliError;

/// Checks `payload` against the latest version of `event_type` that is locked in `directory`, and returns that version.
pub(super) fn validate(directory: &Path, event_type: &str, payload: &Value) -> Result<u16, CliError> {
    let (version, schema) = read_latest(directory, event_type)?;
    // schemars gives these integers a format but no upper bound.
    let validator = jsonschema::options()
        .with_number_format("int32", fits::<i32>)
        .with_number_format("uint32", fits::<u32>)
        .with_number_format("int64", fits::<i64>)
        .with_number_format("uint64", fits::<u64>)
        .should_validate_formats(true)
        .build(&schema)
        .map_err(|error| format!("invalid locked schema for `{event_type}` version {version}: {error}"))?;
    // Mask all values, because lock files do not record which fields are sensitive.
    let problems: Vec<String> = validator
        .iter_errors(payload)
        .map(|error| format!("  payload{}: {}", error.instance_path(), error.masked()))
        .collect();
    if problems.is_empty() {
        return Ok(version);
    }
    Err(format!("replacement does not match `{event_type}` version {version}:\n{}", problems.join("\n")).into())
}

fn read_latest(directory: &Path, event_type: &str) -> Result<(u16, Value), String> {
    let path = directory.join(format!("{event_type}.json"));
    // The type of a parked event comes from the broker, and must not select a file elsewhere.
    if event_type.contains(std::path::is_separator) {
        return Err(format!("cannot find a lock file for `{event_type}`: the event type contains a path separator"));
    }
    let file = path.display();
    let text = fs::read_to_string(&path).map_err(|error| format!("failed to read lock file {file}: {error}"))?;
    let mut versions: BTreeMap<u16, Value> =
        serde_json::from_str(&text).map_err(|error| format!("invalid lock file {file}: {error}"))?;
    versions.pop_last().ok_or_else(|| format!("lock file {file} contains no versions"))
}

fn fits<T: TryFrom<i128>>(number: &Number) -> bool {
    number.as_i128().is_some_and(|value| T::try_from(value).is_ok())
}
