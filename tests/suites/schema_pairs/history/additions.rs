//! Fields that are added without a version. The lock rejects them, unless its file already records them in `x-added`.

use std::{collections::BTreeSet, fs};

use super::*;

const UNVERSIONED: &str = "changed without a new version";
const MISMATCH: &str = "does not match locked version";
const VALUE_CHANGED: &str = " differently";

fn one() -> u8 {
    1
}

fn two() -> u8 {
    2
}

/// Locks each release. One whose module starts with `recorded` has its new fields added to the locked version.
fn lock_recorded(releases: &[Release]) -> Result<(), LockError> {
    let directory = tempfile::tempdir().unwrap();
    let lock = SchemaLock::new(directory.path());
    let (last, earlier) = releases.split_last().unwrap();
    let add = |release: &Release| {
        if release.module.rsplit("::").next().unwrap().starts_with("recorded") {
            record_additions(release, directory.path());
        }
        release.check(&lock.clone().add_missing(true))?;
        release.check(&lock).map(drop)
    };
    for release in earlier {
        add(release).unwrap_or_else(|error| panic!("{}: {error}", release.module));
    }
    add(last)
}

/// Widens the latest version as earlier releases of the library did. The next check fills in the samples' values.
fn record_additions(release: &Release, directory: &Path) {
    const FILE: &str = "history.changed.json";
    let read = |directory: &Path| -> BTreeMap<u16, Value> {
        serde_json::from_str(&fs::read_to_string(directory.join(FILE)).unwrap()).unwrap()
    };
    let fresh = tempfile::tempdir().unwrap();
    release.check(&SchemaLock::new(fresh.path()).add_missing(true)).unwrap_or_else(|error| panic!("{error}"));
    let (version, mut widened) = read(fresh.path()).pop_last().unwrap();
    let mut versions = read(directory);
    let mut locked = versions.remove(&version).unwrap();

    let mut original = BTreeSet::new();
    visit_objects(&mut locked, &mut |object, names| {
        let added = list_mut(object, "x-added");
        original.extend(names.into_iter().filter(|name| !added.contains(&json!(name))));
    });
    visit_objects(&mut widened, &mut |object, names| {
        for name in names.iter().filter(|name| !original.contains(*name)) {
            list_mut(object, "required").retain(|required| required != name);
            list_mut(object, "x-added").push(json!(name));
        }
    });
    list_mut(&mut widened, "x-samples").append(list_mut(&mut locked, "x-samples"));
    versions.insert(version, widened);
    for sample in versions.values_mut().flat_map(|entry| list_mut(entry, "x-samples")) {
        sample.as_object_mut().unwrap().retain(|key, _| key == "payload");
    }
    fs::write(directory.join(FILE), serde_json::to_string(&versions).unwrap()).unwrap();
}

/// Calls `visit` with each subschema that has fields, and with their names.
fn visit_objects(schema: &mut Value, visit: &mut dyn FnMut(&mut Value, Vec<String>)) {
    if let Some(Value::Object(fields)) = schema.get("properties") {
        let names = fields.keys().cloned().collect();
        visit(schema, names);
        schema.as_object_mut().unwrap().retain(|_, value| *value != json!([]));
    }
    let parts: Vec<_> = match schema {
        Value::Object(parts) => parts.values_mut().collect(),
        Value::Array(parts) => parts.iter_mut().collect(),
        _ => Vec::new(),
    };
    for part in parts {
        visit_objects(part, visit);
    }
}

fn list_mut<'a>(object: &'a mut Value, keyword: &str) -> &'a mut Vec<Value> {
    object.as_object_mut().unwrap().entry(keyword).or_insert_with(|| json!([])).as_array_mut().unwrap()
}

history! {
    added_twice_then_renamed_and_removed,
    v1 = 1 {} event {}
    v2 = 2 {} #[changed(in = 2, added(qty = 5))] event { qty: u8 }
    recorded = 2 {} #[changed(in = 2, added(qty = 5))] event { qty: u8, note: Option<String> }
    recorded_again = 2 {}
    #[changed(in = 2, added(qty = 5))]
    event { qty: u8, note: Option<String>, #[serde(default = "one")] tax: u8 }
    v3 = 3 {}
    #[changed(in = 2, added(qty = 5))]
    #[changed(in = 3, renamed(tax => vat), removed(note: Option<String>))]
    event { qty: u8, #[serde(default = "one")] vat: u8 }
    => recorded reads { 1: {} => { "qty": 5, "vat": 1 }, 2: { "qty": 3, "tax": 7 } => { "qty": 3, "vat": 7 } }
}

history! {
    between_compatible_versions,
    v1 = 1 {} event {}
    recorded = 1 {} event { a: Option<u8> }
    v2 = 2 {} #[changed(in = 2, added(b = 5), compatible)] event { a: Option<u8>, b: u8 }
    recorded_again = 2 {}
    #[changed(in = 2, added(b = 5), compatible)]
    event { a: Option<u8>, b: u8, c: Option<Value> }
    => recorded reads { 1: {} => { "a": null, "b": 5, "c": null } }
}

history! {
    in_variants_and_collections,
    v1 = 1 {
        #[serde(tag = "type")] enum Pay { Bank { fee: u8 }, Card { id: u8 } }
        enum Ship { Free, Post { zone: u8 } }
        #[serde(untagged)] enum Id { Number(u8), Text(String) }
    }
    event { pay: Option<Pay>, ship: BTreeMap<String, (Id, Ship)> }
    recorded = 1 {
        #[serde(tag = "type")] enum Pay { Bank { fee: u8 }, Card { at: Option<u8>, id: u8, tip: Option<u8> } }
        enum Ship { Free, Post { zone: u8, #[serde(default)] tags: Vec<String> } }
        #[serde(untagged)] enum Id { Number(u8), Text(String) }
    }
    event { pay: Option<Pay>, ship: BTreeMap<String, (Id, Ship)> }
    => recorded reads {
        1: { "pay": { "type": "Card", "id": 1 }, "ship": {} }
            => { "pay": { "type": "Card", "at": null, "id": 1, "tip": null }, "ship": {} }
    }
}

history! {
    in_recursive_type,
    v1 = 1 { struct Part { parts: Vec<Part> } } event { part: Part }
    recorded = 1 { struct Part { parts: Vec<Part>, sku: Option<u8> } } event { part: Part }
    => recorded reads { 1: { "part": { "parts": [] } } => { "part": { "parts": [], "sku": null } } }
}

history! {
    default_changed_later,
    v1 = 1 {} event { qty: u8 }
    recorded = 1 {} event { qty: u8, #[serde(default = "one")] tax: u8 }
    edited = 1 {} event { qty: u8, #[serde(default = "two")] tax: u8 }
    => recorded fails { VALUE_CHANGED, "tax: 1" }
}

history! {
    default_removed_later,
    v1 = 1 {} event { qty: u8 }
    recorded = 1 {} event { qty: u8, #[serde(default)] tax: u8 }
    edited = 1 {} event { qty: u8, tax: u8 }
    => recorded fails { UNVERSIONED, "tax: optional → required" }
}

history! {
    removed_without_its_default,
    v1 = 1 {} event { qty: u8 }
    recorded = 1 {} event { qty: u8, #[serde(default)] tax: u8 }
    v2 = 2 {} #[changed(in = 2, removed(tax: u8))] event { qty: u8 }
    => recorded fails { MISMATCH, "at `tax`" }
}

history! {
    with_another_change,
    v1 = 1 {} event { qty: u16 }
    added = 1 {} event { qty: u8, note: Option<u8> }
    => fails { UNVERSIONED, "~ qty" }
}

history! {
    omitted_from_a_new_version,
    v1 = 1 {} event { qty: u8 }
    v2 = 2 {} #[changed(in = 2, renamed(qty => count))] event { count: u8, note: Option<u8> }
    => fails { MISMATCH, "at `note`" }
}

history! {
    next_to_flattened_map,
    v1 = 1 {} event { #[serde(flatten)] rest: BTreeMap<String, u8> }
    added = 1 {} event { note: Option<u8>, #[serde(flatten)] rest: BTreeMap<String, u8> }
    => fails { UNVERSIONED, "set `version = 2`" }
}

history! {
    in_untagged_enum,
    v1 = 1 { #[serde(untagged)] enum Id { Full { id: u8 }, Short(u8) } } event { id: Id }
    added = 1 { #[serde(untagged)] enum Id { Full { id: u8, note: Option<u8> }, Short(u8) } } event { id: Id }
    => fails { UNVERSIONED, "set `version = 2`" }
}

history! {
    in_flattened_option,
    v1 = 1 { struct Gift { to: u8 } } event { #[serde(flatten)] gift: Option<Gift> }
    added = 1 { struct Gift { to: u8, note: Option<u8> } } event { #[serde(flatten)] gift: Option<Gift> }
    => fails { UNVERSIONED, "set `version = 2`" }
}

history! {
    default_changed_with_a_nested_edit,
    v1 = 1 { struct Line { qty: u8 } } event { line: Line }
    recorded = 1 { struct Line { qty: u8, #[serde(default = "one")] tax: u8 } } event { line: Line }
    v2 = 2 { struct Line { count: u8, #[serde(default = "two")] vat: u8 } }
    #[changed(in = 2, renamed(line.qty => count, line.tax => vat))]
    event { line: Line }
    => recorded fails { VALUE_CHANGED, "that lack `tax`" }
}

history! {
    default_kept_with_a_nested_edit,
    v1 = 1 { struct Line { qty: u8 } } event { line: Line }
    recorded = 1 { struct Line { qty: u8, #[serde(default = "one")] tax: u8 } } event { line: Line }
    v2 = 2 { struct Line { count: u8, #[serde(default = "one")] vat: u8 } }
    #[changed(in = 2, renamed(line.qty => count, line.tax => vat))]
    event { line: Line }
    => recorded reads { 1: { "line": { "qty": 3 } } => { "line": { "count": 3, "vat": 1 } } }
}

history! {
    inherited_next_to_a_skipped_field,
    v1 = 1 { struct Line { qty: u8, #[serde(skip_deserializing)] sum: u8 } } event { line: Line }
    v2 = 2 { struct Line { qty: u8, #[serde(skip_deserializing)] sum: u8 } }
    #[changed(in = 2, added(days = 5))]
    event { line: Line, days: u8 }
    recorded = 2 { struct Line { qty: u8, #[serde(skip_deserializing)] sum: u8, sku: Option<u8> } }
    #[changed(in = 2, added(days = 5))]
    event { line: Line, days: u8, note: Option<u8> }
    => recorded reads {
        1: { "line": { "qty": 3, "sum": 0 } }
            => { "line": { "qty": 3, "sum": 0, "sku": null }, "days": 5, "note": null }
    }
}
