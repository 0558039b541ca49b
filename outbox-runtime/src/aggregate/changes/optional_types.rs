//! Converts the column types that exist only if the application enables a feature of SeaORM, such as `Decimal`.
//!
//! This crate cannot test those features with `cfg`. It therefore declares a substitute for each type. A function imports
//! SeaORM's prelude, which shadows the substitute if the real type exists.
#![allow(dead_code, unused_imports, reason = "either a substitute or its import is unused")]

use std::{fmt, str::FromStr};

use chrono::{Datelike as _, NaiveDate, NaiveDateTime, NaiveTime, Timelike as _};
use sea_orm::{
    ColumnType, Value,
    sea_query::{ArrayType, Nullable, ValueType, ValueTypeErr},
};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value as Json, json};

pub(super) type Decoder = fn(Option<&Json>) -> Option<Value>;

/// Decodes `NULL` as that of `T`, and any other value with `read`.
pub(super) fn convert<T: Into<Value> + Nullable>(
    json: Option<&Json>,
    read: impl FnOnce(&Json) -> Option<T>,
) -> Option<Value> {
    json.map_or_else(|| Some(T::null()), |json| read(json).map(Into::into))
}

pub(super) fn parse<T: FromStr + Into<Value> + Nullable>(json: Option<&Json>) -> Option<Value> {
    convert(json, |json| json.as_str()?.parse::<T>().ok())
}

/// The substitute, which no conversion creates.
#[derive(Deserialize)]
enum Absent {}

type BigDecimal = Absent;
type Decimal = Absent;
type IpNetwork = Absent;
type MacAddress = Absent;
type PgVector = Absent;
type TimeDate = Absent;
type TimeDateTime = Absent;
type TimeDateTimeWithTimeZone = Absent;
type TimeTime = Absent;

/// Stores the types of the `time` crate like those of chrono, and any other as the text of its SQL literal.
pub(super) fn encode(value: &Value) -> Json {
    use sea_orm::prelude::*;

    // The literal of a time would lack its nanoseconds.
    let time = || Some(json!(NaiveTime::parse_from_str(&display::<TimeTime>(value)?, "%T%.f").ok()?));
    let local = || Some(json!(NaiveDateTime::parse_from_str(&display::<TimeDateTime>(value)?, "%F %T%.f").ok()?));
    let instant = || {
        let text = display::<TimeDateTimeWithTimeZone>(value)?;
        Some(json!(chrono::DateTime::parse_from_str(text.strip_suffix(":00")?, "%F %T%.f %:z").ok()?))
    };
    time().or_else(local).or_else(instant).unwrap_or_else(|| value.to_string().trim_matches('\'').into())
}

fn display<T: ValueType + fmt::Display>(value: &Value) -> Option<String> {
    T::try_from(value.clone()).ok().map(|value| value.to_string())
}

pub(super) fn decoders() -> [Decoder; 8] {
    use sea_orm::{prelude::*, sea_query::value::prelude::*};

    [
        parse::<Decimal>,
        parse::<BigDecimal>,
        parse::<IpNetwork>,
        parse::<MacAddress>,
        |json| from_parts::<TimeDate, NaiveDate>(json, date_parts),
        |json| from_parts::<TimeTime, NaiveTime>(json, time_parts),
        |json| from_parts::<TimeDateTime, NaiveDateTime>(json, local_parts),
        |json| from_parts::<TimeDateTimeWithTimeZone, chrono::DateTime<chrono::FixedOffset>>(json, instant_parts),
    ]
}

/// Reads `json` as the chrono type `C`. The `time` crate deserializes a list of numbers with any of its features.
fn from_parts<T, C>(json: Option<&Json>, parts: fn(C) -> Vec<i64>) -> Option<Value>
where
    T: DeserializeOwned + Into<Value> + Nullable,
    C: DeserializeOwned,
{
    convert(json, |json| T::deserialize(Json::from(parts(C::deserialize(json).ok()?))).ok())
}

fn date_parts(date: NaiveDate) -> Vec<i64> {
    vec![date.year().into(), date.ordinal().into()]
}

fn time_parts(time: NaiveTime) -> Vec<i64> {
    [time.hour(), time.minute(), time.second(), time.nanosecond()].map(i64::from).into()
}

fn local_parts(local: NaiveDateTime) -> Vec<i64> {
    [date_parts(local.date()), time_parts(local.time())].concat()
}

fn instant_parts(instant: chrono::DateTime<chrono::FixedOffset>) -> Vec<i64> {
    let offset = i64::from(instant.offset().local_minus_utc());
    [local_parts(instant.naive_local()), vec![offset / 3_600, offset / 60 % 60, offset % 60]].concat()
}

pub(super) fn vector(json: Option<&Json>) -> Option<Value> {
    use sea_orm::prelude::*;

    convert(json, |json| serde_json::from_str::<PgVector>(json.as_str()?).ok())
}

impl From<Absent> for Value {
    fn from(absent: Absent) -> Self {
        match absent {}
    }
}

impl Nullable for Absent {
    fn null() -> Value {
        Value::Bool(None)
    }
}

impl FromStr for Absent {
    type Err = ValueTypeErr;

    fn from_str(_: &str) -> Result<Self, ValueTypeErr> {
        Err(ValueTypeErr)
    }
}

impl fmt::Display for Absent {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {}
    }
}

impl ValueType for Absent {
    fn try_from(_: Value) -> Result<Self, ValueTypeErr> {
        Err(ValueTypeErr)
    }

    fn type_name() -> String {
        String::new()
    }

    fn array_type() -> ArrayType {
        ArrayType::Bool
    }

    fn column_type() -> ColumnType {
        ColumnType::Boolean
    }
}
