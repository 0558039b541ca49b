//! What a test finds that compares the events with their lock files.

use outbox_runtime::schema::LockProblem;

use super::Locks;

#[test]
fn what_is_not_locked_is_listed_with_the_command_that_locks_it() {
    let locks = Locks::new();
    let error = locks.check("first").unwrap_err();
    assert_eq!(error.problems.len(), 3, "{error}");
    let text = error.to_string();
    for event_type in ["packed", "paid", "grown"] {
        assert!(text.contains(&format!("`locked.{event_type}` version 1 is not locked yet")), "{text}");
    }
    assert!(text.contains("OUTBOX_LOCK=add cargo test"), "{text}");
    let report = locks.add("first");
    assert_eq!((report.event_types, report.added.len()), (3, 3));
    assert_eq!(locks.check("first").unwrap().added, []);
    assert_eq!(locks.add("first").added, [], "nothing is left to add");
}

#[test]
fn words_for_people_and_names_of_types_change_nothing() {
    let locks = Locks::new();
    locks.add("first");
    locks.check("reworded").unwrap_or_else(|error| panic!("{error}"));
    locks.check("first").unwrap();
}

#[test]
fn a_change_without_a_new_version_is_found_with_the_line_to_paste() {
    let locks = Locks::new();
    locks.add("first");
    let before = [locks.read("locked.packed.json"), locks.read("locked.paid.json")];
    for adds in [false, true] {
        let error = locks.lock().add_missing(adds).check_events(super::of("not_raised")).unwrap_err();
        let [packed, paid] = &error.problems[..] else { panic!("{error}") };
        let LockProblem::Changed { version: 1, suggestion, compatibility, .. } = packed else { panic!("{packed:?}") };
        assert_eq!(suggestion, "#[changed(in = 2, added(city = String::new()))]");
        assert!(compatibility.breaks_producers && !compatibility.breaks_consumers);
        let text = packed.to_string();
        assert!(text.contains("+ city: string") && text.contains("Set `version = 2`"), "{text}");
        // The event's own fields are as they were.
        let text = paid.to_string();
        assert!(text.contains("`locked.paid` changed") && text.contains("+ price.currency: string"), "{text}");
    }
    assert_eq!(before, [locks.read("locked.packed.json"), locks.read("locked.paid.json")], "never overwritten");
}

#[test]
fn a_changelog_that_leads_back_to_what_was_stored_is_added_to_the_file() {
    let locks = Locks::new();
    locks.add("first");
    std::fs::remove_file(locks.path().join("locked.paid.json")).unwrap();
    std::fs::remove_file(locks.path().join("locked.grown.json")).unwrap();
    let (problem, text) = locks.problem("second");
    assert!(matches!(problem, LockProblem::NotLocked { version: 2, .. }), "{problem:?}");
    assert!(
        text.contains("breaking for consumers and producers") && text.contains("Deploy all consumers first"),
        "{text}"
    );
    let report = locks.add("second");
    assert!(report.to_string().contains("`locked.packed` version 2 added, breaking for consumers"), "{report}");
    locks.check("second").unwrap();
}

#[test]
fn an_enum_that_gained_a_variant_needs_a_version_and_no_copy_of_the_old_one() {
    let locks = Locks::new();
    locks.add("first");
    let kept = || super::of("widened").chain(super::of("first").filter(|event| event.event_type != "locked.packed"));
    let report = locks.lock().add_missing(true).check_events(kept()).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(report.added.len(), 1);
    assert!(report.added[0].compatibility.is_some_and(|found| found.breaks_consumers && !found.breaks_producers));
}

#[test]
fn a_changelog_that_lies_or_says_nothing_is_found() {
    for (module, place) in [("lying", "coupon"), ("silent", "coupon")] {
        let locks = Locks::new();
        locks.add("first");
        let kept = || super::of(module).chain(super::of("first").filter(|event| event.event_type != "locked.packed"));
        let error = locks.lock().add_missing(true).check_events(kept()).unwrap_err();
        let [LockProblem::ChangelogMismatch { version: 1, field_path: found, .. }] = &error.problems[..] else {
            panic!("{error}")
        };
        assert_eq!(found, place, "{module}");
        assert!(error.to_string().contains("does not lead back to version 1"), "{error}");
        assert!(!locks.read("locked.packed.json").contains("\"2\""), "nothing is added to a type with a problem");
    }
}

#[test]
fn a_changelog_that_forgets_all_fields_of_a_struct_or_those_of_a_flattened_enum_is_found() {
    let locks = Locks::new();
    locks.add("moved");
    let error = locks.lock().add_missing(true).check_events(super::of("forgotten")).unwrap_err();
    let [
        LockProblem::ChangelogMismatch { field_path: moved, .. },
        LockProblem::ChangelogMismatch { field_path: settled, .. },
    ] = &error.problems[..]
    else {
        panic!("{error}")
    };
    assert_eq!([&**moved, &**settled], ["city", "payment"]);
}

#[test]
fn the_line_to_paste_reads_what_was_written_only_sometimes() {
    let removed = "removed(#[serde(default)] /* and its other attributes */ tags: Vec<String>)";
    let retyped =
        "retyped(#[serde(rename = \"allTags\", default)] /* and its other attributes */ all_tags: Vec<String>)";
    for (first, changed, raised, change) in
        [("tagged", "bare", "untagged", removed), ("tagged_by_name", "always_tagged", "tagged_since", retyped)]
    {
        let locks = Locks::new();
        locks.add(first);
        let (problem, _) = locks.problem(changed);
        let LockProblem::Changed { suggestion, .. } = &problem else { panic!("{problem:?}") };
        assert_eq!(*suggestion, format!("#[changed(in = 2, {change})]"));
        assert_eq!(locks.add(raised).added.len(), 1);
    }
}

#[test]
fn code_that_knows_fewer_versions_than_were_locked_is_found() {
    let locks = Locks::new();
    locks.add("second");
    let packed = super::of("first").filter(|event| event.event_type == "locked.packed");
    let (problem, text) = super::only(locks.lock().check_events(packed));
    assert!(matches!(problem, LockProblem::VersionDecreased { locked: 2, declared: 1, .. }), "{problem:?}");
    assert!(text.contains("by a new version 3"), "{text}");
}

#[test]
fn a_struct_that_is_gone_is_found_and_one_that_was_renamed_is_not() {
    let locks = Locks::new();
    locks.add("first");
    let paid = super::of("first").filter(|event| event.event_type == "locked.paid");
    let error = locks.lock().check_events(paid).unwrap_err();
    assert_eq!(error.problems.len(), 2);
    assert!(error.to_string().contains("mark the struct `retired` instead of deleting it"), "{error}");

    let renamed = || super::of("renamed").chain(super::of("first").filter(|event| event.event_type != "locked.packed"));
    let report = locks.lock().add_missing(true).check_events(renamed()).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(report.added.len(), 2, "both versions under the new name");
    locks.lock().check_events(renamed()).unwrap();
    // What is stored under the former name is still compared.
    locks.replace("locked.packed.json", "\"uint32\"", "\"uint64\"");
    let (problem, _) = super::only(locks.lock().check_events(renamed()));
    assert!(
        matches!(&problem, LockProblem::ChangelogMismatch { event_type, .. } if event_type == "locked.packed"),
        "{problem:?}"
    );
}

#[test]
fn a_test_without_events_fails() {
    let (problem, text) = Locks::new().problem("nowhere");
    assert!(matches!(problem, LockProblem::NoEvents) && text.contains("use my_service as _;"), "{text}");
}

#[test]
fn two_structs_of_one_type_are_named() {
    let (problem, text) = Locks::new().problem("twice");
    assert!(matches!(problem, LockProblem::DuplicateVersion { version: 1, .. }), "{problem:?}");
    assert!(text.contains("::twice::Packed`") && text.contains("::twice::PackedToo`"), "{text}");
    let error = Locks::new().lock().add_missing(true).check_events(super::of("one_file")).unwrap_err();
    assert!(matches!(error.problems[..], [LockProblem::CaseCollision { .. }]), "{error}");
}

#[test]
fn a_file_that_cannot_be_read_is_named() {
    let locks = Locks::new();
    locks.add("second");
    locks.replace("locked.packed.json", "{", "[");
    let (problem, text) = locks.problem("second");
    assert!(matches!(problem, LockProblem::Io { .. }) && text.contains("locked.packed.json: "), "{text}");
}
