//! Validates and redacts payloads with schema lock files, for programs that do not link the event types.

use std::{collections::BTreeMap, fs, path::Path};

use jsonschema::Validator;
use outbox_runtime::{
    admin::unstable::StoredError,
    event::{
        EventDescriptor,
        lock_file::{self, LockEntry, RedactionRule},
        redacted, redacted_by_schema,
    },
};
use serde_json::{Number, Value};

use super::{error::CliError, options::DisplayArgs};

const REDACTED: &str = "[redacted]";

/// Returns the payload to print. Masks the fields that either the linked event type or the lock file marks as
/// sensitive, and all values if neither has rules for this version.
pub(super) fn visible_payload(
    event_type: &str,
    version: u16,
    payload: &Value,
    display: &DisplayArgs,
) -> Result<Value, CliError> {
    if display.reveal {
        return Ok(payload.clone());
    }
    let mut versions = locked_versions(event_type, display)?;
    let is_sensitive = has_rules(&versions);
    let Some(LockEntry { redaction: Some(rules), schema, .. }) = versions.remove(&version) else {
        return Ok(redacted(event_type, version, payload));
    };
    let is_valid = || validator(&schema).is_ok_and(|validator| validator.is_valid(payload));
    let visible = if EventDescriptor::find(event_type).is_some() || (is_sensitive && !is_valid()) {
        redacted(event_type, version, payload)
    } else if is_sensitive {
        redacted_by_schema(&schema, payload)
    } else {
        payload.clone()
    };
    Ok(redact(&rules, visible))
}

/// Returns the form of an event's stored error to print. It is hidden if it may quote a value that is hidden.
pub(super) fn visible_error(event_type: &str, error: &StoredError, display: &DisplayArgs) -> Result<String, CliError> {
    if display.reveal {
        return Ok(error.text().to_owned());
    }
    let versions = locked_versions(event_type, display)?;
    let is_locked = !versions.is_empty() && versions.values().all(|locked| locked.redaction.is_some());
    Ok(if has_rules(&versions) {
        error.redacted(None)
    } else if is_locked && EventDescriptor::find(event_type).is_none() {
        error.text().to_owned()
    } else {
        error.redacted(Some(event_type))
    })
}

/// Returns no versions without `--schemas`, or if the event type has no lock file.
fn locked_versions(event_type: &str, display: &DisplayArgs) -> Result<BTreeMap<u16, LockEntry>, String> {
    match &display.schemas {
        Some(directory) if event_types(directory)?.iter().any(|locked| locked == event_type) => {
            read(directory, event_type)
        }
        _ => Ok(BTreeMap::new()),
    }
}

fn has_rules(versions: &BTreeMap<u16, LockEntry>) -> bool {
    versions.values().any(|locked| locked.redaction.as_ref().is_some_and(|rules| !rules.is_empty()))
}

fn validator(schema: &Value) -> Result<Validator, String> {
    // schemars gives these integers a format but no upper bound.
    jsonschema::options()
        .with_number_format("int32", fits::<i32>)
        .with_number_format("uint32", fits::<u32>)
        .with_number_format("int64", fits::<i64>)
        .with_number_format("uint64", fits::<u64>)
        .should_validate_formats(true)
        .build(schema)
        .map_err(|error| error.to_string())
}

fn redact(rules: &[RedactionRule], payload: Value) -> Value {
    if rules.is_empty() {
        return payload;
    }
    let Value::Object(fields) = payload else { return REDACTED.into() };
    let mask = |(name, value): (String, Value)| -> (String, Value) {
        if rules.iter().any(|rule| matches!(rule, RedactionRule::Fields(names) if names.contains(&name))) {
            (name, REDACTED.into())
        } else if rules.iter().any(|rule| matches!(rule, RedactionRule::AllExcept(names) if !names.contains(&name))) {
            // The keys of a flattened map are data too.
            (REDACTED.into(), REDACTED.into())
        } else {
            (name, value)
        }
    };
    fields.into_iter().map(mask).collect()
}

/// Checks `payload` against the latest version of `event_type` that is locked in `directory`, and returns that version.
pub(super) fn validate(directory: &Path, event_type: &str, payload: &Value) -> Result<u16, CliError> {
    let mut versions = read(directory, event_type).map_err(|error| {
        format!(
            "{error}; if this is another producer's name for the event, omit --schemas and use a program that links \
             the event type (see \"Embedding the command line\" in the guide)"
        )
    })?;
    let Some((version, locked)) = versions.pop_last() else {
        return Err(format!("the lock file of `{event_type}` contains no versions").into());
    };
    let validator = validator(&locked.schema)
        .map_err(|error| format!("invalid locked schema for `{event_type}` version {version}: {error}"))?;
    // Mask all values, because an invalid payload may have a sensitive value in any field.
    let problems: Vec<String> = validator
        .iter_errors(payload)
        .map(|error| format!("payload{}: {}", error.instance_path(), error.masked()))
        .collect();
    if problems.is_empty() {
        return Ok(version);
    }
    Err(format!("replacement does not match `{event_type}` version {version}: {}", problems.join("; ")).into())
}

/// Returns the event types that have a lock file, in sorted order.
pub(super) fn event_types(directory: &Path) -> Result<Vec<String>, String> {
    lock_file::list(directory)
        .map_err(|error| format!("failed to list the lock files in {}: {error}", directory.display()))
}

/// Omits dropped versions, whose redaction rules are no longer updated.
pub(super) fn read(directory: &Path, event_type: &str) -> Result<BTreeMap<u16, LockEntry>, String> {
    let path = lock_file::path_of(directory, event_type);
    // The type of a parked event comes from the broker, and must not select a file elsewhere.
    if event_type.contains(std::path::is_separator) {
        return Err(format!("cannot find a lock file for `{event_type}`: the event type contains a path separator"));
    }
    let file = path.display();
    let text = fs::read_to_string(&path).map_err(|error| format!("failed to read lock file {file}: {error}"))?;
    let mut versions = lock_file::parse(&text).map_err(|error| format!("invalid lock file {file}: {error}"))?;
    versions.retain(|_, locked| !locked.is_dropped);
    Ok(versions)
}

fn fits<T: TryFrom<i128>>(number: &Number) -> bool {
    number.as_i128().is_some_and(|value| T::try_from(value).is_ok())
}
