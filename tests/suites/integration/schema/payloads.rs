//! Example payloads, which are locked with each version's schema and must stay decodable by later versions.

use serde_json::{Value, json};

use super::{LockDir, assert_contains, count_added, events_in, single_problem};

fn locked(locks: &LockDir, event_type: &str, version: &str) -> Value {
    let file: Value = serde_json::from_str(&locks.read(&format!("{event_type}.json"))).unwrap();
    file[version].clone()
}

#[test]
fn each_version_is_locked_with_generated_example() {
    let locks = LockDir::new();
    locks.add("second");
    let (old, new) = (locked(&locks, "locked.packed", "1"), locked(&locks, "locked.packed", "2"));
    assert_eq!(old["x-generated-example"], json!({ "weight": 4, "coupon": "Text 1", "size": "Small" }));
    assert_eq!(new["x-generated-example"], json!({ "weight": 3, "city": "Text 1", "size": "Small" }));
}

#[test]
fn upcast_failure_on_example_is_reported() {
    let locks = LockDir::new();
    let text = single_problem(locks.lock().accept("locked.named").check_events(events_in("fallible_upcast")));
    assert_contains(&text, "failed to decode a test payload of `locked.named` version 1:");
    assert!(text.contains("no comma in the name") && text.contains(r#"{"name":"Text 1"}"#), "{text}");
    // An explicit example takes precedence over the generated one.
    locks.replace(
        "locked.named.json",
        "\"properties\"",
        "\"examples\": [{ \"name\": \"Lovelace, Ada\" }], \"properties\"",
    );
    locks.check("fallible_upcast").unwrap_or_else(|error| panic!("{error}"));
    locks.replace("locked.named.json", "Lovelace, Ada", "Ada");
    assert_contains(&locks.problem("fallible_upcast"), "failed to decode a test payload of `locked.named` version 1:");
}

#[test]
fn older_version_reuses_the_values_of_an_explicit_example() {
    let locks = LockDir::new();
    locks.add("explicit_example");
    assert_eq!(locked(&locks, "locked.dated", "2")["examples"], json!([{ "day": "Monday", "hour": 7 }]));
    assert_eq!(locked(&locks, "locked.dated", "1")["x-generated-example"], json!({ "day": "Monday" }));
    locks.replace("locked.dated.json", "\"x-generated-example\"", "\"description\"");
    let text = locks.problem("explicit_example");
    assert_contains(&text, "cannot generate an example payload for `locked.dated` version 1;");
    assert!(text.contains("#[schemars(example = …)]"), "{text}");
    locks.replace("locked.dated.json", "\"properties\"", "\"examples\": [{ \"day\": \"Sunday\" }], \"properties\"");
    locks.check("explicit_example").unwrap_or_else(|error| panic!("{error}"));
}

#[test]
fn skipped_field_without_default_is_reported() {
    let locks = LockDir::new();
    let text = single_problem(locks.lock().add_missing(true).check_events(events_in("skipped_field")));
    assert_contains(&text, "cannot read a payload that its schema allows");
    assert!(text.contains("missing field `parts`") && text.contains("#[serde(default)]"), "{text}");
}

#[test]
fn skipped_field_without_default_in_old_version_is_reported() {
    let locks = LockDir::new();
    let text = single_problem(locks.lock().add_missing(true).check_events(events_in("defaulted")));
    assert_contains(&text, "version 1 cannot read a payload that its schema allows");
    assert!(text.contains("missing field `tags`") && text.contains("field-level"), "{text}");
}

#[test]
fn generated_example_has_a_map_key_that_decodes() {
    let locks = LockDir::new();
    locks.add("keyed");
    let example = json!({ "pieces": { "01941f29-7c00-7000-8000-000000000001": 2 } });
    assert_eq!(locked(&locks, "locked.counted", "1")["x-generated-example"], example);
    locks.lock().check_events(events_in("keyed")).unwrap();
}

#[test]
fn field_made_optional_stays_required_in_old_version() {
    let locks = LockDir::new();
    assert_eq!(count_added(&locks.add("made_optional")), 2);
    assert_eq!(locked(&locks, "locked.noted", "1")["required"], json!(["note"]));
}
