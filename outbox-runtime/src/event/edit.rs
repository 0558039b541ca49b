//! Edits that give the nested values of an old payload their current layout.
//!
//! The structs of older versions use the current nested types, so a payload is edited before it is deserialized.

use serde::{Serialize, de::Error as _};
use serde_json::Value;

use super::{
    error::{BoxError, DecodeError, chain},
    payload::{Payload, PayloadInfo},
    redact::{DETAILS_OMITTED, is_sensitive},
};

/// One step of a path into a payload. Lists and optional values need no step.
#[derive(Clone, Copy, Debug)]
pub enum Segment {
    /// The value of a key.
    Key(&'static str),
    /// All values of a map.
    Values,
    /// The same object, if the given tag has the given value.
    Tagged(&'static str, &'static str),
}

/// Calls `edit` with each value at `path` that is not null.
///
/// # Errors
/// Returns the first error of `edit`.
pub fn visit(
    json: &mut Value,
    path: &[Segment],
    edit: &mut dyn FnMut(&mut Value) -> Result<(), BoxError>,
) -> Result<(), BoxError> {
    if let Value::Array(items) = json {
        return items.iter_mut().try_for_each(|item| visit(item, path, edit));
    }
    match path {
        [] if !json.is_null() => edit(json),
        [Segment::Key(key), rest @ ..] => json.get_mut(*key).map_or(Ok(()), |value| visit(value, rest, edit)),
        [Segment::Values, rest @ ..] => {
            json.as_object_mut().into_iter().flatten().try_for_each(|(_, value)| visit(value, rest, edit))
        }
        [Segment::Tagged(tag, name), rest @ ..] if json.get(*tag).and_then(Value::as_str) == Some(*name) => {
            visit(json, rest, edit)
        }
        _ => Ok(()),
    }
}

/// Moves the value of `old`, if there is one, to `new`.
pub fn rename_key(json: &mut Value, old: &str, new: &str) {
    if let Some(object) = json.as_object_mut()
        && let Some(value) = object.remove(old)
    {
        object.insert(new.to_owned(), value);
    }
}

/// Serializes an added or converted value.
///
/// # Errors
/// Fails if the value has no JSON form.
pub fn to_json<T: Serialize>(value: T) -> Result<Value, BoxError> {
    Ok(serde_json::to_value(value)?)
}

/// Applies the field changes that lead to `T`, a version without a struct.
///
/// # Errors
/// Returns [`DecodeError::Payload`] if `edit` fails.
pub fn edit_json<T: Payload>(
    json: Value,
    edit: impl FnOnce(&mut Value, &mut &'static str) -> Result<(), BoxError>,
) -> Result<Value, BoxError> {
    Ok(edit_payload(json, PayloadInfo::of::<T>(), edit)?)
}

/// Runs `edit`, which keeps the path of its current change in the second argument.
pub(super) fn edit_payload(
    mut json: Value,
    info: PayloadInfo,
    edit: impl FnOnce(&mut Value, &mut &'static str) -> Result<(), BoxError>,
) -> Result<Value, DecodeError> {
    let mut path = ".";
    let Err(error) = edit(&mut json, &mut path) else { return Ok(json) };
    // The error of a conversion may quote its input.
    let message = if is_sensitive(info.event_type) { DETAILS_OMITTED.to_owned() } else { chain(&*error) };
    Err(DecodeError::payload(info.event_type, info.version, path, serde_json::Error::custom(message)))
}
