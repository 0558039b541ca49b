//! Changes to a lock that a git revision already has. `tests/scripts/workspace` covers the usual workflows.
#![allow(dead_code, reason = "the lock reads the fields")]

use std::{collections::BTreeMap, fs};

use outbox_runtime::{
    prelude::*,
    schema::{LockError, SchemaLock},
};

use super::{LockDir, assert_contains, git_baseline::git, single_problem, values::revision};

const FILE: &str = "drafted.json";

revision!(first: #[event(type = "drafted", version = 1)] { a: u8, b: u8 });
revision!(noted: #[event(type = "drafted", version = 1)] { a: u8, b: u8, note: Option<String> });
revision!(counted: #[event(type = "drafted", version = 1)] { a: u8, b: u8, note: Option<u8> });
revision!(noted_v2: #[event(type = "drafted", version = 2)] #[changed(in = 2, added(note = None))]
    { a: u8, b: u8, note: Option<String> });
revision!(counted_v2: #[event(type = "drafted", version = 2)] #[changed(in = 2, added(note = None))]
    { a: u8, b: u8, note: Option<u8> });
revision!(swapped: #[event(type = "drafted", version = 1)]
    { #[serde(rename = "b")] a: u8, #[serde(rename = "a")] b: u8 });
revision!(renamed: #[event(type = "redrafted", version = 2, formerly = "drafted")] #[changed(in = 2, removed(b: u8))]
    { a: u8 });
revision!(recent: #[event(type = "redrafted", version = 2, since = 2, formerly = "drafted")] { a: u8 });
revision!(keyed: #[event(type = "drafted", version = 2)] #[changed(in = 2, added(a = 1), compatible)]
    { a: u8, counts: BTreeMap<u8, bool> });

fn check(lock: SchemaLock, module: &str) -> Result<Vec<String>, LockError> {
    lock.within(&format!("{}::{module}", module_path!())).check()
}

#[track_caller]
fn pass(lock: SchemaLock, module: &str) -> String {
    check(lock, module).unwrap_or_else(|error| panic!("{module}: {error}")).join("\n")
}

fn add(locks: &LockDir, modules: &[&str]) {
    for module in modules {
        pass(locks.lock().add_missing(true), module);
    }
}

fn commit(locks: &LockDir) {
    git(locks.path(), &["add", "."]);
    git(locks.path(), &["commit", "--quiet", "--allow-empty", "--message=locked"]);
}

/// Returns a repository whose `main` has locked the revisions.
fn merged(modules: &[&str]) -> LockDir {
    let locks = LockDir::new();
    git(locks.path(), &["init", "--quiet", "--initial-branch=main"]);
    add(&locks, modules);
    commit(&locks);
    locks
}

#[test]
#[ignore = "requires git"]
fn regenerated_file_does_not_hide_an_optional_field_from_the_baseline() {
    for (base, changed) in [("first", "noted"), ("noted", "first"), ("noted", "counted")] {
        let locks = merged(&[base]);
        fs::remove_file(locks.path().join(FILE)).unwrap();
        add(&locks, &[changed]);
        let problem = single_problem(check(locks.lock().against("main"), changed));
        assert_contains(&problem, "differs from its lock in `main`");
        assert_contains(&single_problem(check(locks.lock().redo("main"), changed)), "set `version = 2`");
    }
}

#[test]
#[ignore = "requires git"]
fn redo_refuses_a_revision_that_has_no_lock_or_is_not_merged() {
    let locks = merged(&[]);
    add(&locks, &["noted"]);
    let before = locks.read(FILE);
    assert_contains(&single_problem(check(locks.lock().redo("main"), "first")), "`main` has no lock files");
    commit(&locks);
    commit(&locks);
    git(locks.path(), &["checkout", "--quiet", "HEAD~"]);
    assert_contains(&single_problem(check(locks.lock().redo("main"), "first")), "git merge main");
    assert_eq!(locks.read(FILE), before);
}

#[test]
#[ignore = "requires git"]
fn redo_resolves_committed_conflicts_and_accounts_for_every_example() {
    let locks = merged(&["first"]);
    add(&locks, &["noted_v2"]);
    let conflict =
        |ours: &str, theirs: &str| format!("\n<<<<<<< a\n{ours}\n||||||| b\n?\n=======\n{theirs}\n>>>>>>> c\n");
    let examples = conflict(r#"{"a":41,"b":1}"#, r#"{"a":42,"b":1,"note":"x"}"#);
    locks.replace(FILE, "\"2\": {", &format!("\"2\": {{ \"examples\": [{examples}],"));
    fs::write(locks.path().join("aggregates.txt"), conflict("cart", "till")).unwrap();
    assert_eq!(check(locks.lock(), "counted_v2").unwrap_err().to_string().matches("has merge conflicts").count(), 2);
    let notes = pass(locks.lock().redo("main"), "counted_v2");
    assert_contains(&notes, r#"no longer decodes: {"a":42,"b":1,"note":"x"}"#);
    assert_contains(&notes, "discarded the aggregate name `till`");
    assert_contains(&locks.read(FILE), "\"a\": 41");
    assert_eq!(pass(locks.lock().against("main"), "counted_v2"), "");
}

#[test]
#[ignore = "requires git"]
fn failed_redo_changes_nothing_and_combines_with_an_acceptance() {
    let locks = merged(&["first"]);
    add(&locks, &["noted_v2"]);
    let before = locks.read(FILE);
    let problem = single_problem(check(locks.lock().redo("main"), "swapped"));
    assert_contains(&problem, "`OUTBOX_LOCK_REDO=main OUTBOX_LOCK_ACCEPT=drafted cargo test`");
    assert_eq!(locks.read(FILE), before);
    pass(locks.lock().redo("main").accept("drafted"), "swapped");
    assert_eq!(pass(locks.lock().redo("main").against("main"), "swapped"), "");
}

#[test]
#[ignore = "requires git"]
fn version_is_dropped_only_by_its_number_and_stays_reserved() {
    let locks = merged(&["first", "renamed"]);
    assert_eq!(pass(locks.lock().accept("redrafted@2"), "renamed"), "", "the code still reads both versions");
    check(locks.lock().accept("redrafted"), "recent").unwrap_err();
    pass(locks.lock().accept("redrafted@1").against("main"), "recent");
    assert_eq!(locks.lock().event_types().unwrap(), ["redrafted"]);
    commit(&locks);
    let error = check(locks.lock().accept("redrafted"), "renamed").unwrap_err();
    assert_contains(&error.to_string(), "version 1 was dropped");
    fs::remove_file(locks.path().join(FILE)).unwrap();
    assert_contains(&single_problem(check(locks.lock().against("main"), "recent")), "missing from the working tree");
}

#[test]
#[ignore = "requires git"]
fn pattern_is_accepted_only_if_the_samples_keep_their_values() {
    let locks = merged(&["keyed"]);
    fs::write(locks.path().join(FILE), locks.read(FILE).replace(r"\\d", "[0-9]")).unwrap();
    commit(&locks);
    let error = check(locks.lock().add_missing(true), "keyed").unwrap_err();
    assert_contains(&error.to_string(), "OUTBOX_LOCK_ACCEPT=drafted");
    locks.replace(FILE, "255: true", "255: false");
    check(locks.lock().accept("drafted"), "keyed").unwrap_err();
    git(locks.path(), &["checkout", "--quiet", "."]);
    assert_contains(&pass(locks.lock().accept("drafted").against("main"), "keyed"), r"`^[0-9]+$` → `^\d+$`");
}

#[test]
#[ignore = "requires git"]
fn last_event_can_be_dropped_or_redone() {
    let (empty, locks) = (LockDir::new(), merged(&["first"]));
    for lock in [empty.lock(), locks.lock(), locks.lock().redo("main")] {
        assert_contains(&single_problem(check(lock, "nothing")), "no events are linked");
    }
    pass(locks.lock().accept("drafted@1"), "nothing");
    pass(locks.lock().against("main"), "nothing");
    commit(&locks);
    add(&locks, &["recent"]);
    assert_contains(&pass(locks.lock().redo("main"), "nothing"), "discarded the draft of `redrafted`");
}
