//! Converts the value of a column to JSON and back.
//!
//! The JSON is meant to be shown, so it does not name the value's type. Decoding instead offers each variant of [`Value`]
//! to the requested Rust type, which accepts only its own. `None` stands for SQL's `NULL`, because a JSON column can also
//! hold `null`.

use std::{panic::catch_unwind, str::FromStr};

use chrono::{DateTime, FixedOffset, Local, NaiveDate, NaiveDateTime, NaiveTime, Utc};
use sea_orm::{
    ColumnType, Value,
    sea_query::{ArrayType, Enum, Nullable, OptionEnum, ValueType, sea_value_to_json_value},
};
use serde::{Deserialize as _, de::DeserializeOwned};
use serde_json::{Value as Json, json};
use uuid::Uuid;

use super::optional_types::{self, Decoder, convert, parse};

/// Precedes the hexadecimal digits of bytes, as in PostgreSQL.
const BYTES_PREFIX: &str = "\\x";

pub(super) fn encode(value: Value) -> Option<Json> {
    if !value.is_some() {
        return None;
    }
    Some(match value {
        Value::Bool(_)
        | Value::TinyInt(_)
        | Value::SmallInt(_)
        | Value::Int(_)
        | Value::BigInt(_)
        | Value::TinyUnsigned(_)
        | Value::SmallUnsigned(_)
        | Value::Unsigned(_)
        | Value::BigUnsigned(_)
        | Value::Char(_)
        | Value::Enum(_)
        | Value::Uuid(_) => sea_value_to_json_value(&value),
        Value::Float(number) => encode_single(number?),
        Value::Double(number) => encode_double(number?),
        Value::String(text) => text?.into(),
        Value::Bytes(bytes) => format!("{BYTES_PREFIX}{}", hex::encode(bytes?)).into(),
        Value::Json(json) => *json?,
        Value::ChronoDate(date) => json!(date),
        Value::ChronoTime(time) => json!(time),
        Value::ChronoDateTime(time) => json!(time),
        Value::ChronoDateTimeUtc(time) => json!(time),
        Value::ChronoDateTimeLocal(time) => json!(time),
        Value::ChronoDateTimeWithTimeZone(time) => json!(time),
        #[cfg(feature = "postgres")]
        Value::Array(_, items) => items?.into_iter().map(|item| encode(item).unwrap_or_default()).collect(),
        #[allow(unreachable_patterns, reason = "depends on the features of SeaORM")]
        other => optional_types::encode(&other),
    })
}

/// JSON has no numbers for NaN and the infinities.
fn encode_double(number: f64) -> Json {
    if number.is_finite() { number.into() } else { number.to_string().into() }
}

/// Prefers 0.1 to the exact 0.10000000149011612.
fn encode_single(number: f32) -> Json {
    let short = number.to_string().parse().map(encode_double).ok();
    let is_exact = |json: &Json| f32::deserialize(json).is_ok_and(|read| read.to_bits() == number.to_bits());
    short.filter(is_exact).unwrap_or_else(|| encode_double(number.into()))
}

/// Returns `None` if `json` is not a value of `T`.
pub(super) fn decode<T: ValueType>(json: Option<&Json>) -> Option<T> {
    scalars(json)
        .find_map(|value| T::try_from(value).ok())
        // sea-query unwraps the elements of an array, which fails if an enum has lost a variant.
        .or_else(|| catch_unwind(|| T::try_from(compound(json, &T::column_type(), T::array_type)?).ok()).ok()?)
}

const DECODERS: [Decoder; 22] = [
    deserialize::<String>,
    deserialize::<bool>,
    deserialize::<i8>,
    deserialize::<i16>,
    deserialize::<i32>,
    deserialize::<i64>,
    deserialize::<u8>,
    deserialize::<u16>,
    deserialize::<u32>,
    deserialize::<u64>,
    float::<f32>,
    float::<f64>,
    deserialize::<char>,
    deserialize::<Uuid>,
    deserialize::<NaiveDate>,
    deserialize::<NaiveTime>,
    deserialize::<NaiveDateTime>,
    deserialize::<DateTime<Utc>>,
    deserialize::<DateTime<Local>>,
    deserialize::<DateTime<FixedOffset>>,
    |json| convert(json, |json| hex::decode(json.as_str()?.strip_prefix(BYTES_PREFIX)?).ok()),
    |json| convert(json, |json| Some(json.clone())),
];

/// Returns each value that `json` may stand for, except those of [`compound`].
fn scalars(json: Option<&Json>) -> impl Iterator<Item = Value> {
    DECODERS.into_iter().chain(optional_types::decoders()).filter_map(move |decode| decode(json))
}

/// Decodes the variants that need details of the Rust type. `element` is a function because it panics for a vector.
fn compound(json: Option<&Json>, column_type: &ColumnType, element: fn() -> ArrayType) -> Option<Value> {
    match column_type {
        ColumnType::Vector(_) => optional_types::vector(json),
        #[cfg(feature = "postgres")]
        ColumnType::Array(_) => {
            let Some(json) = json else { return Some(Value::Array(element(), None)) };
            let items = json.as_array()?.iter().map(|item| of_type(Some(item), &element()));
            Some(Value::Array(element(), Some(Box::new(items.collect::<Option<_>>()?))))
        }
        _ => of_type(json, &element()),
    }
}

fn of_type(json: Option<&Json>, wanted: &ArrayType) -> Option<Value> {
    let ArrayType::Enum(name) = wanted else { return scalars(json).find(|value| value.array_type() == *wanted) };
    let type_name = (**name).clone();
    Some(Value::Enum(match json {
        Some(json) => OptionEnum::Some(Box::new(Enum { type_name, value: json.as_str()?.to_owned().into() })),
        None => OptionEnum::None(type_name),
    }))
}

fn deserialize<T: DeserializeOwned + Into<Value> + Nullable>(json: Option<&Json>) -> Option<Value> {
    convert(json, |json| T::deserialize(json).ok())
}

fn float<T: DeserializeOwned + FromStr + Into<Value> + Nullable>(json: Option<&Json>) -> Option<Value> {
    if matches!(json.and_then(Json::as_str), Some("NaN" | "inf" | "-inf")) {
        parse::<T>(json)
    } else {
        deserialize::<T>(json)
    }
}
