//! Payloads of each version that are kept beside its schema and read again by every later version.

use outbox_runtime::schema::LockProblem;
use serde_json::{Value, json};

use super::Locks;

fn locked(locks: &Locks, event_type: &str, version: &str) -> Value {
    let file: Value = serde_json::from_str(&locks.read(&format!("{event_type}.json"))).unwrap();
    file[version].clone()
}

#[test]
fn each_version_is_locked_with_a_payload_of_its_own() {
    let locks = Locks::new();
    locks.add("second");
    let (old, new) = (locked(&locks, "locked.packed", "1"), locked(&locks, "locked.packed", "2"));
    assert_eq!(old["x-generated-example"], json!({ "weight": 1, "coupon": "text", "size": "Large" }));
    assert_eq!(new["x-generated-example"], json!({ "weight": 1, "city": "text", "size": "Huge" }));
}

#[test]
fn a_conversion_that_refuses_a_locked_payload_is_found() {
    let locks = Locks::new();
    let (problem, text) = super::only(locks.lock().add_missing(true).check_events(super::of("fussy")));
    assert!(matches!(problem, LockProblem::ExampleFailed { version: 1, .. }), "{problem:?}");
    assert!(text.contains("no space in the name") && text.contains(r#"{"name":"text"}"#), "{text}");
    // Names have one: from then on it is this payload that counts.
    locks.replace(
        "locked.named.json",
        "\"properties\"",
        "\"examples\": [{ \"name\": \"Ada Lovelace\" }], \"properties\"",
    );
    locks.check("fussy").unwrap_or_else(|error| panic!("{error}"));
    locks.replace("locked.named.json", "Ada Lovelace", "Ada");
    assert!(matches!(locks.problem("fussy").0, LockProblem::ExampleFailed { version: 1, .. }));
}

#[test]
fn payloads_that_the_user_gives_are_locked_and_asked_for_where_none_can_be_made() {
    let locks = Locks::new();
    let (problem, text) = super::only(locks.lock().add_missing(true).check_events(super::of("given")));
    assert!(matches!(problem, LockProblem::MissingExample { version: 1, .. }), "{problem:?}");
    assert!(text.contains("#[schemars(example = …)]"), "{text}");
    assert_eq!(locked(&locks, "locked.dated", "2")["examples"], json!([{ "day": "Monday", "hour": 7 }]));
    locks.replace("locked.dated.json", "\"properties\"", "\"examples\": [{ \"day\": \"Sunday\" }], \"properties\"");
    locks.check("given").unwrap_or_else(|error| panic!("{error}"));
}

#[test]
fn what_is_written_only_sometimes_must_be_readable_without_it() {
    let locks = Locks::new();
    let (problem, text) = super::only(locks.lock().add_missing(true).check_events(super::of("sometimes")));
    assert!(matches!(problem, LockProblem::RequiredFieldOmitted { .. }), "{problem:?}");
    assert!(text.contains("missing field `parts`") && text.contains("#[serde(default)]"), "{text}");
}

#[test]
fn so_must_older_versions_be() {
    let locks = Locks::new();
    let (problem, text) = super::only(locks.lock().add_missing(true).check_events(super::of("defaulted")));
    assert!(matches!(problem, LockProblem::RequiredFieldOmitted { version: 1, .. }), "{problem:?}");
    assert!(text.contains("missing field `tags`") && text.contains("of its own"), "{text}");
}

#[test]
fn what_a_schema_does_not_tell_is_left_out_of_the_payload() {
    let locks = Locks::new();
    locks.add("keyed");
    assert_eq!(locked(&locks, "locked.counted", "1")["x-generated-example"], json!({ "pieces": {} }));
    locks.lock().random_payloads(50).check_events(super::of("keyed")).unwrap();
}

#[test]
fn a_field_that_becomes_optional_keeps_its_name_and_no_more() {
    let locks = Locks::new();
    let report = locks.add("loosened");
    assert_eq!(report.added.len(), 2);
    assert_eq!(locked(&locks, "locked.noted", "1")["required"], json!(["note"]));
}

#[test]
fn any_payload_that_a_schema_allows_can_be_tried() {
    let locks = Locks::new();
    locks.add("second");
    locks.lock().random_payloads(200).check_events(super::of("second")).unwrap_or_else(|error| panic!("{error}"));
    locks.lock().add_missing(true).check_events(super::of("fussy").chain(super::of("second"))).unwrap_err();
    locks.replace("locked.named.json", "\"properties\"", "\"examples\": [{ \"name\": \"A B\" }], \"properties\"");
    let both = || super::of("fussy").chain(super::of("second"));
    locks.lock().check_events(both()).unwrap();
    let (problem, _) = super::only(locks.lock().random_payloads(20).check_events(both()));
    assert!(matches!(problem, LockProblem::ExampleFailed { version: 1, .. }), "{problem:?}");
}
