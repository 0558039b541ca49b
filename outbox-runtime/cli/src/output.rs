//! Command output and formatting helpers.

use std::fmt::Write as _;

use chrono::{DateTime, SecondsFormat, Utc};
use comfy_table::{Table, presets::NOTHING};
pub(super) use outbox_runtime::admin::unstable::format_age;
use serde_json::Value;

/// The result of a command in both output formats.
#[derive(Debug)]
pub(super) struct Output {
    pub(super) text: String,
    pub(super) json: Value,
    pub(super) exit_code: u8,
}

impl Output {
    pub(super) fn new(text: impl Into<String>, json: Value) -> Self {
        Self { text: text.into(), json, exit_code: 0 }
    }

    /// Adds a line to the text for each likely cause of an empty result.
    pub(super) fn add_hints(&mut self, hints: impl IntoIterator<Item = String>) {
        for hint in hints {
            let _ = write!(self.text, "\nhint: {}", escape(&hint));
        }
    }
}

/// Escapes the characters with which stored text could control a terminal, start a line, or hide or reorder text.
///
/// The escapes are those of JSON, so applying this to serialized JSON does not change its value.
pub(super) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        let is_invisible = matches!(
            c,
            '\u{61c}'
                | '\u{200b}'..='\u{200f}'
                | '\u{2028}'..='\u{202e}'
                | '\u{2060}'..='\u{206f}'
                | '\u{feff}'
                | '\u{e0000}'..='\u{e007f}'
        );
        if c == '\n' {
            escaped.push_str("\\n");
        } else if c.is_control() || is_invisible {
            for unit in c.encode_utf16(&mut [0; 2]) {
                let _ = write!(escaped, "\\u{unit:04x}");
            }
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// [Escapes](escape) each line of a command's output. A value that may contain a newline must already be escaped.
pub(super) fn sanitize(text: &str) -> String {
    // Scripts and lock files may have been checked out with CRLF.
    text.split('\n').map(|line| escape(line.trim_end_matches('\r'))).collect::<Vec<_>>().join("\n")
}

/// Adds `fields` to a JSON object.
pub(super) fn with_fields<const N: usize>(mut json: Value, fields: [(&str, Value); N]) -> Value {
    if let Value::Object(object) = &mut json {
        object.extend(fields.map(|(name, value)| (name.to_owned(), value)));
    }
    json
}

/// Renders a borderless table with one line per row.
pub(super) fn table(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(NOTHING).set_header(header.iter().copied());
    for row in rows {
        table.add_row(row.into_iter().map(|cell| escape(&cell)));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.lines().map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}

pub(super) fn format_elapsed(since: DateTime<Utc>) -> String {
    format_age((Utc::now() - since).to_std().unwrap_or_default())
}

pub(super) fn format_time(time: DateTime<Utc>) -> String {
    time.to_rfc3339_opts(SecondsFormat::Millis, true)
}

/// Names an aggregate, as in `order 1` or `order 1 of tenant acme`.
pub(super) fn format_aggregate(name: &str, id: &str, tenant: Option<&str>) -> String {
    tenant.map_or_else(|| format!("{name} {id}"), |tenant| format!("{name} {id} of tenant {tenant}"))
}

pub(super) fn truncate(text: &str, max_chars: usize) -> String {
    if text.chars().count() <= max_chars {
        return text.to_owned();
    }
    text.chars().take(max_chars.saturating_sub(1)).chain(['…']).collect()
}

pub(super) fn plural(count: u64, one: &str, many: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}
