//! The storage format of envelopes in the inbox tables, such as `outbox_consumer_parked`.

use std::collections::BTreeMap;

use sea_orm::{DbErr, QueryResult};
use serde_json::{Map, Value, json, value::RawValue};

use crate::{db::Row as _, event::Envelope};

/// Encodes an envelope as a JSON object.
///
/// PostgreSQL's `jsonb` rejects U+0000, so an envelope that contains it is stored as a string of JSON text instead.
pub(super) fn encode(envelope: &Envelope) -> Result<Value, DbErr> {
    let json_error = |error: serde_json::Error| DbErr::Json(error.to_string());
    let text = serde_json::to_string(envelope).map_err(json_error)?;
    // This also matches an escaped backslash followed by `u0000`, which is harmless.
    if text.contains(r"\u0000") { Ok(text.into()) } else { serde_json::to_value(envelope).map_err(json_error) }
}

/// Decodes either form written by [`encode`].
pub(super) fn decode(json: Value) -> Result<Envelope, String> {
    let json = match json {
        Value::String(text) => serde_json::from_str(&text).map_err(|error| error.to_string())?,
        json => json,
    };
    if !json.is_object() {
        // Serde's error would quote the value and leak the payload.
        return Err("expected a JSON object".into());
    }
    serde_json::from_value(json).map_err(|error| error.to_string())
}

/// Decodes the `envelope` column.
pub(crate) fn from_row(row: &QueryResult) -> Result<Envelope, String> {
    decode(row.get("envelope").map_err(|error| error.to_string())?)
}

/// Returns a stored envelope after `edit`, or `None` if the column is `NULL`. Anything else loses its content.
pub(super) fn rewrite_column(
    row: &QueryResult,
    column: &str,
    edit: &dyn Fn(&mut Envelope),
) -> Result<Option<Value>, DbErr> {
    match row.get::<Option<Value>>(column).map(|json| json.map(decode)) {
        Ok(None) => Ok(None),
        Ok(Some(Ok(mut event))) => {
            edit(&mut event);
            encode(&event).map(Some)
        }
        Ok(Some(Err(_))) | Err(_) => Ok(Some(json!([null]))),
    }
}

/// Decodes the text of either form written by [`encode`], and passes the payload's JSON text to `parse_payload`.
pub(super) fn decode_with(
    text: &str,
    parse_payload: fn(&str) -> serde_json::Result<Value>,
) -> Result<Envelope, String> {
    let inner = text.starts_with('"').then(|| serde_json::from_str::<String>(text).ok()).flatten();
    // Serde's error would quote the value and leak the payload.
    let fields: BTreeMap<String, &RawValue> =
        serde_json::from_str(inner.as_deref().unwrap_or(text)).map_err(|_| "expected a JSON object".to_owned())?;
    let mut json = Map::new();
    for (name, raw) in fields {
        let value = if name == "payload" { parse_payload(raw.get()) } else { serde_json::from_str(raw.get()) };
        json.insert(name, value.map_err(|error| error.to_string())?);
    }
    decode(Value::Object(json))
}
