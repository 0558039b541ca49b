//! Payload validation, which rejects values that cannot be stored before they reach the database.
//!
//! The size is checked first, because a `Value` can take a hundred times the memory of its text.
//!
//! `serde_json` writes NaN and infinities as `null` and keeps only the last of two equal keys, so a separate
//! serialization pass detects them. All other checks run on the resulting JSON.
//!
//! `emit` reads its payload back. A payload that its own type rejects would be quarantined by every consumer, long
//! after the caller could have corrected it.

use std::{
    any::type_name,
    borrow::Cow,
    cell::{Cell, RefCell},
    collections::BTreeMap,
    fmt, io,
};

use serde::ser::{self, Serialize};
use serde_json::Value;
use serde_path_to_error::Track;

use super::{
    envelope::Envelope,
    error::{DecodeError, excerpt},
    payload::DomainEvent,
    redact::Redactor,
};

/// The maximum nesting depth of objects and arrays in a payload.
///
/// `serde_json` parses up to 128 levels. The remainder is reserved for the envelope and structured wire formats.
pub const MAX_PAYLOAD_DEPTH: usize = 100;

/// An error returned when a payload cannot be stored as JSON, or cannot be read back.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PayloadError {
    /// A float is NaN or infinite, which JSON cannot represent.
    #[error(
        "`{}` is NaN or infinite, which JSON cannot represent; use an `Option` or check it before `emit`",
        excerpt(.path)
    )]
    #[non_exhaustive]
    NotFinite {
        /// The path of the float.
        path: String,
    },
    /// A string or key contains U+0000, which PostgreSQL's `jsonb` rejects.
    #[error(
        "`{}` contains the character U+0000, which PostgreSQL cannot store; remove it from the event",
        excerpt(.path)
    )]
    #[non_exhaustive]
    Nul {
        /// The path of the string, or of the object that contains the key.
        path: String,
    },
    /// The payload is nested deeper than [`MAX_PAYLOAD_DEPTH`].
    #[error("`{}` is nested deeper than {MAX_PAYLOAD_DEPTH} levels; flatten the payload", excerpt(.path))]
    #[non_exhaustive]
    TooDeep {
        /// The path of the first value that exceeds the limit.
        path: String,
    },
    /// The payload exceeds the limit of its event type, which defaults to
    /// [`MAX_PAYLOAD_BYTES`](super::MAX_PAYLOAD_BYTES).
    #[error(
        "the payload exceeds {max_bytes} bytes of JSON; store the data elsewhere and put a reference in the event, or \
         raise `max_bytes` in `#[event(…)]`"
    )]
    #[non_exhaustive]
    TooLarge {
        /// The limit.
        max_bytes: usize,
    },
    /// Serialization failed, for example because of an unsupported map key or an integer that exceeds 64 bits. Change
    /// the field's type or its `Serialize` implementation.
    #[error("failed to serialize `{}` as JSON: {}", excerpt(.path), excerpt(.message))]
    #[non_exhaustive]
    Serialize {
        /// The path of the value that failed to serialize.
        path: String,
        /// The serializer's error message.
        message: String,
    },
    /// An object has the same key twice, or a key of a flattened map would be read as a field.
    #[error(
        "the key `{}` is used twice, so a value would be lost; remove it from the map or rename the field",
        excerpt(.path)
    )]
    #[non_exhaustive]
    DuplicateKey {
        /// The path of the key.
        path: String,
    },
    /// The event's own type fails to deserialize the payload, or drops one of its fields or a `Some`. Correct the
    /// value, or change the field's type.
    #[error("`{}` cannot be deserialized again: {}", excerpt(.path), excerpt(.message))]
    #[non_exhaustive]
    Unreadable {
        /// The path of the value that failed to deserialize, or of an enum or struct that contains it.
        path: String,
        /// The deserializer's error message.
        message: String,
    },
    /// `emit` received a variant of the event enum that is listed in `reads(…)`.
    #[error("the event is listed in `reads(…)`, so it cannot be emitted; emit one that is listed in `events(…)`")]
    ReadOnly,
}

impl PayloadError {
    /// Removes the contents of redacted fields: the path may contain map keys, and the message may quote a value.
    pub(crate) fn redacted(mut self, event_type: &str, version: u16) -> Self {
        let (Self::NotFinite { path }
        | Self::Nul { path }
        | Self::TooDeep { path }
        | Self::Serialize { path, .. }
        | Self::DuplicateKey { path }
        | Self::Unreadable { path, .. }) = &mut self
        else {
            return self;
        };
        if let Some(redacted_path) = Redactor::new(event_type, version).redact_path(path) {
            *path = redacted_path;
            if let Self::Serialize { message, .. } = &mut self {
                "details omitted because the field is redacted".clone_into(message);
            }
        }
        self
    }
}

/// The serialization passes over a payload. Only these are compiled for each event.
trait AnyPayload {
    fn write(&self, limit: &mut SizeLimit) -> serde_json::Result<()>;
    fn probe(&self, trace: &Trace) -> Result<(), ProbeError>;
    fn probe_with_path(&self, trace: &Trace, track: &mut Track) -> Result<(), ProbeError>;
    fn to_json(&self) -> serde_json::Result<Value>;
    fn to_json_with_path(&self, track: &mut Track) -> serde_json::Result<Value>;
}

impl<T: Serialize> AnyPayload for T {
    fn write(&self, limit: &mut SizeLimit) -> serde_json::Result<()> {
        serde_json::to_writer(limit, self)
    }

    fn probe(&self, trace: &Trace) -> Result<(), ProbeError> {
        self.serialize(ValidatingSerializer::new(trace))
    }

    fn probe_with_path(&self, trace: &Trace, path: &mut Track) -> Result<(), ProbeError> {
        self.serialize(serde_path_to_error::Serializer::new(ValidatingSerializer::new(trace), path))
    }

    fn to_json(&self) -> serde_json::Result<Value> {
        self.serialize(serde_json::value::Serializer)
    }

    fn to_json_with_path(&self, track: &mut Track) -> serde_json::Result<Value> {
        self.serialize(serde_path_to_error::Serializer::new(serde_json::value::Serializer, track))
    }
}

/// A writer that discards its input, and fails once that exceeds the remaining bytes.
struct SizeLimit(usize);

impl io::Write for SizeLimit {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 = self.0.checked_sub(bytes.len()).ok_or(io::ErrorKind::FileTooLarge)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Fails if the JSON text of `payload` exceeds `max_bytes`.
pub(crate) fn check_json_size(payload: &Value, max_bytes: usize) -> Result<(), PayloadError> {
    check_size(payload, max_bytes)
}

/// Stops serializing at the limit. Leaves other errors to [`serialize`], which finds their paths.
fn check_size(payload: &dyn AnyPayload, max_bytes: usize) -> Result<(), PayloadError> {
    match payload.write(&mut SizeLimit(max_bytes)) {
        Err(error) if error.is_io() => Err(PayloadError::TooLarge { max_bytes }),
        _ => Ok(()),
    }
}

/// Serializes `payload` to JSON that every supported database can store and a consumer can parse.
pub(crate) fn to_validated_json(payload: &Value) -> Result<Value, PayloadError> {
    serialize(payload, &Trace::default())
}

/// Serializes an event like [`to_validated_json`], and checks its size and that its type can read the result. Keeps the
/// contents of redacted fields out of errors.
pub(crate) fn to_payload<E: DomainEvent>(event: &E) -> Result<Value, PayloadError> {
    check_size(event, E::MAX_BYTES)?;
    round_trip(event, E::TYPE, E::VERSION, |raw| match E::load(raw) {
        Ok(decoded) => Ok(Box::new(decoded)),
        Err(error) => Err(error),
    })
}

type Load = fn(&Envelope) -> Result<Box<dyn AnyPayload>, DecodeError>;

fn round_trip(
    event: &dyn AnyPayload,
    event_type: &'static str,
    version: u16,
    load: Load,
) -> Result<Value, PayloadError> {
    let written = Trace::default();
    let read = Trace::default();
    let redacted = |error: PayloadError| error.redacted(event_type, version);
    let raw = Envelope::new(event_type, version, serialize(event, &written).map_err(redacted)?);
    // Decoding errors are already redacted.
    let decoded = load(&raw).map_err(|error| match error {
        DecodeError::Payload { path, source, .. } => PayloadError::Unreadable { path, message: source.to_string() },
        other => PayloadError::Unreadable { path: ".".into(), message: other.to_string() },
    })?;
    let result = decoded.probe(&read);
    if written.keys != read.keys || result.is_err() {
        check_keys_are_read(&raw.payload, &*decoded, written.keys.take(), &read.keys.take()).map_err(redacted)?;
    }
    if result.is_ok() && written.null_somes > read.null_somes {
        let lost = (0..written.null_somes.get()).find_map(|index| {
            null_some_path(event, index).filter(|path| null_some_path(&*decoded, index).as_ref() != Some(path))
        });
        let message = "a `Some` that is written as `null` would be read as `None`; use `None` or an enum".into();
        return Err(redacted(PayloadError::Unreadable { path: lost.unwrap_or_else(|| ".".into()), message }));
    }
    Ok(raw.payload)
}

/// Returns the path of the `Some` with this index among those that are written as `null`.
fn null_some_path(payload: &dyn AnyPayload, index: usize) -> Option<String> {
    let mut track = Track::new();
    let found = Trace { stop_at: Some(index), ..Trace::default() };
    payload.probe_with_path(&found, &mut track).err()?;
    Some(track.path().to_string())
}

/// Fails if decoding drops a field or moves an entry of a flattened map, which serde does without an error.
fn check_keys_are_read(
    payload: &Value,
    decoded: &dyn AnyPayload,
    mut written: Vec<FieldKey>,
    read: &[FieldKey],
) -> Result<(), PayloadError> {
    let again = match serialize_with_path(decoded) {
        Ok(again) => again,
        // A flattened map also receives the keys of a flattened enum.
        Err(error @ PayloadError::DuplicateKey { .. }) => return Err(error),
        Err(_) => return Ok(()),
    };
    let mut counts = BTreeMap::new();
    for key in read {
        *counts.entry(key).or_insert(0_usize) += 1;
    }
    written.retain(|key| {
        let count = counts.get_mut(key).filter(|count| **count > 0);
        count.map(|count| *count -= 1).is_none()
    });
    let is_lost = |key: &str, is_entry| written.iter().any(|lost| lost.name == key && lost.is_entry == is_entry);
    // A field that was omitted, or has an alias, takes the entry with its name.
    if let Some(path) = find_key(payload, &again, &|key, _, _| is_lost(key, true)) {
        return Err(PayloadError::DuplicateKey { path });
    }
    let Some(path) = find_key(payload, &again, &|key, _, read| read.is_none() && is_lost(key, false)) else {
        return Ok(());
    };
    let message = "it would be dropped, because the value is read as another variant or as `None`".into();
    Err(PayloadError::Unreadable { path, message })
}

fn serialize(payload: &dyn AnyPayload, trace: &Trace) -> Result<Value, PayloadError> {
    // Tracking the path is slow, so do it only after a failure.
    let value = match payload.probe(trace).ok().and_then(|()| payload.to_json().ok()) {
        Some(value) => value,
        None => serialize_with_path(payload)?,
    };
    match find_unstorable(&value, 0) {
        Some((path, error)) => Err(error(if path.is_empty() { ".".into() } else { path })),
        None => Ok(value),
    }
}

fn serialize_with_path(payload: &dyn AnyPayload) -> Result<Value, PayloadError> {
    let mut track = Track::new();
    let found = Trace::default();
    match payload.probe_with_path(&found, &mut track) {
        Err(ProbeError::NotFinite) => return Err(PayloadError::NotFinite { path: track.path().to_string() }),
        Err(ProbeError::DuplicateKey(key)) => {
            let object = track.path();
            let path = if object.iter().len() == 0 { key } else { format!("{object}.{key}") };
            return Err(PayloadError::DuplicateKey { path });
        }
        // The error recurs below with its original message.
        Ok(()) | Err(ProbeError::Other) => {}
    }
    let mut track = Track::new();
    payload
        .to_json_with_path(&mut track)
        .map_err(|error| PayloadError::Serialize { path: track.path().to_string(), message: error.to_string() })
}

/// Selects an entry by its key, its value, and the value that the same object has for that key after a round trip.
type EntryFilter<'a> = &'a dyn Fn(&str, &Value, Option<&Value>) -> bool;

/// Returns the path of the first entry of `written` that `is_wanted`. Searches the objects that `read` has too.
pub(crate) fn find_key(written: &Value, read: &Value, is_wanted: EntryFilter<'_>) -> Option<String> {
    match (written, read) {
        (Value::Array(written), Value::Array(read)) => {
            written.iter().zip(read).enumerate().find_map(|(index, pair)| {
                find_key(pair.0, pair.1, is_wanted).map(|tail| join_path(&format!("[{index}]"), &tail))
            })
        }
        (Value::Object(written), Value::Object(read)) => written.iter().find_map(|(key, value)| {
            if is_wanted(key, value, read.get(key)) {
                return Some(key.clone());
            }
            find_key(value, read.get(key)?, is_wanted).map(|tail| join_path(key, &tail))
        }),
        _ => None,
    }
}

/// Returns whether every database can store `value` inside this many objects of a payload.
#[cfg(feature = "_database")]
pub(crate) fn is_storable(value: &Value, depth: usize) -> bool {
    find_unstorable(value, depth).is_none()
}

/// Creates the error for a path.
type ErrorAt = fn(String) -> PayloadError;

/// Returns the path of the first part of `value` that cannot be stored, which is empty for `value` itself.
fn find_unstorable(value: &Value, depth: usize) -> Option<(String, ErrorAt)> {
    let here = |error: ErrorAt| Some((String::new(), error));
    match value {
        Value::Array(_) | Value::Object(_) if depth >= MAX_PAYLOAD_DEPTH => here(|path| PayloadError::TooDeep { path }),
        Value::String(text) if text.contains('\0') => here(|path| PayloadError::Nul { path }),
        Value::Array(items) => items.iter().enumerate().find_map(|(index, item)| {
            find_unstorable(item, depth + 1).map(|(tail, error)| (join_path(&format!("[{index}]"), &tail), error))
        }),
        Value::Object(fields) => fields.iter().find_map(|(key, item)| {
            if key.contains('\0') {
                return here(|path| PayloadError::Nul { path });
            }
            // serde_json parses an object with such a key as another value, so the payload could not be read back.
            if key.starts_with("$serde_json::private::") {
                const MESSAGE: &str = "keys that start with `$serde_json::private::` are reserved";
                return here(|path| PayloadError::Serialize { path, message: MESSAGE.into() });
            }
            find_unstorable(item, depth + 1).map(|(tail, error)| (join_path(key, &tail), error))
        }),
        _ => None,
    }
}

/// Prepends a key or an index to a path.
pub(crate) fn join_path(head: &str, tail: &str) -> String {
    format!("{head}{}{tail}", if tail.is_empty() || tail.starts_with('[') { "" } else { "." })
}

/// A field, even if it is omitted, or an entry of a flattened map.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FieldKey {
    name: Cow<'static, str>,
    is_entry: bool,
}

/// Details that are recorded while serializing a value, because its JSON does not preserve them.
#[derive(Default)]
struct Trace {
    keys: RefCell<Vec<FieldKey>>,
    /// The number of `Some`s that are written as `null`, as in `Some(None)`.
    null_somes: Cell<usize>,
    /// Makes the probe fail once `null_somes` exceeds this number.
    stop_at: Option<usize>,
}

/// A serializer that produces no output, and fails on a non-finite float or a repeated key.
#[derive(Clone, Copy)]
struct ValidatingSerializer<'a> {
    trace: &'a Trace,
    /// The number of `Some`s that directly enclose the value.
    somes: usize,
}

impl<'a> ValidatingSerializer<'a> {
    fn new(trace: &'a Trace) -> Self {
        Self { trace, somes: 0 }
    }

    /// Returns the probe for the items of an array or object.
    fn nested(self) -> Self {
        Self::new(self.trace)
    }
}

/// Collects the keys of a map or struct.
struct ObjectProbe<'a> {
    probe: ValidatingSerializer<'a>,
    keys: Vec<Cow<'static, str>>,
    /// Serde writes a struct with flattened fields as a map of unknown length.
    is_flattening: bool,
}

impl<'a> ObjectProbe<'a> {
    fn new(probe: ValidatingSerializer<'a>, len: Option<usize>) -> Self {
        Self { probe: probe.nested(), keys: Vec::with_capacity(len.unwrap_or(0)), is_flattening: len.is_none() }
    }

    fn check_keys(mut self) -> Result<(), ProbeError> {
        self.keys.sort_unstable();
        let repeated = self.keys.iter().zip(self.keys.iter().skip(1)).find(|(key, next)| key == next);
        repeated.map_or(Ok(()), |(key, _)| Err(ProbeError::DuplicateKey(key.to_string())))
    }
}

#[derive(Debug, thiserror::Error)]
#[error("invalid payload")]
enum ProbeError {
    NotFinite,
    DuplicateKey(String),
    Other,
}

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

impl<'a> ser::Serializer for ValidatingSerializer<'a> {
    type Ok = ();
    type Error = ProbeError;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = ObjectProbe<'a>;
    type SerializeStruct = ObjectProbe<'a>;
    type SerializeStructVariant = ObjectProbe<'a>;

    ignore_scalars! {
        serialize_bool: bool,
        serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64, serialize_i128: i128,
        serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64, serialize_u128: u128,
        serialize_char: char, serialize_str: &str, serialize_bytes: &[u8],
    }

    fn serialize_f32(self, value: f32) -> Result<(), ProbeError> {
        if value.is_finite() { Ok(()) } else { Err(ProbeError::NotFinite) }
    }
    fn serialize_f64(self, value: f64) -> Result<(), ProbeError> {
        if value.is_finite() { Ok(()) } else { Err(ProbeError::NotFinite) }
    }
    fn serialize_none(self) -> Result<(), ProbeError> {
        let count = self.trace.null_somes.get() + self.somes;
        self.trace.null_somes.set(count);
        if self.trace.stop_at.is_some_and(|index| count > index) { Err(ProbeError::Other) } else { Ok(()) }
    }
    fn serialize_unit(self) -> Result<(), ProbeError> {
        self.serialize_none()
    }
    fn serialize_unit_struct(self, _: &'static str) -> Result<(), ProbeError> {
        self.serialize_none()
    }
    fn serialize_unit_variant(self, _: &'static str, _: u32, _: &'static str) -> Result<(), ProbeError> {
        Ok(())
    }
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), ProbeError> {
        value.serialize(Self { somes: self.somes + 1, ..self })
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
        value.serialize(self.nested())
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
    fn serialize_map(self, len: Option<usize>) -> Result<ObjectProbe<'a>, ProbeError> {
        Ok(ObjectProbe::new(self, len))
    }
    fn serialize_struct(self, _: &'static str, len: usize) -> Result<ObjectProbe<'a>, ProbeError> {
        Ok(ObjectProbe::new(self, Some(len)))
    }
    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        len: usize,
    ) -> Result<ObjectProbe<'a>, ProbeError> {
        Ok(ObjectProbe::new(self, Some(len)))
    }
    // Must match `serde_json`, so that types serialize the same way in both passes.
    fn is_human_readable(&self) -> bool {
        true
    }
}

macro_rules! impl_sequence {
    ($($trait:ident { $method:ident })*) => {
        $(impl ser::$trait for ValidatingSerializer<'_> {
            type Ok = ();
            type Error = ProbeError;
            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), ProbeError> {
                value.serialize(self.nested())
            }
            fn end(self) -> Result<(), ProbeError> { Ok(()) }
        })*
    };
}
impl_sequence! {
    SerializeSeq { serialize_element }
    SerializeTuple { serialize_element }
    SerializeTupleStruct { serialize_field }
    SerializeTupleVariant { serialize_field }
}

impl ser::SerializeMap for ObjectProbe<'_> {
    type Ok = ();
    type Error = ProbeError;
    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), ProbeError> {
        key.serialize(self.probe)?;
        let key = match serde_json::to_value(key).map_err(|_| ProbeError::Other)? {
            Value::String(key) => key,
            other => other.to_string(),
        };
        if self.is_flattening {
            // Serde passes the name of a field as a `str`, and the key of a map by reference.
            let is_entry = type_name::<T>() != type_name::<str>();
            self.probe.trace.keys.borrow_mut().push(FieldKey { name: key.clone().into(), is_entry });
        }
        self.keys.push(key.into());
        Ok(())
    }
    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), ProbeError> {
        value.serialize(self.probe)
    }
    fn end(self) -> Result<(), ProbeError> {
        self.check_keys()
    }
}

macro_rules! impl_struct {
    ($($trait:ident),*) => {
        $(impl ser::$trait for ObjectProbe<'_> {
            type Ok = ();
            type Error = ProbeError;
            fn serialize_field<T: Serialize + ?Sized>(&mut self, key: &'static str, value: &T) -> Result<(), ProbeError> {
                self.keys.push(key.into());
                ser::$trait::skip_field(self, key)?;
                value.serialize(self.probe)
            }
            fn skip_field(&mut self, key: &'static str) -> Result<(), ProbeError> {
                self.probe.trace.keys.borrow_mut().push(FieldKey { name: key.into(), is_entry: false });
                Ok(())
            }
            fn end(self) -> Result<(), ProbeError> { self.check_keys() }
        })*
    };
}
impl_struct!(SerializeStruct, SerializeStructVariant);
