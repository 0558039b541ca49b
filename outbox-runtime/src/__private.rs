//! What generated code may name. Not part of the public interface.
#![allow(missing_docs)]

use std::sync::Arc;

pub use chrono;
pub use inventory;
pub use schemars;
pub use sea_orm::{ActiveModelTrait, ColumnTrait, DatabaseTransaction, DbErr, EntityTrait, PrimaryKeyTrait};
pub use serde;
use serde::de::DeserializeOwned;
pub use uuid::Uuid;

#[cfg(feature = "testing")]
pub use crate::event::schema_of;
pub use crate::{__describe_event as describe_event, aggregate::generated::*, event::EventSetDescriptor};
use crate::{
    event,
    event::{BoxError, DecodeError, Payload, RawEvent, UpcastFrom},
};

/// A payload whose struct is gone.
pub type Json = serde_json::Value;

/// What serde reads as `None` where the field is missing.
#[diagnostic::on_unimplemented(
    message = "this field is not always written, and without it nobody can read the event",
    label = "not an `Option`",
    note = "add `default` to its `#[serde(…)]`, make it an `Option`, or say `skip` if it is never written",
    note = "of other types that hold an `Option` only serde knows that they may be missing: `default` does them no harm"
)]
pub trait MayBeMissing {}

impl<T> MayBeMissing for Option<T> {}
impl<T: MayBeMissing> MayBeMissing for Box<T> {}
impl<T: MayBeMissing> MayBeMissing for Arc<T> {}

/// Reads `raw` as exactly version `P::VERSION`.
pub fn parse<P: Payload + DeserializeOwned>(raw: &RawEvent) -> Result<P, DecodeError> {
    crate::event::parse(raw)
}

/// Whether the event is stored under one of these names.
pub fn is_named(raw: &RawEvent, ty: &str, formerly: &[&str]) -> bool {
    event::is_named(raw, ty, formerly)
}

/// Reads `raw` as version `P::VERSION`, or as an older one that is converted.
pub fn parse_or_upcast<P, Old>(raw: &RawEvent) -> Result<P, DecodeError>
where
    P: Payload + DeserializeOwned + UpcastFrom<Old>,
    Old: Payload,
{
    if is_older::<P>(raw) { upcast(raw) } else { event::parse(raw) }
}

/// The JSON of exactly version `P::VERSION`.
pub fn json<P: Payload>(raw: &RawEvent) -> Result<Json, DecodeError> {
    event::as_read::<P>(raw).map(|()| raw.payload.clone())
}

/// As [`parse_or_upcast`], of a version whose struct is gone.
pub fn json_or_upcast<P, Old>(raw: &RawEvent, new: fn(Json) -> P) -> Result<P, DecodeError>
where
    P: Payload + UpcastFrom<Old>,
    Old: Payload,
{
    if is_older::<P>(raw) { upcast(raw) } else { json::<P>(raw).map(new) }
}

/// What an upcaster made of JSON.
pub fn from_json<P: Payload + DeserializeOwned>(json: &Json) -> Result<P, BoxError> {
    Ok(event::as_shaped(json)?)
}

fn is_older<P: Payload>(raw: &RawEvent) -> bool {
    event::is_of::<P>(raw) && (1..P::VERSION).contains(&raw.version)
}

fn upcast<P, Old>(raw: &RawEvent) -> Result<P, DecodeError>
where
    P: Payload + UpcastFrom<Old>,
    Old: Payload,
{
    // It has the names of the newest, whatever those of a struct written by hand are.
    let old = if event::is_of::<Old>(raw) {
        Old::load(raw)?
    } else {
        Old::load(&RawEvent { ty: Old::TYPE.to_owned(), ..raw.clone() })?
    };
    P::upcast_from(old, &raw.context).map_err(|source| DecodeError::Upcast { ty: P::TYPE, from: Old::VERSION, source })
}

/// Whether two events have the same wire name. An empty one is no name: such an event was refused already.
pub const fn same_text(a: &str, b: &str) -> bool {
    let (mut a, mut b) = (a.as_bytes(), b.as_bytes());
    if a.is_empty() {
        return false;
    }
    while let ([first, rest @ ..], [other, others @ ..]) = (a, b) {
        if *first != *other {
            return false;
        }
        (a, b) = (rest, others);
    }
    a.is_empty() && b.is_empty()
}

/// Whether something may be stored that both events read: they have a name in common, of today or of before.
pub const fn share_a_name(ty: &str, mut formerly: &[&str], other: &str, others: &[&str]) -> bool {
    if same_text(ty, other) || is_among(ty, others) || is_among(other, formerly) {
        return true;
    }
    while let [name, rest @ ..] = formerly {
        if is_among(name, others) {
            return true;
        }
        formerly = rest;
    }
    false
}

const fn is_among(name: &str, mut names: &[&str]) -> bool {
    while let [first, rest @ ..] = names {
        if same_text(name, first) {
            return true;
        }
        names = rest;
    }
    false
}

/// Registers an event with the tools. What stands behind the braces is compiled with the feature `testing` only.
#[cfg(feature = "testing")]
#[doc(hidden)]
#[macro_export]
macro_rules! __describe_event {
    ({ $($fact:ident: $is:expr),* $(,)? } $($more:ident: $code:expr),* $(,)?) => {
        $crate::__private::inventory::submit! { $crate::EventDescriptor { $($fact: $is,)* $($more: $code,)* } }
    };
}

/// Registers an event with the tools.
#[cfg(not(feature = "testing"))]
#[doc(hidden)]
#[macro_export]
macro_rules! __describe_event {
    ({ $($fact:ident: $is:expr),* $(,)? } $($more:tt)*) => {
        $crate::__private::inventory::submit! { $crate::EventDescriptor { $($fact: $is,)* } }
    };
}
