//! Reads payloads for display in bounded memory.
//!
//! A parsed payload can take 130 times the size of its text, because each JSON object allocates a tree node.

use serde_json::Value;

use crate::db::Dialect;

/// Limits a parsed payload to about 13 MB, in addition to its strings.
const MAX_VALUES: usize = 200_000;
/// The number of values that take as much memory as one object.
const OBJECT_WEIGHT: usize = 20;

/// Returns SQL for the text of a JSON column.
pub(super) fn as_text(dialect: Dialect, column: &str) -> String {
    if dialect == Dialect::Postgres { format!("CAST({column} AS text)") } else { column.to_owned() }
}

/// Parses `json`, or returns it as a string if it has too many values.
pub(super) fn parse(json: &str) -> serde_json::Result<Value> {
    if is_too_large(json) { Ok(json.into()) } else { serde_json::from_str(json) }
}

/// Returns whether `json` has too many values to parse.
pub(crate) fn is_too_large(json: &str) -> bool {
    let mut values = 0;
    let mut is_quoted = false;
    let mut is_escaped = false;
    for byte in json.bytes() {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => is_quoted = !is_quoted,
            b'{' if !is_quoted => values += OBJECT_WEIGHT,
            b'[' | b',' if !is_quoted => values += 1,
            _ => {}
        }
    }
    values > MAX_VALUES
}
