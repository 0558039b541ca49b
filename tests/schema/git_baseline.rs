//! The lock files of another revision.

use std::{path::Path, process::Command};

use outbox_runtime::schema::LockProblem;

use super::Locks;

fn git(inside: &Path, arguments: &[&str]) {
    let settings = ["-c", "user.name=test", "-c", "user.email=test@example.com"];
    let done = Command::new("git").arg("-C").arg(inside).args(settings).args(arguments).output().unwrap();
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
}

#[test]
#[ignore = "requires git"]
fn a_locked_version_of_the_main_branch_is_neither_changed_nor_gone() {
    let locks = Locks::new();
    git(locks.path(), &["init", "--quiet", "--initial-branch=main"]);
    locks.add("second");
    git(locks.path(), &["add", "."]);
    git(locks.path(), &["commit", "--quiet", "--message=locked"]);
    let against = || locks.lock().against("main").check_events(super::of("second"));
    against().unwrap_or_else(|error| panic!("{error}"));

    // Payloads may be added.
    let right = locks.read("locked.packed.json");
    locks.replace(
        "locked.packed.json",
        "\"properties\"",
        "\"examples\": [{ \"weight\": 7, \"coupon\": null, \"size\": \"Small\" }], \"properties\"",
    );
    against().unwrap_or_else(|error| panic!("{error}"));

    // The code does not read it as it is written there, and both agree here. Version 1 is what the changelog says.
    std::fs::remove_file(locks.path().join("locked.packed.json")).unwrap();
    let kept = || super::of("widened");
    locks.lock().add_missing(true).check_events(kept()).unwrap();
    let (problem, _) = super::only(locks.lock().against("main").check_events(kept()));
    assert!(matches!(problem, LockProblem::Overwritten { version: 2, .. }), "{problem:?}");

    std::fs::write(locks.path().join("locked.packed.json"), right).unwrap();
    against().unwrap();
    std::fs::remove_file(locks.path().join("locked.packed.json")).unwrap();
    let error = against().unwrap_err();
    let removed = error.problems.iter().filter(|problem| matches!(problem, LockProblem::Removed { .. })).count();
    assert_eq!(removed, 2, "{error}");
}

#[test]
#[ignore = "requires git"]
fn what_was_locked_as_the_newest_is_not_replaced_by_what_the_changelog_says() {
    let locks = Locks::new();
    git(locks.path(), &["init", "--quiet", "--initial-branch=main"]);
    let packed = super::of("first").filter(|event| event.event_type == "locked.packed");
    locks.lock().add_missing(true).check_events(packed).unwrap();
    git(locks.path(), &["add", "."]);
    git(locks.path(), &["commit", "--quiet", "--message=locked"]);
    std::fs::remove_file(locks.path().join("locked.packed.json")).unwrap();
    locks.add("widened");
    let (problem, _) = super::only(locks.lock().against("main").check_events(super::of("widened")));
    assert!(matches!(problem, LockProblem::Overwritten { version: 1, .. }), "{problem:?}");
}

#[test]
fn a_revision_that_cannot_be_read_is_a_problem() {
    let locks = Locks::new();
    locks.add("second");
    let (problem, text) = super::only(locks.lock().against("main").check_events(super::of("second")));
    assert!(matches!(problem, LockProblem::Git { .. }) && text.contains("`main` cannot be read"), "{text}");
}

#[test]
#[ignore = "requires git"]
fn a_folder_that_is_new_has_nothing_to_compare() {
    let locks = Locks::new();
    git(locks.path(), &["init", "--quiet", "--initial-branch=main"]);
    git(locks.path(), &["commit", "--quiet", "--allow-empty", "--message=nothing"]);
    let lock = outbox_runtime::schema::SchemaLock::new(locks.path().join("deep/schemas"));
    lock.clone().add_missing(true).check_events(super::of("second")).unwrap();
    lock.against("main").check_events(super::of("second")).unwrap_or_else(|error| panic!("{error}"));
}
