//! Changes to fields and their serde attributes.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use serde::{Deserialize, Deserializer};

use crate::{inverted, is_default, list};

fn lowercase<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    String::deserialize(deserializer).map(|text| text.to_lowercase())
}

fn null_as_zero<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    Option::<u32>::deserialize(deserializer).map(Option::unwrap_or_default)
}

fn unchanged<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<T, D::Error> {
    T::deserialize(deserializer)
}

pair! {
    optional_field_renamed: Changes,
    both { meaning |e| format!("{:?}", e.note); }
    before { event { note: Option<String> } }
    after { event { #[serde(rename = "comment")] note: Option<String> } }
    values [Event { note: None }, Event { note: Some("fragile".into()) }]
}

pair! {
    rust_field_renamed_with_wire_name_kept: Harmless,
    before { event { amount: i64 } meaning |e| e.amount; }
    after { event { #[serde(rename = "amount")] total: i64 } meaning |e| e.total; }
    values [Event { amount: 4_200 }]
}

pair! {
    nested_rust_field_renamed_with_wire_name_kept: Harmless,
    both { event { lines: Vec<Line> } }
    before { struct Line { qty: u32, cents: u32 } meaning |e| list(&e.lines, |l| format!("{} {}", l.qty, l.cents)); }
    after {
        struct Line { #[serde(rename = "qty")] quantity: u32, cents: u32 }
        meaning |e| list(&e.lines, |l| format!("{} {}", l.quantity, l.cents));
    }
    values [Event { lines: vec![Line { qty: 2, cents: 300 }] }]
}

pair! {
    field_renames_swapped: Changes,
    both { meaning |e| format!("{} pays {}", e.sender, e.recipient); }
    before { event { #[serde(rename = "a")] sender: String, #[serde(rename = "b")] recipient: String } }
    after { event { #[serde(rename = "b")] sender: String, #[serde(rename = "a")] recipient: String } }
    values [Event { sender: "Ada".into(), recipient: "Bob".into() }]
}

pair! {
    field_renames_swapped_in_map: Changes,
    both {
        event { sizes: BTreeMap<String, Size> }
        meaning |e| list(e.sizes.values(), |size| format!("{} by {}", size.width, size.height));
    }
    before { struct Size { width: u32, height: u32 } }
    after { struct Size { #[serde(rename = "height")] width: u32, #[serde(rename = "width")] height: u32 } }
    values [Event { sizes: BTreeMap::from([("door".into(), Size { width: 90, height: 200 })]) }]
}

pair! {
    fields_reordered: Harmless,
    both { meaning |e| format!("{} by {}", e.width, e.height); }
    before { event { width: u32, height: u32 } }
    after { event { height: u32, width: u32 } }
    values [Event { width: 90, height: 200 }]
}

pair! {
    field_alias_added: Harmless,
    both { meaning |e| e.total; }
    before { event { total: i64 } }
    after { event { #[serde(alias = "amount")] total: i64 } }
    values [Event { total: 4_200 }]
}

pair! {
    alias_for_written_name_removed: Changes,
    both { event { price: Money } meaning |e| format!("{:?}", e.price.cents); }
    before { struct Money { #[serde(rename(deserialize = "minor"), alias = "cents")] cents: Option<i64> } }
    after { struct Money { #[serde(rename(deserialize = "minor"))] cents: Option<i64> } }
    values [Event { price: Money { cents: Some(4_200) } }]
}

pair! {
    default_of_omitted_field_changed: Changes,
    both {
        fn is_usual(days: &u32) -> bool { *days == usual_days() }
        event { #[serde(default = "usual_days", skip_serializing_if = "is_usual")] days: u32 }
        meaning |e| e.days;
    }
    before { fn usual_days() -> u32 { 30 } }
    after { fn usual_days() -> u32 { 14 } }
    values [Event { days: 7 }, Event { days: 30 }]
}

pair! {
    default_of_omitted_field_changed_in_variant: Changes,
    both {
        fn is_usual(days: &u32) -> bool { *days == usual_days() }
        enum Terms { Prepaid, Invoice { #[serde(default = "usual_days", skip_serializing_if = "is_usual")] days: u32 } }
        event { terms: Option<Terms> }
        meaning |e| list(&e.terms, |terms| match terms { Terms::Prepaid => 0, Terms::Invoice { days } => *days });
    }
    before { fn usual_days() -> u32 { 30 } }
    after { fn usual_days() -> u32 { 14 } }
    values [Event { terms: Some(Terms::Prepaid) }, Event { terms: Some(Terms::Invoice { days: 30 }) }]
}

pair! {
    default_of_omitted_field_changed_in_recursive_type: Changes,
    both {
        fn is_usual(weight: &u32) -> bool { *weight == usual_weight() }
        struct Node {
            #[serde(default = "usual_weight", skip_serializing_if = "is_usual")] weight: u32,
            children: Vec<Node>,
        }
        fn describe(node: &Node) -> String { format!("{} {}", node.weight, list(&node.children, describe)) }
        event { root: Node }
        meaning |e| describe(&e.root);
    }
    before { fn usual_weight() -> u32 { 1 } }
    after { fn usual_weight() -> u32 { 2 } }
    values [Event { root: Node { weight: 5, children: vec![Node { weight: 1, children: Vec::new() }] } }]
}

pair! {
    default_replaced_by_function_with_same_result: Harmless,
    both { meaning |e| e.retries; }
    before { event { #[serde(default, skip_serializing_if = "is_default")] retries: u32 } }
    after {
        fn no_retries() -> u32 { 0 }
        event { #[serde(default = "no_retries", skip_serializing_if = "is_default")] retries: u32 }
    }
    values [Event { retries: 0 }, Event { retries: 3 }]
}

pair! {
    default_added_to_always_written_field: Harmless,
    both { meaning |e| e.days; }
    before { event { days: u32 } }
    after { event { #[serde(default)] days: u32 } }
    values [Event { days: 0 }, Event { days: 30 }]
}

pair! {
    default_of_always_written_field_changed: Harmless,
    both { event { #[serde(default = "usual_days")] days: u32 } meaning |e| e.days; }
    before { fn usual_days() -> u32 { 30 } }
    after { fn usual_days() -> u32 { 14 } }
    values [Event { days: 14 }, Event { days: 30 }]
}

pair! {
    default_removed_from_always_written_field: Harmless,
    both { meaning |e| e.days; }
    before { event { #[serde(default)] days: u32 } }
    after { event { days: u32 } }
    values [Event { days: 0 }, Event { days: 30 }]
}

pair! {
    default_removed_from_omitted_field: Changes,
    both { event { parcel: Parcel } meaning |e| format!("{:?}", e.parcel.tags); }
    before { struct Parcel { #[serde(default, skip_serializing_if = "Vec::is_empty")] tags: Vec<String> } }
    after { struct Parcel { tags: Vec<String> } }
    values [Event { parcel: Parcel { tags: Vec::new() } }]
}

pair! {
    skip_serializing_if_added: NeedsVersion,
    both { event { parcel: Parcel } meaning |e| format!("{:?}", e.parcel.note); }
    before { struct Parcel { note: Option<String> } }
    after { struct Parcel { #[serde(skip_serializing_if = "Option::is_none")] note: Option<String> } }
    values [Event { parcel: Parcel { note: None } }, Event { parcel: Parcel { note: Some("fragile".into()) } }]
}

pair! {
    skip_serializing_if_removed: NeedsVersion,
    both { event { parcel: Parcel } meaning |e| format!("{:?}", e.parcel.tags); }
    before { struct Parcel { #[serde(default, skip_serializing_if = "Vec::is_empty")] tags: Vec<String> } }
    after { struct Parcel { #[serde(default)] tags: Vec<String> } }
    values [Event { parcel: Parcel { tags: Vec::new() } }, Event { parcel: Parcel { tags: vec!["cold".into()] } }]
}

pair! {
    skipped_field_added: Harmless,
    both { meaning |e| e.total; }
    before { event { total: i64 } }
    after { event { total: i64, #[serde(skip)] cache: Option<String> } }
    values [Event { total: 4_200 }]
}

pair! {
    nested_skipped_field_removed: Harmless,
    both { event { price: Money } meaning |e| e.price.cents; }
    before { struct Money { #[serde(skip)] cache: u64, cents: i64 } }
    after { struct Money { cents: i64 } }
    values [Event { price: Money { cache: 0, cents: 4_200 } }]
}

pair! {
    skip_added_to_written_field: Changes,
    both { event { line: Line } meaning |e| format!("{} {}", e.line.sku, e.line.copies); }
    before { struct Line { sku: String, copies: u32 } }
    after { struct Line { sku: String, #[serde(skip)] copies: u32 } }
    values [Event { line: Line { sku: "A1".into(), copies: 2 } }]
}

pair! {
    skip_deserializing_added: Changes,
    both { meaning |e| format!("{} {}", e.sku, e.copies); }
    before { event { sku: String, copies: u32 } }
    after { event { sku: String, #[serde(skip_deserializing)] copies: u32 } }
    values [Event { sku: "A1".into(), copies: 2 }]
}

pair! {
    flattened_struct_extracted_from_event: Harmless,
    before { event { id: u32, city: String, zip: String } meaning |e| format!("{} {} {}", e.id, e.city, e.zip); }
    after {
        struct Address { city: String, zip: String }
        event { id: u32, #[serde(flatten)] address: Address }
        meaning |e| format!("{} {} {}", e.id, e.address.city, e.address.zip);
    }
    values [Event { id: 7, city: "Pune".into(), zip: "411001".into() }]
}

pair! {
    flattened_struct_inlined_in_vec: Harmless,
    both { event { stops: Vec<Stop> } }
    before {
        struct Address { city: String }
        struct Stop { id: u32, #[serde(flatten)] address: Address }
        meaning |e| list(&e.stops, |stop| format!("{} {}", stop.id, stop.address.city));
    }
    after {
        struct Stop { id: u32, city: String }
        meaning |e| list(&e.stops, |stop| format!("{} {}", stop.id, stop.city));
    }
    values [Event { stops: vec![Stop { id: 7, address: Address { city: "Pune".into() } }] }]
}

pair! {
    flatten_added: Changes,
    both { struct Address { city: Option<String> } meaning |e| format!("{:?}", e.address.city); }
    before { event { address: Address } }
    after { event { #[serde(flatten)] address: Address } }
    values [Event { address: Address { city: Some("Pune".into()) } }]
}

// Serde buffers flattened fields, and cannot parse a buffered string key as an integer.
pair! {
    map_with_integer_keys_moved_into_flattened_struct: Changes,
    before { event { shelves: BTreeMap<u32, u32> } meaning |e| format!("{:?}", e.shelves); }
    after {
        struct Stock { shelves: BTreeMap<u32, u32> }
        event { #[serde(flatten)] stock: Stock }
        meaning |e| format!("{:?}", e.stock.shelves);
    }
    values [Event { shelves: BTreeMap::from([(1, 20)]) }]
}

pair! {
    new_field_takes_key_from_flattened_map: Changes,
    both { event { labels: Labels } meaning |e| format!("{:?}", e.labels.extra); }
    before { struct Labels { #[serde(flatten)] extra: BTreeMap<String, String> } }
    after { struct Labels { owner: Option<String>, #[serde(flatten)] extra: BTreeMap<String, String> } }
    values [Event { labels: Labels { extra: BTreeMap::from([("owner".into(), "Ada".into())]) } }]
}

pair! {
    timestamp_seconds_become_milliseconds: Changes,
    both { meaning |e| e.at.timestamp_millis(); }
    before { event { #[serde(with = "chrono::serde::ts_seconds")] #[schemars(with = "i64")] at: DateTime<Utc> } }
    after { event { #[serde(with = "chrono::serde::ts_milliseconds")] #[schemars(with = "i64")] at: DateTime<Utc> } }
    values [Event { at: DateTime::from_timestamp(1_700_000_000, 0).unwrap() }]
}

pair! {
    with_added_in_option: Changes,
    both { event { consent: Option<Consent> } meaning |e| list(&e.consent, |consent| consent.email); }
    before { struct Consent { email: bool } }
    after { struct Consent { #[serde(with = "inverted")] #[schemars(with = "bool")] email: bool } }
    values [Event { consent: None }, Event { consent: Some(Consent { email: true }) }]
}

pair! {
    with_split_into_two_functions: Harmless,
    both { meaning |e| e.muted; }
    before { event { #[serde(with = "inverted")] #[schemars(with = "bool")] muted: bool } }
    after {
        event {
            #[serde(serialize_with = "inverted::serialize", deserialize_with = "inverted::deserialize")] muted: bool
        }
    }
    values [Event { muted: true }, Event { muted: false }]
}

pair! {
    deserialize_with_lowercases: Changes,
    both { meaning |e| e.email; }
    before { event { email: String } }
    after { event { #[serde(deserialize_with = "lowercase")] email: String } }
    values [Event { email: "Ada@Example.com".into() }]
}

pair! {
    deserialize_with_also_accepts_null: Harmless,
    both { meaning |e| e.pieces; }
    before { event { pieces: u32 } }
    after { event { #[serde(deserialize_with = "null_as_zero")] pieces: u32 } }
    values [Event { pieces: 0 }, Event { pieces: 3 }]
}

// With `deserialize_with`, serde no longer reads a missing `Option` as `None`.
pair! {
    deserialize_with_makes_omitted_option_required: Changes,
    both { event { parcel: Parcel } meaning |e| format!("{:?}", e.parcel.note); }
    before { struct Parcel { #[serde(skip_serializing_if = "Option::is_none")] note: Option<String> } }
    after {
        struct Parcel {
            #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "unchanged")] note: Option<String>,
        }
    }
    values [Event { parcel: Parcel { note: None } }]
}
