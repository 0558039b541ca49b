//! Varies one part of a payload to find out how a struct decodes it.
//!
//! A schema does not show a flattened `Option` or a custom deserializer, and either can hide an error.

use serde_json::{Value, json};

use super::{
    declared::DeclaredVersion,
    decode::{generate_samples, read, upcast},
};
use crate::schema::pairing::{PathStep, Place};

/// The struct of one version, and payloads that it decodes.
pub(super) struct DecodeProbe<'a> {
    declared: &'a DeclaredVersion,
    version: u16,
    payloads: Vec<Value>,
}

impl<'a> DecodeProbe<'a> {
    pub(super) fn new(declared: &'a DeclaredVersion, version: u16, examples: &[Value]) -> Self {
        let (payloads, _) = generate_samples(declared, version, &[examples, &declared.examples].concat());
        Self { declared, version, payloads }
    }

    pub(super) fn payloads(&self) -> &[Value] {
        &self.payloads
    }

    /// Returns whether decoding fails without `field`.
    pub(super) fn requires(&self, field: &Place) -> bool {
        self.omissions(field).any(|without| !self.decodes(&without))
    }

    /// Returns whether decoding succeeds although the value at `place` has the wrong type.
    pub(super) fn hides_errors(&self, place: &Place) -> bool {
        self.positions(place).any(|(payload, pointer)| {
            [json!(true), json!([[["invalid"]]])].into_iter().all(|value| self.decodes(&with(payload, &pointer, value)))
        })
    }

    /// Returns whether an unknown variant at `place` is read as no value, instead of as an error or a fallback.
    pub(super) fn drops_unknown_variant(&self, place: &Place) -> bool {
        self.positions(place).any(|(payload, pointer)| {
            let saved = upcast(self.declared, self.version, &with(payload, &pointer, "outbox-unknown-variant".into()));
            saved.is_some_and(|saved| place.pointers(&saved).iter().all(|at| saved.pointer(at) == Some(&Value::Null)))
        })
    }

    fn decodes(&self, payload: &Value) -> bool {
        read(self.declared, self.version, payload).is_ok()
    }

    fn positions(&self, place: &Place) -> impl Iterator<Item = (&Value, String)> {
        self.payloads.iter().filter_map(|payload| Some((payload, place.pointers(payload).pop()?)))
    }

    /// Removes `field` from each payload that has it.
    fn omissions(&self, field: &Place) -> impl Iterator<Item = Value> {
        self.positions(field).filter_map(|(payload, pointer)| {
            let PathStep::Key(name) = field.steps.last()? else { return None };
            let mut without = payload.clone();
            without.pointer_mut(pointer.rsplit_once('/')?.0)?.as_object_mut()?.remove(name);
            Some(without)
        })
    }
}

fn with(payload: &Value, pointer: &str, value: Value) -> Value {
    let mut changed = payload.clone();
    if let Some(part) = changed.pointer_mut(pointer) {
        *part = value;
    }
    changed
}
