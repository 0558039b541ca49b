//! Payload validation, which rejects values that cannot be stored before they reach the database.
//!
//! `serde_json` writes NaN and infinities as `null`, so a separate serialization pass detects them. All other checks
//! run on the resulting JSON.

use std::fmt;

use serde::ser::{self, Serialize};
use serde_json::Value;

use super::{payload::DomainEvent, redact::Redactor};

/// The maximum nesting depth of objects and arrays in a payload.
///
/// `serde_json` parses up to 128 levels. The remainder is reserved for the envelope and structured wire formats.
pub const MAX_PAYLOAD_DEPTH: usize = 100;

/// An error returned when a payload cannot be stored as JSON.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PayloadError {
    /// A float is NaN or infinite, which JSON cannot represent.
    #[error("`{path}` is NaN or infinite, which JSON cannot represent; use an `Option` or check it before `emit`")]
    NotFinite {
        /// The path of the float.
        path: String,
    },
    /// A string or key contains U+0000, which PostgreSQL's `jsonb` rejects.
    #[error("`{path}` contains the character U+0000, which PostgreSQL cannot store; remove it from the event")]
    Nul {
        /// The path of the string, or of the object that contains the key.
        path: String,
    },
    /// The payload is nested deeper than [`MAX_PAYLOAD_DEPTH`].
    #[error("`{path}` is nested deeper than {MAX_PAYLOAD_DEPTH} levels; flatten the payload")]
    TooDeep {
        /// The path of the first value that exceeds the limit.
        path: String,
    },
    /// Serialization failed, for example because of an unsupported map key or an integer that exceeds 64 bits.
    #[error("failed to serialize `{path}` as JSON: {message}")]
    Serialize {
        /// The path of the value that failed to serialize.
        path: String,
        /// The serializer's error message.
        message: String,
    },
}

impl PayloadError {
    /// Removes the contents of redacted fields: the path may contain map keys, and the message may quote a value.
    pub(crate) fn redacted(mut self, event_type: &str, version: u16) -> Self {
        let (Self::NotFinite { path } | Self::Nul { path } | Self::TooDeep { path } | Self::Serialize { path, .. }) =
            &mut self;
        if let Some(redacted_path) = Redactor::new(event_type, version).redact_path(path) {
            *path = redacted_path;
            if let Self::Serialize { message, .. } = &mut self {
                "details omitted because the field is redacted".clone_into(message);
            }
        }
        self
    }
}

/// Serializes `payload` to JSON that every supported database can store and a consumer can parse.
pub(crate) fn to_validated_json<T: Serialize>(payload: &T) -> Result<Value, PayloadError> {
    let mut track = serde_path_to_error::Track::new();
    let probe = serde_path_to_error::Serializer::new(FiniteFloatProbe, &mut track);
    if payload.serialize(probe) == Err(ProbeError::NotFinite) {
        return Err(PayloadError::NotFinite { path: track.path().to_string() });
    }
    // Any other error from the probe recurs here with its original message.
    let mut track = serde_path_to_error::Track::new();
    let serializer = serde_path_to_error::Serializer::new(serde_json::value::Serializer, &mut track);
    let value = payload
        .serialize(serializer)
        .map_err(|error| PayloadError::Serialize { path: track.path().to_string(), message: error.to_string() })?;
    validate_value(&value, &mut Vec::new())?;
    Ok(value)
}

/// Serializes an event like [`to_validated_json`], keeping the contents of redacted fields out of errors.
pub(crate) fn to_payload<E: DomainEvent>(event: &E) -> Result<Value, PayloadError> {
    to_validated_json(event).map_err(|error| error.redacted(E::TYPE, E::VERSION))
}

fn validate_value<'v>(value: &'v Value, path: &mut Vec<PathSegment<'v>>) -> Result<(), PayloadError> {
    if path.len() >= MAX_PAYLOAD_DEPTH && matches!(value, Value::Array(_) | Value::Object(_)) {
        return Err(PayloadError::TooDeep { path: format_path(path) });
    }
    match value {
        Value::String(text) if text.contains('\0') => Err(PayloadError::Nul { path: format_path(path) }),
        Value::Array(items) => items.iter().enumerate().try_for_each(|(index, item)| {
            path.push(PathSegment::Index(index));
            validate_value(item, path)?;
            path.pop();
            Ok(())
        }),
        Value::Object(fields) => fields.iter().try_for_each(|(key, item)| {
            if key.contains('\0') {
                return Err(PayloadError::Nul { path: format_path(path) });
            }
            // serde_json parses an object with such a key as another value, so the payload could not be read back.
            if key.starts_with("$serde_json::private::") {
                let message = "keys that start with `$serde_json::private::` are reserved".to_owned();
                return Err(PayloadError::Serialize { path: format_path(path), message });
            }
            path.push(PathSegment::Key(key));
            validate_value(item, path)?;
            path.pop();
            Ok(())
        }),
        _ => Ok(()),
    }
}

enum PathSegment<'v> {
    Key(&'v str),
    Index(usize),
}

fn format_path(path: &[PathSegment<'_>]) -> String {
    use fmt::Write as _;
    let mut text = String::new();
    for segment in path {
        // Writing to a `String` cannot fail.
        let _ = match segment {
            PathSegment::Key(key) if text.is_empty() => write!(text, "{key}"),
            PathSegment::Key(key) => write!(text, ".{key}"),
            PathSegment::Index(index) => write!(text, "[{index}]"),
        };
    }
    if text.is_empty() { ".".into() } else { text }
}

/// A serializer that produces no output and fails on the first non-finite float.
#[derive(Clone, Copy)]
struct FiniteFloatProbe;

#[derive(Debug, PartialEq)]
enum ProbeError {
    NotFinite,
    Other,
}

impl fmt::Display for ProbeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not finite")
    }
}
impl std::error::Error for ProbeError {}
impl ser::Error for ProbeError {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self::Other
    }
}

macro_rules! ignore_scalars {
    ($($method:ident: $ty:ty),* $(,)?) => {
        $(fn $method(self, _: $ty) -> Result<(), ProbeError> { Ok(()) })*
    };
}

impl ser::Serializer for FiniteFloatProbe {
    type Ok = ();
    type Error = ProbeError;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    ignore_scalars! {
        serialize_bool: bool,
        serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64, serialize_i128: i128,
        serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64, serialize_u128: u128,
        serialize_char: char, serialize_str: &str, serialize_bytes: &[u8], serialize_unit_struct: &'static str,
    }

    fn serialize_f32(self, value: f32) -> Result<(), ProbeError> {
        if value.is_finite() { Ok(()) } else { Err(ProbeError::NotFinite) }
    }
    fn serialize_f64(self, value: f64) -> Result<(), ProbeError> {
        if value.is_finite() { Ok(()) } else { Err(ProbeError::NotFinite) }
    }
    fn serialize_none(self) -> Result<(), ProbeError> {
        Ok(())
    }
    fn serialize_unit(self) -> Result<(), ProbeError> {
        Ok(())
    }
    fn serialize_unit_variant(self, _: &'static str, _: u32, _: &'static str) -> Result<(), ProbeError> {
        Ok(())
    }
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), ProbeError> {
        value.serialize(self)
    }
    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> Result<(), ProbeError> {
        value.serialize(self)
    }
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        value: &T,
    ) -> Result<(), ProbeError> {
        value.serialize(self)
    }
    fn serialize_seq(self, _: Option<usize>) -> Result<Self, ProbeError> {
        Ok(self)
    }
    fn serialize_tuple(self, _: usize) -> Result<Self, ProbeError> {
        Ok(self)
    }
    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Self, ProbeError> {
        Ok(self)
    }
    fn serialize_tuple_variant(self, _: &'static str, _: u32, _: &'static str, _: usize) -> Result<Self, ProbeError> {
        Ok(self)
    }
    fn serialize_map(self, _: Option<usize>) -> Result<Self, ProbeError> {
        Ok(self)
    }
    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Self, ProbeError> {
        Ok(self)
    }
    fn serialize_struct_variant(self, _: &'static str, _: u32, _: &'static str, _: usize) -> Result<Self, ProbeError> {
        Ok(self)
    }
    // Must match `serde_json`, so that types serialize the same way in both passes.
    fn is_human_readable(&self) -> bool {
        true
    }
}

macro_rules! impl_compound {
    ($($trait:ident { $($method:ident),* })*) => {
        $(impl ser::$trait for FiniteFloatProbe {
            type Ok = ();
            type Error = ProbeError;
            $(fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), ProbeError> {
                value.serialize(Self)
            })*
            fn end(self) -> Result<(), ProbeError> { Ok(()) }
        })*
    };
}
impl_compound! {
    SerializeSeq { serialize_element }
    SerializeTuple { serialize_element }
    SerializeTupleStruct { serialize_field }
    SerializeTupleVariant { serialize_field }
    SerializeMap { serialize_key, serialize_value }
}

macro_rules! impl_compound_with_keys {
    ($($trait:ident),*) => {
        $(impl ser::$trait for FiniteFloatProbe {
            type Ok = ();
            type Error = ProbeError;
            fn serialize_field<T: Serialize + ?Sized>(&mut self, _: &'static str, value: &T) -> Result<(), ProbeError> {
                value.serialize(Self)
            }
            fn end(self) -> Result<(), ProbeError> { Ok(()) }
        })*
    };
}
impl_compound_with_keys!(SerializeStruct, SerializeStructVariant);
