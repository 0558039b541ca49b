//! Checking event schemas against their lock files.

use super::{LockDir, assert_contains, count_added, events_in, single_problem};

#[test]
fn unlocked_events_are_reported_with_lock_command() {
    let locks = LockDir::new();
    let error = locks.check("first").unwrap_err();
    assert_eq!(error.problems.len(), 3, "{error}");
    let text = error.to_string();
    for event_type in ["packed", "paid", "grown"] {
        assert!(text.contains(&format!("`locked.{event_type}` version 1 is not locked yet")), "{text}");
    }
    assert!(text.contains("OUTBOX_LOCK=add cargo test"), "{text}");
    assert_eq!(count_added(&locks.add("first")), 3);
    assert!(locks.check("first").unwrap().is_empty());
    assert!(locks.add("first").is_empty(), "nothing is left to add");
}

#[test]
fn docs_and_type_names_do_not_affect_lock() {
    let locks = LockDir::new();
    locks.add("first");
    locks.check("reworded").unwrap_or_else(|error| panic!("{error}"));
    locks.check("first").unwrap();
}

#[test]
fn unversioned_change_is_reported_with_suggestion() {
    let locks = LockDir::new();
    locks.add("first");
    let before = [locks.read("locked.packed.json"), locks.read("locked.paid.json")];
    for add_missing in [false, true] {
        let error = locks.lock().add_missing(add_missing).check_events(events_in("unversioned_change")).unwrap_err();
        let [packed, paid] = &error.problems[..] else { panic!("{error}") };
        assert_contains(packed, "no longer matches locked version 1");
        assert_contains(packed, "#[changed(in = 2, added(city = /* value for old events */))]");
        assert_contains(packed, "#[changed(in = 2, added(city = /* value for old events */), compatible)]");
        assert_contains(packed, "this change is breaking for producers");
        assert!(packed.contains("+ city: string") && packed.contains("set `version = 2`"), "{packed}");
        // Only a nested type changed in this event.
        assert!(paid.contains("`locked.paid` changed") && paid.contains("+ price.currency: string"), "{paid}");
    }
    assert_eq!(before, [locks.read("locked.packed.json"), locks.read("locked.paid.json")], "lock files changed");
}

#[test]
fn new_version_with_matching_changelog_is_added() {
    let locks = LockDir::new();
    locks.add("first");
    std::fs::remove_file(locks.path().join("locked.paid.json")).unwrap();
    std::fs::remove_file(locks.path().join("locked.grown.json")).unwrap();
    let text = locks.problem("second");
    assert_contains(&text, "version 2 is not locked yet");
    assert!(text.contains("breaking for consumers and producers"), "{text}");
    let notes = locks.add("second").join("\n");
    assert_contains(&notes, "deploy the consumers of `locked.packed` first, including those in other languages");
    assert_contains(&notes, "`locked.packed` version 2 added, breaking for consumers");
    locks.check("second").unwrap();
}

#[test]
fn added_enum_variant_needs_no_copy_of_old_enum() {
    let locks = LockDir::new();
    locks.add("first");
    let events = || events_in("widened").chain(events_in("first").filter(|event| event.event_type != "locked.packed"));
    let notes = locks.lock().add_missing(true).check_events(events()).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(count_added(&notes), 1);
    assert!(notes.iter().any(|note| note.ends_with(" added, breaking for consumers")), "{notes:?}");
}

#[test]
fn wrong_or_incomplete_changelog_is_reported() {
    for (module, field) in [("wrong_changelog", "coupon"), ("incomplete_changelog", "coupon")] {
        let locks = LockDir::new();
        locks.add("first");
        let events = || events_in(module).chain(events_in("first").filter(|event| event.event_type != "locked.packed"));
        let error = locks.lock().add_missing(true).check_events(events()).unwrap_err();
        let [text] = &error.problems[..] else { panic!("{error}") };
        assert_contains(text, "does not match locked version 1");
        assert_contains(text, &format!("would not decode correctly at `{field}`"));
        assert!(!locks.read("locked.packed.json").contains("\"2\""), "an invalid version must not be locked");
    }
}

#[test]
fn changelog_omitting_sole_field_or_flattened_enum_is_reported() {
    let locks = LockDir::new();
    locks.add("moved");
    let error = locks.lock().add_missing(true).check_events(events_in("undeclared_removals")).unwrap_err();
    let [moved, settled] = &error.problems[..] else { panic!("{error}") };
    assert_contains(moved, "would not decode correctly at `city`");
    assert_contains(settled, "would not decode correctly at `payment`");
}

#[test]
fn suggestion_handles_conditionally_serialized_fields() {
    let removed = "removed(#[serde(default)] tags: Vec<String>)";
    let retyped = "retyped(#[serde(rename = \"allTags\", default)] all_tags: Vec<String>)";
    for (first, changed, bumped, change) in [
        ("tagged", "tags_removed", "tags_removed_v2", removed),
        ("tagged_with_rename", "always_tagged", "always_tagged_v2", retyped),
    ] {
        let locks = LockDir::new();
        locks.add(first);
        assert_contains(&locks.problem(changed), &format!("#[changed(in = 2, {change})]"));
        assert_eq!(count_added(&locks.add(bumped)), 1);
    }
}

#[test]
fn decreased_version_is_reported() {
    let locks = LockDir::new();
    locks.add("second");
    let packed = events_in("first").filter(|event| event.event_type == "locked.packed");
    let text = single_problem(locks.lock().check_events(packed));
    assert_contains(&text, "was lowered to version 1, but version 2 is locked");
    assert!(text.contains("in a new version 3"), "{text}");
}

#[test]
fn removed_event_is_reported_but_renamed_event_is_not() {
    let locks = LockDir::new();
    locks.add("first");
    let paid = events_in("first").filter(|event| event.event_type == "locked.paid");
    let error = locks.lock().check_events(paid).unwrap_err();
    assert_eq!(error.problems.len(), 2);
    assert!(error.to_string().contains("mark the struct `retired` instead of deleting it"), "{error}");

    let renamed = || events_in("renamed").chain(events_in("first").filter(|event| event.event_type != "locked.packed"));
    let notes = locks.lock().add_missing(true).check_events(renamed()).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(count_added(&notes), 2, "both versions must be locked under the new name");
    locks.lock().check_events(renamed()).unwrap();
    // The lock file of the former event type is still checked.
    locks.replace("locked.packed.json", "\"uint32\"", "\"uint64\"");
    let text = single_problem(locks.lock().check_events(renamed()));
    assert_contains(&text, "the changelog of `locked.packed` does not match");
}

#[test]
fn check_fails_without_events() {
    let text = LockDir::new().problem("nowhere");
    assert_contains(&text, "use my_service as _;");
}

#[test]
fn check_can_be_limited_to_a_module() {
    let locks = LockDir::new();
    let module = module_path!().replace("::lock", "::versions::first");
    assert_eq!(count_added(&locks.lock().add_missing(true).within(&module).check().unwrap()), 3);
    assert!(!locks.path().join("aggregates.txt").exists(), "the module has no aggregates");
}

#[test]
fn duplicate_event_types_are_reported() {
    let text = LockDir::new().problem("duplicate_type");
    assert_contains(&text, "version 1 is declared by both");
    assert!(text.contains("::duplicate_type::Packed`") && text.contains("::duplicate_type::PackedToo`"), "{text}");
}

#[test]
fn unreadable_lock_file_is_reported() {
    let locks = LockDir::new();
    locks.add("second");
    locks.replace("locked.packed.json", "{", "[");
    let text = locks.problem("second");
    assert_contains(&text, "locked.packed.json: ");
}

#[test]
fn since_cannot_exclude_a_locked_version() {
    let locks = LockDir::new();
    locks.add("claim_base");
    let text = single_problem(locks.lock().add_missing(true).check_events(events_in("recent_only")));
    assert_contains(&text, "version 1 is locked and may have stored events, but `since = 2` excludes it");
}
