//! Encodes primary keys as aggregate IDs. `consumer::key` decodes them.

use chrono::{DateTime, NaiveDate, NaiveDateTime, NaiveTime, SecondsFormat};
use sea_orm::{
    Value,
    sea_query::{OptionEnum, ValueTuple},
};

use super::error::SaveError;
use crate::event::{MAX_AGGREGATE_ID, excerpt};

/// Encodes `key` as text.
///
/// The parts of a composite key are joined with `/` and escaped as in JSON Pointer (RFC 6901): `~` becomes `~0` and `/`
/// becomes `~1`. A single-column key is not escaped.
pub(crate) fn encode(aggregate: &'static str, key: ValueTuple) -> Result<String, SaveError> {
    let unsupported = |found: &Value| SaveError::Key {
        aggregate,
        problem: format!(
            "unsupported key type {}; use an integer, decimal, text, UUID, binary or timestamp key",
            excerpt(&format!("{found:?}"))
        ),
    };
    let mut parts = Vec::new();
    for value in key {
        parts.push(encode_part(&value).ok_or_else(|| unsupported(&value))?);
    }
    let id = match <[String; 1]>::try_from(parts) {
        Ok([single]) => single,
        Err(parts) => parts.iter().map(|part| part.replace('~', "~0").replace('/', "~1")).collect::<Vec<_>>().join("/"),
    };
    let length = id.chars().count();
    if length > MAX_AGGREGATE_ID {
        let problem = format!("key has {length} characters, but the limit is {MAX_AGGREGATE_ID}");
        return Err(SaveError::Key { aggregate, problem });
    }
    if id.contains('\0') {
        return Err(SaveError::Key { aggregate, problem: "key contains U+0000".into() });
    }
    Ok(id)
}

fn encode_part(value: &Value) -> Option<String> {
    Some(match value {
        Value::TinyInt(Some(n)) => n.to_string(),
        Value::SmallInt(Some(n)) => n.to_string(),
        Value::Int(Some(n)) => n.to_string(),
        Value::BigInt(Some(n)) => n.to_string(),
        Value::TinyUnsigned(Some(n)) => n.to_string(),
        Value::SmallUnsigned(Some(n)) => n.to_string(),
        Value::Unsigned(Some(n)) => n.to_string(),
        Value::BigUnsigned(Some(n)) => n.to_string(),
        Value::Bool(Some(b)) => b.to_string(),
        Value::Char(Some(c)) => c.to_string(),
        Value::String(Some(text)) => text.clone(),
        Value::Uuid(Some(id)) => id.to_string(),
        Value::Enum(OptionEnum::Some(e)) => e.value.to_string(),
        Value::Bytes(Some(bytes)) => hex::encode(bytes),
        Value::Float(_) | Value::Double(_) => return None,
        other => {
            let literal = other.to_string();
            return encode_decimal(&literal).or_else(|| encode_temporal(&literal));
        }
    })
}

/// Removes the trailing zeros of a decimal's SQL literal, because its column can add them.
fn encode_decimal(literal: &str) -> Option<String> {
    let text = if literal.contains('.') { literal.trim_end_matches('0').trim_end_matches('.') } else { literal };
    let is_decimal = text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'-' | b'.'));
    is_decimal.then(|| if text == "-0" { "0" } else { text }.to_owned())
}

/// Converts the SQL literal of a date, time or timestamp to ISO 8601.
///
/// The literal also covers the types of the `time` crate, whose variants of [`Value`] exist only if the application
/// enables them. Like PostgreSQL, this discards offsets and nanoseconds, so a key has the same ID before and after it
/// is stored.
fn encode_temporal(literal: &str) -> Option<String> {
    let text = literal.trim_matches('\'');
    DateTime::parse_from_str(text, "%F %T%.f %:z")
        .map(|instant| instant.to_utc().to_rfc3339_opts(SecondsFormat::Micros, true))
        .or_else(|_| NaiveDateTime::parse_from_str(text, "%F %T%.f").map(|at| at.format("%FT%T%.6f").to_string()))
        .or_else(|_| NaiveTime::parse_from_str(text, "%T%.f").map(|time| time.format("%T%.6f").to_string()))
        .or_else(|_| NaiveDate::parse_from_str(text, "%F").map(|date| date.to_string()))
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_decimals_have_one_encoding() {
        for (literal, expected) in [("42", "42"), ("420.00", "420"), ("-0.50", "-0.5"), ("-0.0", "0"), ("100", "100")] {
            assert_eq!(encode_decimal(literal).as_deref(), Some(expected));
        }
        assert_eq!(["NULL", "1E+20", "'2026-03-01'"].map(encode_decimal), [None, None, None]);
    }

    #[test]
    fn temporal_keys_have_one_encoding() -> Result<(), chrono::ParseError> {
        let instant = DateTime::parse_from_rfc3339("2026-03-01T01:30:00.123456789+02:00")?;
        for (value, expected) in [
            (Value::from(instant), Some("2026-02-28T23:30:00.123456Z")),
            (instant.to_utc().into(), Some("2026-02-28T23:30:00.123456Z")),
            (instant.with_timezone(&chrono::Local).into(), Some("2026-02-28T23:30:00.123456Z")),
            (instant.naive_local().into(), Some("2026-03-01T01:30:00.123456")),
            (instant.time().into(), Some("01:30:00.123456")),
            (instant.date_naive().into(), Some("2026-03-01")),
            (Value::ChronoDateTime(None), None),
            (Value::Double(Some(1.5)), None),
        ] {
            assert_eq!(encode_part(&value).as_deref(), expected, "{value:?}");
        }
        Ok(())
    }
}
