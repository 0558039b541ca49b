//! Verification of versions that are declared `compatible`.

use outbox_runtime::schema::LockProblem;

use super::{LockDir, events_in, single_problem};

#[test]
fn added_fields_are_compatible() {
    let locks = LockDir::new();
    locks.add("claim_base");
    assert_eq!(locks.add("claim_added").added.len(), 2);
    locks.check("claim_added").unwrap();
}

#[test]
fn false_claims_are_not_locked() {
    for (base, module, field) in [
        ("claim_base", "claim_variant", "size"),
        ("claim_base", "claim_removed", "note"),
        ("claim_base", "claim_retyped", "grams"),
        ("claim_strict", "claim_relaxed", "till"),
    ] {
        let locks = LockDir::new();
        locks.add(base);
        let before = locks.read("locked.claimed.json");
        let (problem, text) = single_problem(locks.lock().add_missing(true).check_events(events_in(module)));
        assert!(
            matches!(problem, LockProblem::NotCompatible { reader: 1, field_path, .. } if field_path == field),
            "{module}: {text}"
        );
        assert_eq!(locks.read("locked.claimed.json"), before);
    }
}
