//! The names under which aggregates count their events.

use outbox_runtime::schema::LockProblem;

use super::Locks;

#[test]
fn an_aggregate_that_was_renamed_without_its_former_name_is_found() {
    let locks = Locks::new();
    // Events of all tests are linked here, and some share a type on purpose.
    let of_aggregates = |adds: bool| {
        let error = locks.lock().add_missing(adds).check().unwrap_err();
        let of_them = |problem: &LockProblem| {
            matches!(problem, LockProblem::AggregateRenamed { .. } | LockProblem::AggregateNotLocked { .. })
        };
        error.problems.into_iter().filter(of_them).collect::<Vec<_>>()
    };
    assert!(of_aggregates(false).len() > 5);
    assert_eq!(of_aggregates(true).len(), 0);
    let names = locks.read("aggregates.txt");
    assert!(names.lines().any(|name| name == "order"), "{names}");
    assert_eq!(of_aggregates(false).len(), 0);
    locks.replace("aggregates.txt", "order\n", "order\nparcel.of.old\n");
    let gone = of_aggregates(true);
    let [LockProblem::AggregateRenamed { name, .. }] = &gone[..] else { panic!("{gone:?}") };
    assert_eq!(name, "parcel.of.old");
    assert!(gone[0].to_string().contains("formerly = \"parcel.of.old\""), "{}", gone[0]);
}

#[test]
fn two_aggregates_that_count_under_one_name_are_named_unless_the_file_has_it_twice() {
    let locks = Locks::new();
    // A bill that became an invoice: `store::lanes` has both.
    let of_bills = || {
        let error = locks.lock().add_missing(true).check().unwrap_err();
        let of_them =
            |problem: &&LockProblem| matches!(problem, LockProblem::AggregatesShareName { name, .. } if name == "bill");
        error.problems.iter().filter(of_them).map(ToString::to_string).collect::<Vec<_>>()
    };
    for _ in ["not locked", "locked once"] {
        let found = of_bills();
        let [text] = &found[..] else { panic!("{found:?}") };
        assert!(text.contains("::after::Invoice`") && text.contains("::before::Bill`"), "{text}");
        assert!(text.contains("aggregates.txt on a line for each"), "{text}");
    }
    locks.replace("aggregates.txt", "bill\n", "bill\nbill\n");
    assert!(of_bills().is_empty());
    // A name that is added writes the file anew.
    locks.replace("aggregates.txt", "order\n", "");
    assert!(of_bills().is_empty());
    let names = locks.read("aggregates.txt");
    assert!(names.contains("order\n") && names.contains("bill\nbill\n"), "{names}");
}
