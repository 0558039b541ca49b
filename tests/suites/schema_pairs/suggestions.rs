//! Compares suggested `#[changed]` attributes with attributes that compile, and checks new variants of enums.

use std::collections::{BTreeMap, BTreeSet};

use outbox_runtime::{Envelope, event::DecodeError, schema::SchemaLock};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::Reader;

/// Declares the old event, and the new event without and with a new version.
macro_rules! revisions {
    ({ $($before:tt)* } { $($after:tt)* } $changes:tt) => {
        mod before {
            use super::*;
            side! { [v1 1] [] [] []; $($before)* meaning |event| json!(event); }
        }

        mod after {
            use super::*;
            side! { [v1 1 v2 $changes] [] [] []; $($after)* meaning |event| json!(event); }
        }
    };
}

/// Tests that the suggestion is `changed` apart from its placeholders, passes the lock and upcasts a payload.
macro_rules! case {
    (
        $name:ident, before $before:tt after $after:tt
        changed { $($changes:tt)* } placeholders $count:tt
        reads $stored:tt as $expected:tt
    ) => {
        mod $name {
            use super::*;
            revisions! { $before $after { $($changes)* } }

            #[test]
            fn suggestion_compiles_and_keeps_values() {
                let (directory, suggestion) = suggest(&before::v1::READER, &after::v1::READER);
                assert_completes(&suggestion, stringify!($($changes)*), $count);
                assert_upcasts(&after::v2::READER, &directory, json!($stored), &json!($expected));
            }
        }
    };
}

/// Tests that a new field is suggested first without and then with `compatible`, and that both forms work.
macro_rules! new_field {
    (
        $name:ident, before { $($before:tt)* } after { $($after:tt)* }
        changed { $($changes:tt)* } or { $($compatible:tt)* } placeholders [$first:tt, $second:tt]
        reads $stored:tt as $expected:tt
    ) => {
        mod $name {
            use super::*;

            mod before {
                use super::*;
                side! { [v1 1] [] [] []; $($before)* meaning |event| json!(event); }
            }

            mod after {
                use super::*;
                side! {
                    [v1 1 v2 { $($changes)* } v2_compatible { $($compatible)* }] [] [] [];
                    $($after)* meaning |event| json!(event);
                }
            }

            #[test]
            fn both_suggestions_compile_and_keep_values() {
                let forms = [
                    (&after::v2::READER, stringify!($($changes)*), $first),
                    (&after::v2_compatible::READER, stringify!($($compatible)*), $second),
                ];
                for (index, (reader, changes, placeholders)) in forms.into_iter().enumerate() {
                    let (directory, suggestions) = suggest_all(&before::v1::READER, &after::v1::READER);
                    assert_eq!(suggestions.len(), 2, "{suggestions:?}");
                    assert_completes(suggestions.get(index).unwrap(), changes, placeholders);
                    assert_upcasts(reader, &directory, json!($stored), &json!($expected));
                }
            }
        }
    };
}

/// Tests that `compatible` is neither suggested nor accepted. The old event must fail to read the new payload.
macro_rules! incompatible {
    ($name:ident, before $before:tt after $after:tt writes $payload:tt) => {
        mod $name {
            use super::*;
            revisions! { $before $after { compatible } }

            #[test]
            fn is_not_compatible() {
                let raw = Envelope::new("pair.changed", 1, json!($payload));
                (after::v1::READER.read)(&raw).unwrap();
                (before::v1::READER.read)(&raw).unwrap_err();
                let (directory, suggestion) = suggest(&before::v1::READER, &after::v1::READER);
                assert!(!suggestion.contains("compatible"), "{suggestion}");
                let error = after::v2::READER.lock(&directory).unwrap_err();
                assert!(error.problems.iter().any(|one| one.contains("is declared compatible with")), "{error}");
            }
        }
    };
}

/// Tests that `compatible` is suggested and accepted, and that the old event treats the payload as a newer version.
macro_rules! waits {
    ($name:ident, before $before:tt after $after:tt writes $payload:tt) => {
        mod $name {
            use super::*;
            revisions! { $before $after { compatible } }

            #[test]
            fn old_reader_waits_at_the_new_variant() {
                let (directory, suggestion) = suggest(&before::v1::READER, &after::v1::READER);
                assert_completes(&suggestion, "compatible", 0);
                after::v2::READER.lock(&directory).unwrap_or_else(|error| panic!("{error}"));
                let mut raw = Envelope::new("pair.changed", 2, json!($payload));
                raw.context.headers.insert("compatibleversion".to_owned(), "1".to_owned());
                assert_eq!(raw.compatible_version(), 1);
                (after::v2::READER.read)(&raw).unwrap();
                assert!(matches!((before::v1::READER.read)(&raw), Err(DecodeError::NewerVersion { .. })));
            }
        }
    };
}

/// Locks `before` and returns the only attribute that the lock suggests for `after`.
fn suggest(before: &Reader, after: &Reader) -> (TempDir, String) {
    let (directory, mut suggestions) = suggest_all(before, after);
    assert_eq!(suggestions.len(), 1, "{suggestions:?}");
    (directory, suggestions.remove(0))
}

fn suggest_all(before: &Reader, after: &Reader) -> (TempDir, Vec<String>) {
    let directory = tempfile::tempdir().unwrap();
    before.lock(&directory).unwrap_or_else(|error| panic!("{error}"));
    let error = SchemaLock::new(directory.path()).check_events([after.descriptor()]).unwrap_err();
    let [problem] = &error.problems[..] else { panic!("{error}") };
    let suggestions = problem.lines().map(str::trim).filter(|line| line.starts_with("#[changed("));
    (directory, suggestions.map(str::to_owned).collect())
}

/// Asserts that `changes` results from filling in every placeholder of `suggestion`.
fn assert_completes(suggestion: &str, changes: &str, placeholders: usize) {
    fn fits(pattern: &str, text: &str) -> bool {
        let Some((literal, rest)) = pattern.split_once("/*") else { return pattern == text };
        let rest = rest.split_once("*/").unwrap().1;
        text.strip_prefix(literal).is_some_and(|text| (1..text.len()).any(|end| fits(rest, text.split_at(end).1)))
    }
    let compact = |text: &str| text.split_whitespace().collect::<String>();
    assert!(fits(&compact(suggestion), &compact(&format!("#[changed(in = 2, {changes})]"))), "{suggestion}");
    assert_eq!(suggestion.matches("/*").count(), placeholders, "{suggestion}");
}

fn assert_upcasts(reader: &Reader, directory: &TempDir, stored: Value, expected: &Value) {
    reader.lock(directory).unwrap_or_else(|error| panic!("{error}"));
    let plain = SchemaLock::new(directory.path());
    plain.check_events(std::iter::once(reader.descriptor())).unwrap_or_else(|error| panic!("{error}"));
    let text = (reader.read)(&Envelope::new("pair.changed", 1, stored)).unwrap();
    assert_eq!(serde_json::from_str::<Value>(&text).unwrap(), *expected);
}

#[allow(clippy::single_option_map, reason = "the field's type dictates the signature")]
fn widen(old: Option<i32>) -> Option<i64> {
    old.map(i64::from)
}

fn to_text(old: u8) -> String {
    old.to_string()
}

new_field! {
    optional_field_added,
    before { event { qty: u8 } }
    after { event { qty: u8, note: Option<String> } }
    changed { added(note = None) } or { added(note = None), compatible } placeholders [0, 0]
    reads { "qty": 3 } as { "qty": 3, "note": null }
}

new_field! {
    nested_optional_field_added,
    before { struct Line { qty: u8 } event { lines: Vec<Line> } }
    after { struct Line { qty: u8, note: Option<String> } event { lines: Vec<Line> } }
    changed { added(lines.note = None) } or { added(lines.note = None), compatible } placeholders [0, 0]
    reads { "lines": [{ "qty": 3 }] } as { "lines": [{ "qty": 3, "note": null }] }
}

new_field! {
    required_field_added,
    before { event { qty: u8 } }
    after { event { qty: u8, days: u8 } }
    changed { added(days = 30) } or { added(days = 30), compatible } placeholders [1, 1]
    reads { "qty": 3 } as { "qty": 3, "days": 30 }
}

new_field! {
    nested_required_field_added,
    before { struct Line { qty: u8 } event { lines: Vec<Line> } }
    after { struct Line { qty: u8, days: u8 } event { lines: Vec<Line> } }
    changed { added(lines.days = 30) } or { added(lines.days = 30), compatible } placeholders [1, 1]
    reads { "lines": [{ "qty": 3 }] } as { "lines": [{ "qty": 3, "days": 30 }] }
}

new_field! {
    optional_field_added_to_tagged_variant,
    before { #[serde(tag = "type")] enum Pay { Cash, Card { id: u8 } } event { pay: Pay } }
    after { #[serde(tag = "type")] enum Pay { Cash, Card { id: u8, fee: Option<u8> } } event { pay: Pay } }
    changed { added(pay[type = Card].fee = None) }
    or { added(pay[type = Card].fee = None), compatible } placeholders [0, 0]
    reads { "pay": { "type": "Card", "id": 1 } } as { "pay": { "type": "Card", "id": 1, "fee": null } }
}

new_field! {
    optional_field_added_to_recursive_type,
    before { struct Part { parts: Vec<Part> } event { part: Part } }
    after { struct Part { parts: Vec<Part>, sku: Option<u8> } event { part: Part } }
    changed { retyped(part: Part) } or { compatible } placeholders [1, 0]
    reads { "part": { "parts": [{ "parts": [] }] } }
    as { "part": { "parts": [{ "parts": [], "sku": null }], "sku": null } }
}

new_field! {
    default_field_added_inside_tuple,
    before { struct Line { qty: u8 } event { stop: (u8, Line) } }
    after { struct Line { qty: u8, #[serde(default)] tax: u8 } event { stop: (u8, Line) } }
    changed { retyped(stop: (u8, Line)) } or { compatible } placeholders [1, 0]
    reads { "stop": [1, { "qty": 3 }] } as { "stop": [1, { "qty": 3, "tax": 0 }] }
}

case! {
    integer_widened,
    before { event { qty: i32 } }
    after { event { qty: i64 } }
    changed { retyped(qty: i32) } placeholders 0
    reads { "qty": 3 } as { "qty": 3 }
}

case! {
    nested_integer_widened,
    before { struct Line { qty: i32 } event { lines: Vec<Line> } }
    after { struct Line { qty: i64 } event { lines: Vec<Line> } }
    changed { retyped(lines.qty: i32) } placeholders 0
    reads { "lines": [{ "qty": 3 }] } as { "lines": [{ "qty": 3 }] }
}

case! {
    field_made_optional,
    before { event { qty: u8 } }
    after { event { qty: Option<u8> } }
    changed { retyped(qty: u8) } placeholders 0
    reads { "qty": 3 } as { "qty": 3 }
}

case! {
    nested_field_made_optional,
    before { struct Line { qty: u8 } event { lines: Vec<Line> } }
    after { struct Line { qty: Option<u8> } event { lines: Vec<Line> } }
    changed { retyped(lines.qty: u8) } placeholders 0
    reads { "lines": [{ "qty": 3 }] } as { "lines": [{ "qty": 3 }] }
}

case! {
    integer_becomes_text,
    before { event { qty: u8 } }
    after { event { qty: String } }
    changed { retyped(qty: u8, with = to_text) } placeholders 1
    reads { "qty": 3 } as { "qty": "3" }
}

case! {
    nested_integer_becomes_text,
    before { struct Line { qty: u8 } event { lines: Vec<Line> } }
    after { struct Line { qty: String } event { lines: Vec<Line> } }
    changed { retyped(lines.qty: u8, with = to_text) } placeholders 1
    reads { "lines": [{ "qty": 3 }] } as { "lines": [{ "qty": "3" }] }
}

case! {
    field_renamed,
    before { event { qty: u8 } }
    after { event { count: u8 } }
    changed { renamed(qty => count) } placeholders 1
    reads { "qty": 3 } as { "count": 3 }
}

case! {
    nested_field_renamed,
    before { struct Line { qty: u8 } event { lines: Vec<Line> } }
    after { struct Line { count: u8 } event { lines: Vec<Line> } }
    changed { renamed(lines.qty => count) } placeholders 1
    reads { "lines": [{ "qty": 3 }] } as { "lines": [{ "count": 3 }] }
}

case! {
    field_removed,
    before { event { qty: u8, note: Option<String> } }
    after { event { qty: u8 } }
    changed { removed(note: Option<String>) } placeholders 0
    reads { "qty": 3, "note": "a" } as { "qty": 3 }
}

case! {
    nested_field_removed,
    before { struct Line { qty: u8, note: Option<String> } event { lines: Vec<Line> } }
    after { struct Line { qty: u8 } event { lines: Vec<Line> } }
    changed { removed(lines.note: Option<String>) } placeholders 0
    reads { "lines": [{ "qty": 3, "note": "a" }] } as { "lines": [{ "qty": 3 }] }
}

case! {
    optional_integer_widened,
    before { event { qty: Option<i32> } }
    after { event { qty: Option<i64> } }
    changed { retyped(qty: Option<i32>, with = widen) } placeholders 1
    reads { "qty": 3 } as { "qty": 3 }
}

case! {
    set_replaced_by_optional_field,
    before { event { tags: BTreeSet<u8> } }
    after { event { note: Option<String> } }
    changed { added(note = None), removed(tags: BTreeSet<u8>) } placeholders 2
    reads { "tags": [3] } as { "note": null }
}

case! {
    keyword_field_added_to_strict_event,
    before { #[serde(deny_unknown_fields)] event { qty: u8 } }
    after { #[serde(deny_unknown_fields)] event { qty: u8, r#type: Option<u8> } }
    changed { added(r#type = None) } placeholders 0
    reads { "qty": 3 } as { "qty": 3, "type": null }
}

case! {
    serde_name_changed,
    before { event { #[serde(rename = "orderId")] order_id: u8 } }
    after { event { order_id: u8 } }
    changed { retyped(#[serde(rename = "orderId")] order_id: u8) } placeholders 0
    reads { "orderId": 3 } as { "order_id": 3 }
}

new_field! {
    quoted_key_added_to_map_values,
    before { struct Line { qty: u8 } event { lines: Option<BTreeMap<String, Line>> } }
    after {
        struct Line { qty: u8, #[serde(rename = "x-y")] note: Option<u8> }
        event { lines: Option<BTreeMap<String, Line>> }
    }
    changed { added(lines.*."x-y" = None) } or { added(lines.*."x-y" = None), compatible } placeholders [0, 0]
    reads { "lines": { "a": { "qty": 3 } } } as { "lines": { "a": { "qty": 3, "x-y": null } } }
}

case! {
    variant_renamed,
    before { enum Status { Open, Done } event { status: Status } }
    after { enum Status { Active, Done } event { status: Status } }
    changed { renamed(status::Open => Active) } placeholders 1
    reads { "status": "Open" } as { "status": "Active" }
}

case! {
    tagged_variant_renamed,
    before { #[serde(tag = "type")] enum Pay { Cash, Card { fee: u8 } } event { pay: Pay } }
    after { #[serde(tag = "type")] enum Pay { Cash, Credit { fee: u8 } } event { pay: Pay } }
    changed { renamed(pay.type::Card => Credit) } placeholders 1
    reads { "pay": { "type": "Card", "fee": 3 } } as { "pay": { "type": "Credit", "fee": 3 } }
}

case! {
    field_of_externally_tagged_variant_widened,
    before { enum Pay { Cash, Card { fee: u8 } } event { pay: Pay } }
    after { enum Pay { Cash, Card { fee: u16 } } event { pay: Pay } }
    changed { retyped(pay.Card.fee: u8) } placeholders 0
    reads { "pay": { "Card": { "fee": 3 } } } as { "pay": { "Card": { "fee": 3 } } }
}

case! {
    field_of_adjacently_tagged_variant_widened,
    before { #[serde(tag = "t", content = "c")] enum Pay { Cash, Card { fee: u8 } } event { pay: Pay } }
    after { #[serde(tag = "t", content = "c")] enum Pay { Cash, Card { fee: u16 } } event { pay: Pay } }
    changed { retyped(pay[t = Card].c.fee: u8) } placeholders 0
    reads { "pay": { "t": "Card", "c": { "fee": 3 } } } as { "pay": { "t": "Card", "c": { "fee": 3 } } }
}

case! {
    variant_removed,
    before { enum Status { Open, Done, Lost } event { status: Status } }
    after { enum Status { Open, Done } event { status: Status } }
    changed { renamed(status::Lost => Done) } placeholders 1
    reads { "status": "Lost" } as { "status": "Done" }
}

case! {
    closed_enum_extended,
    before { enum Status { Open, Done } event { status: Status } }
    after { enum Status { Open, Done, Lost } event { status: Status } }
    changed { compatible } placeholders 0
    reads { "status": "Open" } as { "status": "Open" }
}

case! {
    open_enum_extended,
    before { enum Status { Open, #[serde(other)] Unknown } event { status: Option<Status>, earlier: Vec<Status> } }
    after { enum Status { Open, Lost, #[serde(other)] Unknown } event { status: Option<Status>, earlier: Vec<Status> } }
    changed { compatible } placeholders 0
    reads { "status": "Open", "earlier": [] } as { "status": "Open", "earlier": [] }
}

case! {
    open_internally_tagged_enum_gains_data_variant,
    before { #[serde(tag = "type")] enum Pay { Cash, #[serde(other)] Unknown } event { pay: Pay } }
    after { #[serde(tag = "type")] enum Pay { Cash, Card { fee: u8 }, #[serde(other)] Unknown } event { pay: Pay } }
    changed { compatible } placeholders 0
    reads { "pay": { "type": "Cash" } } as { "pay": { "type": "Cash" } }
}

waits! {
    fallback_added_with_variant,
    before { enum Status { Open, Unknown } event { status: Status } }
    after { enum Status { Open, Lost, #[serde(other)] Unknown } event { status: Status } }
    writes { "status": "Lost" }
}

incompatible! {
    known_variant_of_open_enum_changed,
    before { #[serde(tag = "type")] enum Pay { Card { fee: u8 }, #[serde(other)] Unknown } event { pay: Pay } }
    after { #[serde(tag = "type")] enum Pay { Card { fee: u16 }, #[serde(other)] Unknown } event { pay: Pay } }
    writes { "pay": { "type": "Card", "fee": 300 } }
}

incompatible! {
    data_variant_of_open_enum_becomes_unit,
    before { enum Pay { Card(u8), #[serde(other)] Unknown } event { pay: Pay } }
    after { enum Pay { Card, #[serde(other)] Unknown } event { pay: Pay } }
    writes { "pay": "Card" }
}

waits! {
    open_externally_tagged_enum_gains_data_variant,
    before { enum Pay { Cash, #[serde(other)] Unknown } event { pay: Pay } }
    after { enum Pay { Cash, Card(u8), #[serde(other)] Unknown } event { pay: Pay } }
    writes { "pay": { "Card": 3 } }
}

waits! {
    open_adjacently_tagged_enum_gains_data_variant,
    before { #[serde(tag = "t", content = "c")] enum Pay { Cash, #[serde(other)] Unknown } event { pay: Pay } }
    after {
        #[serde(tag = "t", content = "c")]
        enum Pay { Cash, Card(Option<u8>), #[serde(other)] Unknown }
        event { pay: Pay }
    }
    writes { "pay": { "t": "Card", "c": 3 } }
}

waits! {
    optional_enum_gains_first_data_variant,
    before { enum Pay { Cash, Free } event { pay: Option<Pay> } }
    after { enum Pay { Cash, Free, Card(u8) } event { pay: Option<Pay> } }
    writes { "pay": { "Card": 3 } }
}

waits! {
    flattened_enum_extended,
    before { #[serde(tag = "type")] enum Pay { Cash, Free } event { qty: u8, #[serde(flatten)] pay: Pay } }
    after { #[serde(tag = "type")] enum Pay { Cash, Free, Card } event { qty: u8, #[serde(flatten)] pay: Pay } }
    writes { "qty": 1, "type": "Card" }
}
