//! Fields that are added without a version.

use super::*;

const NEEDS_VERSION: &str = "the new field needs a version because";
const UNVERSIONED: &str = "changed without a new version";
const MISMATCH: &str = "does not match locked version";
const VALUE_CHANGED: &str = " differently";

fn one() -> u8 {
    1
}

fn two() -> u8 {
    2
}

fn unchanged(old: Value, _: &EventContext) -> Result<Value, BoxError> {
    Ok(old)
}

history! {
    added_twice_then_renamed_and_removed,
    v1 = 1 {} event {}
    v2 = 2 {} #[changed(in = 2, added(qty = 5))] event { qty: u8 }
    noted = 2 {} #[changed(in = 2, added(qty = 5))] event { qty: u8, note: Option<String> }
    taxed = 2 {}
    #[changed(in = 2, added(qty = 5))]
    event { qty: u8, note: Option<String>, #[serde(default = "one")] tax: u8 }
    v3 = 3 {}
    #[changed(in = 2, added(qty = 5))]
    #[changed(in = 3, renamed(tax => vat), removed(note: Option<String>))]
    event { qty: u8, #[serde(default = "one")] vat: u8 }
    => reads { 1: {} => { "qty": 5, "vat": 1 }, 2: { "qty": 3, "tax": 7 } => { "qty": 3, "vat": 7 } }
}

history! {
    between_compatible_versions,
    v1 = 1 {} event {}
    first = 1 {} event { a: Option<u8> }
    v2 = 2 {} #[changed(in = 2, added(b = 5), compatible)] event { a: Option<u8>, b: u8 }
    second = 2 {} #[changed(in = 2, added(b = 5), compatible)] event { a: Option<u8>, b: u8, c: Option<Value> }
    => reads { 1: {} => { "a": null, "b": 5, "c": null } }
}

history! {
    in_variants_and_collections,
    v1 = 1 {
        #[serde(tag = "type")] enum Pay { Bank { fee: u8 }, Card { id: u8 } }
        enum Ship { Free, Post { zone: u8 } }
        #[serde(untagged)] enum Id { Number(u8), Text(String) }
    }
    event { pay: Option<Pay>, ship: BTreeMap<String, (Id, Ship)> }
    added = 1 {
        #[serde(tag = "type")] enum Pay { Bank { fee: u8 }, Card { at: Option<u8>, id: u8, fee: Option<u8> } }
        enum Ship { Free, Post { zone: u8, #[serde(default)] tags: Vec<String> } }
        #[serde(untagged)] enum Id { Number(u8), Text(String) }
    }
    event { pay: Option<Pay>, ship: BTreeMap<String, (Id, Ship)> }
    => reads {
        1: { "pay": { "type": "Card", "id": 1 }, "ship": {} }
            => { "pay": { "type": "Card", "at": null, "id": 1, "fee": null }, "ship": {} }
    }
}

history! {
    in_recursive_type,
    v1 = 1 { struct Part { parts: Vec<Part> } } event { part: Part }
    added = 1 { struct Part { parts: Vec<Part>, sku: Option<u8> } } event { part: Part }
    => reads { 1: { "part": { "parts": [] } } => { "part": { "parts": [], "sku": null } } }
}

history! {
    default_changed_later,
    v1 = 1 {} event { qty: u8 }
    added = 1 {} event { qty: u8, #[serde(default = "one")] tax: u8 }
    edited = 1 {} event { qty: u8, #[serde(default = "two")] tax: u8 }
    => fails { VALUE_CHANGED, "tax: 1" }
}

history! {
    default_removed_later,
    v1 = 1 {} event { qty: u8 }
    added = 1 {} event { qty: u8, #[serde(default)] tax: u8 }
    edited = 1 {} event { qty: u8, tax: u8 }
    => fails { UNVERSIONED, "tax: optional → required" }
}

history! {
    removed_without_its_default,
    v1 = 1 {} event { qty: u8 }
    added = 1 {} event { qty: u8, #[serde(default)] tax: u8 }
    v2 = 2 {} #[changed(in = 2, removed(tax: u8))] event { qty: u8 }
    => fails { MISMATCH, "at `tax`" }
}

history! {
    with_another_change,
    v1 = 1 {} event { qty: u16 }
    added = 1 {} event { qty: u8, note: Option<u8> }
    => fails { UNVERSIONED, "~ qty" }
}

history! {
    with_a_changed_value,
    v1 = 1 {} event { a: u8, b: u8 }
    added = 1 {} event { #[serde(rename = "b")] a: u8, #[serde(rename = "a")] b: u8, note: Option<u8> }
    => fails { NEEDS_VERSION, "read differently" }
}

history! {
    omitted_from_a_new_version,
    v1 = 1 {} event { qty: u8 }
    v2 = 2 {} #[changed(in = 2, renamed(qty => count))] event { count: u8, note: Option<u8> }
    => fails { MISMATCH, "at `note`" }
}

history! {
    with_a_random_default,
    v1 = 1 {} event { qty: u8 }
    added = 1 {} event { qty: u8, #[serde(default = "uuid::Uuid::new_v4")] id: uuid::Uuid }
    => fails { NEEDS_VERSION, "differs each time" }
}

history! {
    with_a_former_name,
    v1 = 1 {} event { qty: u8, note: u8 }
    v2 = 2 {} #[changed(in = 2, json = unchanged, removed(note))] event { qty: u8 }
    added = 2 {} #[changed(in = 2, json = unchanged)] event { qty: u8, note: Option<u8> }
    => fails { NEEDS_VERSION, "a key of that name" }
}

history! {
    in_strict_struct,
    v1 = 1 {} #[serde(deny_unknown_fields)] event { qty: u8 }
    added = 1 {} #[serde(deny_unknown_fields)] event { qty: u8, note: Option<u8> }
    => fails { NEEDS_VERSION, "unknown keys" }
}

history! {
    next_to_flattened_map,
    v1 = 1 {} event { #[serde(flatten)] rest: BTreeMap<String, u8> }
    added = 1 {} event { note: Option<u8>, #[serde(flatten)] rest: BTreeMap<String, u8> }
    => fails { NEEDS_VERSION, "unknown keys" }
}

history! {
    in_untagged_enum,
    v1 = 1 { #[serde(untagged)] enum Id { Full { id: u8 }, Short(u8) } } event { id: Id }
    added = 1 { #[serde(untagged)] enum Id { Full { id: u8, note: Option<u8> }, Short(u8) } } event { id: Id }
    => fails { NEEDS_VERSION, "hide an error" }
}

history! {
    in_flattened_option,
    v1 = 1 { struct Gift { to: u8 } } event { #[serde(flatten)] gift: Option<Gift> }
    added = 1 { struct Gift { to: u8, note: Option<u8> } } event { #[serde(flatten)] gift: Option<Gift> }
    => fails { NEEDS_VERSION, "hide an error" }
}

history! {
    default_changed_with_a_nested_edit,
    v1 = 1 { struct Line { qty: u8 } } event { line: Line }
    added = 1 { struct Line { qty: u8, #[serde(default = "one")] tax: u8 } } event { line: Line }
    v2 = 2 { struct Line { count: u8, #[serde(default = "two")] vat: u8 } }
    #[changed(in = 2, renamed(line.qty => count, line.tax => vat))]
    event { line: Line }
    => fails { VALUE_CHANGED, "that lack `tax`" }
}

history! {
    default_kept_with_a_nested_edit,
    v1 = 1 { struct Line { qty: u8 } } event { line: Line }
    added = 1 { struct Line { qty: u8, #[serde(default = "one")] tax: u8 } } event { line: Line }
    v2 = 2 { struct Line { count: u8, #[serde(default = "one")] vat: u8 } }
    #[changed(in = 2, renamed(line.qty => count, line.tax => vat))]
    event { line: Line }
    => reads { 1: { "line": { "qty": 3 } } => { "line": { "count": 3, "vat": 1 } } }
}

history! {
    inherited_next_to_a_skipped_field,
    v1 = 1 { struct Line { qty: u8, #[serde(skip_deserializing)] sum: u8 } } event { line: Line }
    v2 = 2 { struct Line { qty: u8, #[serde(skip_deserializing)] sum: u8 } }
    #[changed(in = 2, added(days = 5))]
    event { line: Line, days: u8 }
    added = 2 { struct Line { qty: u8, #[serde(skip_deserializing)] sum: u8, sku: Option<u8> } }
    #[changed(in = 2, added(days = 5))]
    event { line: Line, days: u8, note: Option<u8> }
    => reads {
        1: { "line": { "qty": 3, "sum": 0 } }
            => { "line": { "qty": 3, "sum": 0, "sku": null }, "days": 5, "note": null }
    }
}
