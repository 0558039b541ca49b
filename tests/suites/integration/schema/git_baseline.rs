//! Comparing lock files with those of a baseline Git revision.

use std::{path::Path, process::Command};

use super::{LockDir, assert_contains, events_in, single_problem, values};

pub(super) fn git(directory: &Path, arguments: &[&str]) {
    let settings = ["-c", "user.name=test", "-c", "user.email=test@example.com"];
    let output = Command::new("git").arg("-C").arg(directory).args(settings).args(arguments).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
#[ignore = "requires git"]
fn changed_or_removed_baseline_version_is_reported() {
    let locks = LockDir::new();
    git(locks.path(), &["init", "--quiet", "--initial-branch=main"]);
    locks.add("second");
    git(locks.path(), &["add", "."]);
    git(locks.path(), &["commit", "--quiet", "--message=locked"]);
    let check_against_main = || locks.lock().against("main").check_events(events_in("second"));
    check_against_main().unwrap_or_else(|error| panic!("{error}"));

    // Adding example payloads is allowed.
    let original = locks.read("locked.packed.json");
    locks.replace(
        "locked.packed.json",
        "\"properties\"",
        "\"examples\": [{ \"weight\": 7, \"coupon\": null, \"size\": \"Small\" }], \"properties\"",
    );
    check_against_main().unwrap_or_else(|error| panic!("{error}"));

    // Regenerate the file from a different version 2. It matches the code, so only the baseline reveals the change.
    std::fs::remove_file(locks.path().join("locked.packed.json")).unwrap();
    let events = || events_in("widened");
    locks.lock().add_missing(true).check_events(events()).unwrap();
    let text = single_problem(locks.lock().against("main").check_events(events()));
    assert_contains(&text, "version 2 differs from its lock in `main`");

    std::fs::write(locks.path().join("locked.packed.json"), original).unwrap();
    check_against_main().unwrap();
    std::fs::remove_file(locks.path().join("locked.packed.json")).unwrap();
    let error = check_against_main().unwrap_err();
    let removed = error.problems.iter().filter(|problem| problem.contains("missing from the working tree")).count();
    assert_eq!(removed, 2, "{error}");
}

#[test]
#[ignore = "requires git"]
fn regenerating_baseline_version_from_changelog_is_reported() {
    let locks = LockDir::new();
    git(locks.path(), &["init", "--quiet", "--initial-branch=main"]);
    let packed = events_in("first").filter(|event| event.event_type == "locked.packed");
    locks.lock().add_missing(true).check_events(packed).unwrap();
    git(locks.path(), &["add", "."]);
    git(locks.path(), &["commit", "--quiet", "--message=locked"]);
    std::fs::remove_file(locks.path().join("locked.packed.json")).unwrap();
    locks.add("widened");
    let text = single_problem(locks.lock().against("main").check_events(events_in("widened")));
    assert_contains(&text, "version 1 differs from its lock in `main`");
}

#[test]
fn unreadable_revision_is_reported() {
    let locks = LockDir::new();
    locks.add("second");
    let text = single_problem(locks.lock().against("main").check_events(events_in("second")));
    assert_contains(&text, "failed to read the lock files of `main`");
}

#[test]
#[ignore = "requires git"]
fn directory_missing_from_baseline_is_accepted() {
    let locks = LockDir::new();
    git(locks.path(), &["init", "--quiet", "--initial-branch=main"]);
    git(locks.path(), &["commit", "--quiet", "--allow-empty", "--message=nothing"]);
    let lock = outbox_runtime::schema::SchemaLock::new(locks.path().join("deep/schemas"));
    lock.clone().add_missing(true).check_events(events_in("second")).unwrap();
    lock.against("main").check_events(events_in("second")).unwrap_or_else(|error| panic!("{error}"));
}

#[test]
#[ignore = "requires git"]
fn changed_metadata_is_accepted() {
    let locks = LockDir::new();
    git(locks.path(), &["init", "--quiet", "--initial-branch=main"]);
    locks.add("undocumented");
    for module in ["documented", "undocumented"] {
        git(locks.path(), &["add", "."]);
        git(locks.path(), &["commit", "--quiet", "--message=locked"]);
        locks.lock().accept("locked.posted").check_events(events_in(module)).unwrap();
        locks.lock().against("main").check_events(events_in(module)).unwrap_or_else(|error| panic!("{error}"));
    }
}

#[test]
#[ignore = "requires git"]
fn values_and_redaction_rules_change_only_if_accepted() {
    for (before, after) in [("added_30", "added_14"), ("person", "person_public")] {
        let locks = values::locked(&[before]);
        git(locks.path(), &["init", "--quiet", "--initial-branch=main"]);
        git(locks.path(), &["add", "."]);
        git(locks.path(), &["commit", "--quiet", "--message=locked"]);
        std::fs::remove_file(locks.path().join("valued.json")).unwrap();
        let text = single_problem(values::check(&locks.lock().add_missing(true).against("main"), after));
        assert_contains(&text, "version 1 differs from its lock in `main`");

        git(locks.path(), &["checkout", "--quiet", "."]);
        if before == "person" {
            locks.replace("valued.json", "\"x-redact\"", "\"description\"");
            let text = single_problem(values::check(&locks.lock().against("main"), after));
            assert_contains(&text, "version 1 differs from its lock in `main`");
            git(locks.path(), &["checkout", "--quiet", "."]);
        }
        values::check(&locks.lock().accept("valued").against("main"), after).unwrap_or_else(|error| panic!("{error}"));
    }
}
