//! Removes personal data from one stored event, by clearing its custom headers and its *sensitive* fields, which are
//! those that a `redact` list covers.
//!
//! An event is stored in the producer's log, and consumers may have copies, so an erasure has two sides:
//!
//! 1. The producer calls [`erase_original`] for each logged event of the aggregate. This also records the new values in
//!    a [`Rule`] for the event's type and version. The rules are published in an [`Erased`] event, the *marker*.
//! 2. A consumer that receives the marker calls [`erase_copy`] for each of its copies. The rules let it do so even if
//!    it has no struct for the event, or one with fewer fields.
//!
//! An erased event must still decode, so a field cannot always become null. [`Eraser`] tries null, an empty value and
//! the field's default, and keeps the first that decodes. A `pointer` is a JSON pointer, such as `/address/city`.

use std::{
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
};

use serde_json::{Map, Value};

use super::{
    changes::{CHANGED_EVENT, CHANGED_VERSION, erase_values, is_tracked},
    descriptor::{EventDescriptor, Redaction, Shape},
    emitted::emits,
    envelope::{ERASED_HEADER, Envelope, Headers, LOCAL_EVENT, SKIPPED_EVENT},
    erased::{Erased, Rule},
    error::DecodeError,
    headers::is_reserved,
    payload::Payload as _,
    redact::{Redactor, is_sensitive, redacted_by_schema, shapes_of},
    upcaster::UpcasterError,
};

/// Replaces free text that may quote an erased value, such as an error message.
pub(crate) const ERASED_TEXT: &str = "[erased]";

/// Returns whether `event` is an [`Erased`] event from an outbox.
pub(crate) fn is_erasure(event: &Envelope) -> bool {
    event.event_type == Erased::TYPE && !event.context.is_foreign()
}

/// Returns whether the event is an erasure's marker, or replaces one that an operator has skipped.
pub(crate) fn stands_for_erasure(event: &Envelope) -> bool {
    let is_skipped = event.event_type == SKIPPED_EVENT
        && event.payload.get("event_type").and_then(|name| name.as_str()) == Some(Erased::TYPE);
    is_erasure(event) || (is_skipped && !event.context.is_foreign())
}

/// Removes all custom headers.
pub(crate) fn erase_headers(headers: &mut Headers) {
    headers.retain(|name, _| is_reserved(name));
}

/// Returns a marker with a rule for each event that `aggregate` may have emitted. A consumer can still have a copy of
/// an event that cleanup has deleted.
pub(crate) fn declared_rules(aggregate: &str) -> Erased {
    let mut versions = Vec::<(&str, u16)>::new();
    for known in EventDescriptor::all().filter(|known| known.retired || emits(aggregate, known.event_type)) {
        for &name in std::iter::once(&known.event_type).chain(known.formerly) {
            versions.extend((1..=known.latest_version).map(|version| (name, version)));
        }
    }
    versions.extend(is_tracked(aggregate).then_some((CHANGED_EVENT, CHANGED_VERSION)));
    versions.sort_unstable();
    versions.dedup();
    versions
        .retain(|&(name, version)| !is_sensitive(name) || matches!(Redactor::new(name, version), Redactor::Known(_)));
    let rules = versions.into_iter().map(|(name, version)| declared_rule(name, version)).collect();
    Erased { rules, ..Erased::default() }
}

/// Returns the rule that follows from the `redact` lists alone. It names the sensitive fields, but has no values yet.
fn declared_rule(event_type: &str, schema_version: u16) -> Rule {
    let mut rule = Rule { event_type: event_type.to_owned(), schema_version, ..Rule::default() };
    let Redactor::Known(redactions) = Redactor::new(event_type, schema_version) else { return rule };
    let owned = |names: &[&str]| names.iter().copied().map(str::to_owned).collect::<BTreeSet<_>>();
    for redaction in redactions {
        match redaction {
            Redaction::Fields(names) => rule.fields.extend(owned(names)),
            Redaction::AllExcept(names) => {
                rule.all_except.get_or_insert_with(|| owned(names)).retain(|key| names.contains(&key.as_str()));
            }
        }
    }
    if event_type == CHANGED_EVENT {
        // A release that lacks this event would otherwise choose empty objects, which stand for `NULL`.
        rule.values = rule.fields.iter().map(|name| (child_pointer("", name), Value::Null)).collect();
    }
    rule
}

/// Erases the payload of a logged event or its repair, and adds the rule for its copies to `marker`.
///
/// After an error, which contains no data, the payload may be partly erased.
pub(crate) fn erase_original(event: &mut Envelope, marker: &mut Erased) -> Result<(), String> {
    if erase_library_event(event) {
        return Ok(());
    }
    let original = event.payload.clone();
    let index = marker.rules.iter().position(|rule| covers(rule, event));
    let mut rule = match index {
        Some(index) => marker.rules.remove(index),
        None => declared_rule(&event.event_type, event.schema_version),
    };
    // The JSON Schema of each struct for this version, and whether the original decodes as that struct.
    let shapes = catch_unwind(AssertUnwindSafe(|| shapes_of(event))).unwrap_or_default();
    erase_payload(event, &mut rule)?;
    if !is_change(event)
        && let Some(eraser) = Eraser::if_sensitive(event)?
    {
        erase_undeclared(&eraser, &shapes, event, &mut rule);
    }
    // An operator may have replaced an undecodable event. A replacement that decodes must leave the ID in
    // `undecodable`, because the database transport delivers the original.
    if !shapes.is_empty() && !shapes.iter().any(|(_, decodes)| *decodes) {
        // This is not added to the rule, which also applies to intact events.
        clear_all(&mut event.payload);
        marker.undecodable.insert(event.context.event_id);
    }
    marker.rules.push(rule);
    mark_if_changed(event, &original);
    Ok(())
}

fn mark_if_changed(event: &mut Envelope, original: &Value) {
    if event.payload != *original {
        event.context.headers.insert(ERASED_HEADER.to_owned(), "true".to_owned());
    }
}

/// Returns the fields that an erased event has lost, or all its sensitive fields if `original` was already erased.
/// `*` stands for the keys that no `redact` list names, because they may be data.
pub(crate) fn cleared_fields(event: &Envelope, original: &Value) -> BTreeSet<String> {
    let declared = declared_rule(&event.event_type, event.schema_version).fields;
    let is_repeated = event.payload == *original;
    let mut fields = BTreeSet::new();
    for (key, value) in original.as_object().into_iter().flatten() {
        if event.payload.get(key) != Some(value) || (is_repeated && declared.contains(key)) {
            fields.insert(declared.get(key).map_or("*", String::as_str).to_owned());
        }
    }
    if fields.is_empty() { BTreeSet::from(["*".to_owned()]) } else { fields }
}

/// Sets the keys that no struct declares to null, unless a decoder needs them. Only the producer does this, because a
/// consumer's struct may omit fields.
fn erase_undeclared(eraser: &Eraser, shapes: &[Shape], event: &mut Envelope, rule: &mut Rule) {
    let hidden = shapes
        .iter()
        .map(|(schema, _)| masked_pointers("", &event.payload, &redacted_by_schema(schema.as_value(), &event.payload)));
    let undeclared = hidden.reduce(|one, other| &one & &other).unwrap_or_default();
    for pointer in undeclared {
        let Some(original) = event.payload.pointer_mut(&pointer).map(Value::take) else { continue };
        if eraser.decodes(event) {
            rule.values.entry(pointer).or_insert(Value::Null);
        } else {
            set(&mut event.payload, &pointer, original);
        }
    }
}

/// Returns the pointers of the parts of `value` that are masked in `shown`.
fn masked_pointers(pointer: &str, value: &Value, shown: &Value) -> BTreeSet<String> {
    match (value, shown) {
        (Value::Object(fields), Value::Object(others)) => fields
            .iter()
            .filter_map(|(key, field)| Some(masked_pointers(&child_pointer(pointer, key), field, others.get(key)?)))
            .flatten()
            .collect(),
        (Value::Array(items), Value::Array(others)) => items
            .iter()
            .zip(others)
            .enumerate()
            .flat_map(|(index, (item, other))| masked_pointers(&format!("{pointer}/{index}"), item, other))
            .collect(),
        _ if value == shown => BTreeSet::new(),
        _ => BTreeSet::from([pointer.to_owned()]),
    }
}

/// Erases a copy of an event that precedes `marker`. This program need not know the event's type.
pub(crate) fn erase_copy(event: &mut Envelope, marker: &Erased) {
    erase_headers(&mut event.context.headers);
    if erase_library_event(event) {
        return;
    }
    let original = event.payload.clone();
    // A copy that decodes may be the consumer's own replacement.
    let is_undecodable =
        marker.undecodable.contains(&event.context.event_id) && Eraser::from_known_structs(event).checks.is_empty();
    let rule = marker.rules.iter().find(|rule| covers(rule, event));
    if let Some(rule) = rule {
        apply_values(rule, &mut event.payload);
    }
    if erase_payload(event, &mut Rule::default()).is_err() && rule.is_none() {
        event.payload = Value::Object(Map::new());
    }
    if let Some(rule) = rule {
        clear_declared(rule, event);
    }
    if is_undecodable {
        clear_all(&mut event.payload);
    }
    mark_if_changed(event, &original);
}

/// Clears the sensitive fields for which `rule` has no value.
fn clear_declared(rule: &Rule, event: &mut Envelope) {
    if rule.fields.is_empty() && rule.all_except.is_none() {
        return;
    }
    let eraser = Eraser::from_known_structs(event);
    let keys: Vec<String> = event.payload.as_object().into_iter().flat_map(Map::keys).cloned().collect();
    let mut pointers = if event.payload.is_object() { Vec::new() } else { vec![String::new()] };
    for key in keys.iter().filter(|key| !rule.values.contains_key(&child_pointer("", key))) {
        let is_key_hidden = rule.all_except.as_ref().is_some_and(|shown| !shown.contains(key));
        if rule.fields.contains(key) || (is_key_hidden && !eraser.remove(event, "", key)) {
            pointers.push(child_pointer("", key));
        }
    }
    for pointer in pointers {
        if !rule.values.contains_key(&pointer) && !eraser.clear(event, &pointer) {
            set(&mut event.payload, &pointer, Value::Null);
        }
    }
}

/// Sets every field to null. In a payload that does not decode, a sensitive value may be in any of them.
fn clear_all(payload: &mut Value) {
    for value in payload.as_object_mut().into_iter().flat_map(Map::values_mut) {
        *value = Value::Null;
    }
}

/// Returns `false` and changes nothing if the application has defined the event.
fn erase_library_event(event: &mut Envelope) -> bool {
    let is_skipped = event.event_type == SKIPPED_EVENT;
    if is_skipped {
        set(&mut event.payload, "/reason", ERASED_TEXT.into());
    }
    is_skipped || event.event_type == LOCAL_EVENT || event.event_type == Erased::TYPE
}

fn is_change(event: &Envelope) -> bool {
    event.event_type == CHANGED_EVENT && event.schema_version == CHANGED_VERSION
}

fn covers(rule: &Rule, event: &Envelope) -> bool {
    rule.event_type == event.event_type && rule.schema_version == event.schema_version
}

fn apply_values(rule: &Rule, payload: &mut Value) {
    for (pointer, value) in &rule.values {
        // The empty pointer comes from a payload that is not an object.
        if !pointer.is_empty() || !payload.is_object() {
            set(payload, pointer, value.clone());
        }
    }
}

/// Erases a payload according to the structs in this program, and records the changes in `rule`.
fn erase_payload(event: &mut Envelope, rule: &mut Rule) -> Result<(), String> {
    if is_change(event) {
        erase_values(&mut event.payload);
        return Ok(());
    }
    let Some(eraser) = Eraser::if_sensitive(event)? else { return Ok(()) };
    // The payload as operators see it. Whatever is masked or missing there is sensitive.
    let shown = Redactor::new(&event.event_type, event.schema_version).redact(&event.payload);
    let mut pointers = Vec::new();
    match event.payload.clone() {
        Value::Object(fields) => {
            for (key, value) in &fields {
                let is_key_hidden = shown.get(key).is_none();
                if is_key_hidden && eraser.remove(event, "", key) {
                    continue;
                }
                if shown.get(key) != Some(value) {
                    pointers.push(child_pointer("", key));
                }
            }
        }
        payload if payload != shown => pointers.push(String::new()),
        _ => {}
    }
    for pointer in pointers {
        if !eraser.clear(event, &pointer) {
            return Err(format!(
                "no erased value of `{pointer}` decodes; implement `Default` for its type, and accept that value in \
                 upcasters"
            ));
        }
        // A value that is not known to decode must not replace one that is.
        if !eraser.checks.is_empty() || !rule.values.contains_key(&pointer) {
            let value = event.payload.pointer(&pointer).cloned().unwrap_or_default();
            rule.values.insert(pointer, value);
        }
    }
    Ok(())
}

/// Gives a top-level field the value that an erasure would. Returns `false` if the payload would no longer decode.
pub(super) fn clear_field(event: &mut Envelope, key: &str) -> bool {
    Eraser::from_known_structs(event).clear(event, &child_pointer("", key))
}

type Check = fn(&Envelope) -> Result<(), DecodeError>;

/// Finds erased values by trying them, which respects serde attributes, validation and upcasters.
struct Eraser {
    /// The decoders that accept the original payload, and must also accept the erased one.
    checks: Vec<Check>,
    /// The defaults of the types of all sensitive fields.
    defaults: Vec<Value>,
}

impl Eraser {
    /// Returns `None` if no version of the event has a sensitive field. Fails if this program lacks the event's struct.
    fn if_sensitive(event: &Envelope) -> Result<Option<Self>, String> {
        let version = event.schema_version;
        let Some(latest) = EventDescriptor::find(&event.event_type) else {
            return Err(
                "its type is unknown; erase it in a program that links the type, such as the producer with an \
                 embedded command line, or declare it as `retired`"
                    .into(),
            );
        };
        if !(1..=latest.latest_version).contains(&version) {
            return Err("its version is unknown; erase it with the program that wrote it".into());
        }
        let descriptors = || EventDescriptor::all_of(&event.event_type);
        if descriptors().all(|known| known.redactions.is_empty()) {
            return Ok(None);
        }
        if descriptors().all(|known| known.redaction(version).is_none()) {
            return Err(
                "its version has no struct; if a later step converts JSON, list its field changes and use `with`; or \
                 declare the version as `retired`, with a `redact` list, and use `from`"
                    .into(),
            );
        }
        Ok(Some(Self::from_known_structs(event)))
    }

    /// Uses the structs that this program has for the event, if any.
    fn from_known_structs(event: &Envelope) -> Self {
        let descriptors = || EventDescriptor::all_of(&event.event_type);
        Self {
            checks: descriptors().map(|known| known.check).filter(|check| accepts(*check, event)).collect(),
            defaults: descriptors().flat_map(|known| (known.defaults)()).flatten().collect(),
        }
    }

    fn decodes(&self, event: &Envelope) -> bool {
        self.checks.iter().all(|check| accepts(*check, event))
    }

    /// Replaces the value at `pointer` with null, an empty value or a default, or else clears each of its parts.
    /// Returns `false` if the payload would no longer decode.
    fn clear(&self, event: &mut Envelope, pointer: &str) -> bool {
        let Some(original) = event.payload.pointer(pointer).cloned() else { return true };
        // Without a decoder, keep the JSON type.
        let null = (!self.checks.is_empty()).then_some(Value::Null);
        // A flattened field's default contains the defaults of its keys.
        let key = pointer.rsplit('/').next().unwrap_or_default();
        let defaults = self.defaults.iter().chain(self.defaults.iter().filter_map(|default| default.get(key)));
        for candidate in null.into_iter().chain([empty_like(&original)]).chain(defaults.cloned()) {
            set(&mut event.payload, pointer, candidate);
            if self.decodes(event) {
                return true;
            }
        }
        set(&mut event.payload, pointer, original.clone());
        match original {
            Value::Object(fields) => fields
                .keys()
                .all(|key| self.remove(event, pointer, key) || self.clear(event, &child_pointer(pointer, key))),
            Value::Array(items) => (0..items.len()).all(|index| self.clear(event, &format!("{pointer}/{index}"))),
            _ => false,
        }
    }

    /// Removes `key` from the object at `pointer`. Returns `false` and keeps it if the payload would no longer decode.
    fn remove(&self, event: &mut Envelope, pointer: &str, key: &str) -> bool {
        let fields = event.payload.pointer_mut(pointer).and_then(Value::as_object_mut);
        let Some(value) = fields.and_then(|fields| fields.remove(key)) else { return true };
        let decodes = self.decodes(event);
        if !decodes && let Some(fields) = event.payload.pointer_mut(pointer).and_then(Value::as_object_mut) {
            fields.insert(key.to_owned(), value);
        }
        decodes
    }
}

/// Returns whether `event` decodes, up to an upcaster that only consumers have.
fn accepts(check: Check, event: &Envelope) -> bool {
    match catch_unwind(AssertUnwindSafe(|| check(event))) {
        Ok(Ok(())) => true,
        Ok(Err(error)) => matches!(UpcasterError::cause_of(&error), Some(UpcasterError::Missing { .. })),
        Err(_) => false,
    }
}

fn empty_like(value: &Value) -> Value {
    match value {
        Value::Null => Value::Null,
        Value::Bool(_) => Value::Bool(false),
        Value::Number(_) => Value::from(0),
        Value::String(_) => Value::String(String::new()),
        Value::Array(_) => Value::Array(Vec::new()),
        Value::Object(_) => Value::Object(Map::new()),
    }
}

fn child_pointer(pointer: &str, key: &str) -> String {
    format!("{pointer}/{}", key.replace('~', "~0").replace('/', "~1"))
}

/// Replaces the value at `pointer`, if there is one.
fn set(payload: &mut Value, pointer: &str, value: Value) {
    if let Some(slot) = payload.pointer_mut(pointer) {
        *slot = value;
    }
}
