//! The types that an *erasure* needs. An erasure clears the personal data in the stored events of one aggregate.
//!
//! [`Erased`] tells consumers to clear their copies too, and contains a [`Rule`] for doing so per event type and
//! version. [`FieldDefault`] supplies a value for an erased field that cannot be null.

use std::{
    collections::{BTreeMap, BTreeSet},
    marker::PhantomData,
    ops::Deref,
};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use uuid::Uuid;

use super::{decode::parse, envelope::Envelope, error::DecodeError, payload::Payload};

/// The event `outbox.erased`, which follows the events of an aggregate whose sensitive fields were erased.
///
/// A consumer clears its own stored copies of the earlier events when this one arrives. Add a handler to clean a read
/// model too; the delivery names the aggregate. The event needs no handler, even if unknown types are parked.
/// A handler receives the erasures of all aggregates, including those whose other events the consumer filters out.
///
/// An earlier event that has not been applied keeps its place. If it has [lost a value](Envelope::is_erased), its
/// handlers see the erased values, and the consumer chooses whether it runs effects or starts a saga. If a handler
/// rejects it, the consumer omits it and records that, so that it cannot block this event.
///
/// The stored copies are cleared even if this event is itself parked. A halted projection finds the erasure of its
/// parked event in the log, and clears that copy too. An effects closure that needs an erased response ends at that
/// step, and its handler receives `EffectOutcome::Erased`.
///
/// The payload tells a consumer which fields to clear, for each type that the aggregate emits, that is retired or that
/// was in the log. The consumer also applies its own `redact` lists. If neither side declares the type and version of a
/// stored event, the consumer replaces the whole payload with an empty object. Undeclared keys and payloads that do not
/// decode are only detected in events that were still in the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[doc(alias("GDPR", "tombstone"))]
pub struct Erased {
    pub(super) rules: Vec<Rule>,
    /// The events whose values were all erased, because they did not decode.
    pub(super) undecodable: BTreeSet<Uuid>,
}

#[cfg(feature = "_database")]
impl Erased {
    /// Returns the types with redacted fields that the aggregate may have emitted, even if the log no longer has them.
    pub(crate) fn redacted_types(&self) -> impl Iterator<Item = &str> {
        let rules = self.rules.iter().filter(|rule| !rule.fields.is_empty() || rule.all_except.is_some());
        rules.map(|rule| rule.event_type.as_str())
    }
}

impl Payload for Erased {
    const TYPE: &'static str = "outbox.erased";
    const VERSION: u16 = 1;

    fn load(raw: &Envelope) -> Result<Self, DecodeError> {
        parse(raw)
    }
}

/// How to erase the payloads of one type and version without their struct.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Rule {
    pub(super) event_type: String,
    pub(super) schema_version: u16,
    /// The erased value of each sensitive field, by JSON pointer.
    pub(super) values: BTreeMap<String, Value>,
    /// The names of the sensitive fields, including those that no logged event has provided a value for.
    pub(super) fields: BTreeSet<String>,
    /// If set, all other keys are sensitive too. They cannot be listed, because they may be data.
    pub(super) all_except: Option<BTreeSet<String>>,
}

/// Lets `#[derive(DomainEvent)]` get the default of a field's type as JSON, if the type has one.
///
/// A macro cannot tell whether a type implements `Default`, so it always generates `FieldDefault::of(|event|
/// &event.field).json()`. If the bounds of that `json` do not hold, method lookup follows `Deref` to
/// [`NoDefault::json`] instead of failing to compile.
#[derive(Debug)]
pub struct FieldDefault<T>(PhantomData<T>);

/// Stands for a type that has no serializable default.
#[derive(Debug)]
pub struct NoDefault;

impl<T> FieldDefault<T> {
    /// Infers the type from a function that selects the field.
    pub fn of<E>(_: fn(&E) -> &T) -> Self {
        Self(PhantomData)
    }
}

impl<T: Default + Serialize> FieldDefault<T> {
    /// Returns the default as JSON.
    #[allow(clippy::unused_self, reason = "found by method lookup")]
    pub fn json(&self) -> Option<Value> {
        serde_json::to_value(T::default()).ok()
    }
}

impl NoDefault {
    /// Returns `None`.
    #[allow(clippy::unused_self, reason = "found by method lookup")]
    pub fn json(&self) -> Option<Value> {
        None
    }
}

impl<T> Deref for FieldDefault<T> {
    type Target = NoDefault;
    fn deref(&self) -> &Self::Target {
        &NoDefault
    }
}
