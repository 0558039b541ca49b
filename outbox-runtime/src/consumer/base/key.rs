//! Decodes aggregate IDs into primary keys. The inverse of `aggregate::key`.

use chrono::{DateTime, Local, NaiveDate, NaiveDateTime, NaiveTime, Utc};
use sea_orm::{
    Value,
    sea_query::{Enum, OptionEnum, ValueType},
};
use uuid::Uuid;

use crate::event::excerpt;

/// A primary key that can be decoded from an aggregate ID, as by
/// [`Delivery::aggregate_key`](crate::Delivery::aggregate_key).
///
/// Implemented for SeaORM's column types, including derived enums and newtypes, and for tuples of them. The compiler
/// infers `Shape`, which keeps the implementations apart.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be decoded from an aggregate ID",
    note = "use the type of the primary key column, or a tuple for a composite key"
)]
pub trait FromAggregateId<Shape>: Sized {
    /// Decodes `aggregate_id`.
    ///
    /// # Errors
    ///
    /// Returns a [`KeyError`] if the ID has another number of parts, or a part is not a value of its type.
    fn from_aggregate_id(aggregate_id: &str) -> Result<Self, KeyError>;
}

/// An aggregate ID does not match the requested key type. Call `aggregate_key` with the type of the producer's primary
/// key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot decode aggregate ID `{}` as `{key_type}`", excerpt(.aggregate_id))]
#[non_exhaustive]
pub struct KeyError {
    /// The aggregate ID.
    pub aggregate_id: String,
    /// The name of the requested type, for diagnostics.
    pub key_type: &'static str,
}

fn mismatch<K>(aggregate_id: &str) -> KeyError {
    KeyError { aggregate_id: aggregate_id.to_owned(), key_type: std::any::type_name::<K>() }
}

impl<T: ValueType> FromAggregateId<[(); 1]> for T {
    fn from_aggregate_id(aggregate_id: &str) -> Result<Self, KeyError> {
        decode_part::<T>(aggregate_id).ok_or_else(|| mismatch::<T>(aggregate_id))
    }
}

macro_rules! composite_keys {
    ($($columns:literal: $($part:ident)+;)+) => {$(
        impl<$($part: ValueType),+> FromAggregateId<[(); $columns]> for ($($part,)+) {
            fn from_aggregate_id(aggregate_id: &str) -> Result<Self, KeyError> {
                let error = || mismatch::<Self>(aggregate_id);
                let mut parts = aggregate_id.split('/').map(|part| part.replace("~1", "/").replace("~0", "~"));
                let key = ($(parts.next().and_then(|part| decode_part::<$part>(&part)).ok_or_else(error)?,)+);
                if parts.next().is_some() { Err(error()) } else { Ok(key) }
            }
        }
    )+};
}

composite_keys! {
    2: A B;
    3: A B C;
    4: A B C D;
    5: A B C D E;
    6: A B C D E F;
    7: A B C D E F G;
    8: A B C D E F G H;
    9: A B C D E F G H I;
    10: A B C D E F G H I J;
    11: A B C D E F G H I J K;
    12: A B C D E F G H I J K L;
}

/// Offers `T` each value that is encoded as `text`. `T` accepts only its own variant of [`Value`].
fn decode_part<T: ValueType>(text: &str) -> Option<T> {
    let accept = |values: Vec<Value>| values.into_iter().find_map(|value| <T as ValueType>::try_from(value).ok());
    accept(candidates(text, T::enum_type_name())).or_else(|| accept(optional::candidates(text)))
}

fn candidates(text: &str, enum_name: Option<&'static str>) -> Vec<Value> {
    let instant = DateTime::parse_from_rfc3339(text).ok();
    let variant = enum_name.map(|name| Enum { type_name: name.into(), value: text.to_owned().into() });
    let values = [
        Some(Value::from(text)),
        parse::<i8>(text),
        parse::<i16>(text),
        parse::<i32>(text),
        parse::<i64>(text),
        parse::<u8>(text),
        parse::<u16>(text),
        parse::<u32>(text),
        parse::<u64>(text),
        parse::<bool>(text),
        parse::<char>(text),
        parse::<Uuid>(text),
        parse::<NaiveDate>(text),
        parse::<NaiveTime>(text),
        parse::<NaiveDateTime>(text),
        instant.map(Value::from),
        instant.map(|instant| Value::from(instant.with_timezone(&Utc))),
        instant.map(|instant| Value::from(instant.with_timezone(&Local))),
        hex::decode(text).ok().map(Value::from),
        variant.map(|variant| Value::Enum(OptionEnum::Some(Box::new(variant)))),
    ];
    values.into_iter().flatten().collect()
}

fn parse<T: std::str::FromStr + Into<Value>>(text: &str) -> Option<Value> {
    text.parse::<T>().ok().map(Into::into)
}

/// Decodes the types that SeaORM only has if the application enables their features.
///
/// This crate cannot test for those features. Instead, an import of SeaORM's prelude shadows the aliases below with
/// the types that exist. The remaining aliases yield no new value.
#[allow(dead_code, reason = "an alias is unused if SeaORM has its type")]
mod optional {
    use chrono::{Datelike as _, NaiveDate, NaiveDateTime, NaiveTime, Timelike as _};
    use serde::de::DeserializeOwned;

    use super::parse;

    type Decimal = bool;
    type BigDecimal = bool;
    type TimeDate = bool;
    type TimeTime = bool;
    type TimeDateTime = bool;
    type TimeDateTimeWithTimeZone = bool;

    pub(super) fn candidates(text: &str) -> Vec<sea_orm::Value> {
        use sea_orm::prelude::*;

        let date = |date: NaiveDate| vec![i64::from(date.year()), date.ordinal().into()];
        let time =
            |time: NaiveTime| [time.hour(), time.minute(), time.second(), time.nanosecond()].map(i64::from).to_vec();
        let both = |at: NaiveDateTime| [date(at.date()), time(at.time())].concat();
        let instant = chrono::DateTime::parse_from_rfc3339(text).ok();
        let values: [Option<Value>; 6] = [
            parse::<Decimal>(text),
            parse::<BigDecimal>(text),
            text.parse().ok().map(date).and_then(from_parts::<TimeDate>),
            text.parse().ok().map(time).and_then(from_parts::<TimeTime>),
            text.parse().ok().map(both).and_then(from_parts::<TimeDateTime>),
            instant
                .map(|at| [both(at.naive_utc()), vec![0; 3]].concat())
                .and_then(from_parts::<TimeDateTimeWithTimeZone>),
        ];
        values.into_iter().flatten().collect()
    }

    /// The types of `time` deserialize from their numbers with any features, but from text only with an optional one.
    fn from_parts<T: DeserializeOwned + Into<sea_orm::Value>>(parts: Vec<i64>) -> Option<sea_orm::Value> {
        serde_json::from_value::<T>(parts.into()).ok().map(Into::into)
    }
}
