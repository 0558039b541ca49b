//! Verification of versions that are declared `compatible`.

use super::{LockDir, assert_contains, count_added, events_in, single_problem};

#[test]
fn added_fields_and_variants_are_compatible() {
    for (module, versions) in [("claim_added", 2), ("claim_variant", 1)] {
        let locks = LockDir::new();
        locks.add("claim_base");
        let notes = locks.add(module);
        assert_eq!(count_added(&notes), versions);
        assert!(!notes.iter().any(|note| note.contains("deploy")), "{notes:?}");
        locks.check(module).unwrap();
    }
}

#[test]
fn false_claims_are_not_locked() {
    for (base, module, field) in [
        ("claim_base", "claim_removed", "note"),
        ("claim_base", "claim_retyped", "grams"),
        ("claim_strict", "claim_relaxed", "till"),
    ] {
        let locks = LockDir::new();
        locks.add(base);
        let before = locks.read("locked.claimed.json");
        let text = single_problem(locks.lock().add_missing(true).check_events(events_in(module)));
        assert_contains(&text, &format!("with version 1, but its readers may fail or lose data at `{field}`"));
        assert_eq!(locks.read("locked.claimed.json"), before);
    }
}

#[test]
fn later_version_does_not_hide_an_incompatible_step() {
    let locks = LockDir::new();
    let lock = || locks.lock().add_missing(true);
    lock().check_events(events_in("moved").filter(|event| event.event_type == "locked.moved")).unwrap();
    let text = single_problem(lock().check_events(events_in("name_reused")));
    assert_contains(&text, "version 2 is declared compatible with version 1,");
}
