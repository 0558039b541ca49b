//! Locks the successive releases of an event, and decodes old payloads with the last release.
#![allow(clippy::needless_pass_by_value, clippy::unnecessary_wraps, reason = "upcasters have fixed signatures")]

use std::{collections::BTreeMap, path::Path, process::Command};

use outbox_runtime::{
    BoxError, Envelope, EventContext,
    event::{DecodeError, EventDescriptor},
    schema::{LockError, SchemaLock},
};
use serde_json::{Value, json};

/// Declares a module that tests the releases of one event.
///
/// Each release is `module = version { nested types } attributes event { fields }`. The outcome is one of:
///
/// - `reads { version: stored => current, … }`: every release passes the lock without accepting a change;
/// - `fails { PROBLEM, "text" }`: the last release fails the lock with a message that contains both texts;
/// - either of them after `recorded`, for the releases that `additions::lock_recorded` locks.
macro_rules! history {
    (
        $name:ident,
        $($module:ident = $version:tt { $($items:tt)* } $(#[$($attribute:tt)*])* event { $($fields:tt)* })+
        => $($outcome:tt)*
    ) => {
        mod $name {
            use super::*;

            $(mod $module {
                use super::*;
                side! { [] [] [] []; $($items)* }

                #[derive(Debug, ::serde::Serialize, ::serde::Deserialize, ::schemars::JsonSchema)]
                #[derive(::outbox_runtime::DomainEvent)]
                #[event(type = "history.changed", version = $version)]
                $(#[$($attribute)*])*
                struct Event { $($fields)* }

                pub(super) const RELEASE: Release = Release {
                    module: module_path!(),
                    read: |raw| <Event as ::outbox_runtime::Payload>::load(raw).map(|event| json!(event)),
                };
            })+

            pub(super) const RELEASES: &[Release] = &[$($module::RELEASE),+];
            outcome! { $($outcome)* }
        }
    };
}

macro_rules! outcome {
    (reads { $($version:literal: $stored:tt => $current:tt),+ $(,)? }) => {
        #[test]
        fn old_payloads_are_upcast() {
            let read = RELEASES.last().unwrap().read;
            $(assert_eq!(read(&Envelope::new("history.changed", $version, json!($stored))).unwrap(), json!($current));)+
        }

        #[test]
        fn lock_passes() {
            lock_each(RELEASES, &SchemaLock::new(tempfile::tempdir().unwrap().path()));
        }

        #[test]
        #[ignore = "requires git"]
        fn lock_passes_against_previous_release() {
            lock_each_against_git(RELEASES);
        }
    };
    (recorded reads { $($version:literal: $stored:tt => $current:tt),+ $(,)? }) => {
        #[test]
        fn lock_passes_and_old_payloads_are_upcast() {
            lock_recorded(RELEASES).unwrap_or_else(|error| panic!("{error}"));
            let read = RELEASES.last().unwrap().read;
            $(assert_eq!(read(&Envelope::new("history.changed", $version, json!($stored))).unwrap(), json!($current));)+
        }
    };
    (recorded fails { $problem:ident, $text:literal }) => {
        #[test]
        fn lock_fails() {
            let error = lock_recorded(RELEASES).unwrap_err();
            assert!(error.problems.iter().any(|problem| problem.contains($problem) && problem.contains($text)), "{error}");
        }
    };
    (fails { $problem:ident, $text:literal }) => {
        #[test]
        fn lock_fails() {
            let error = last_error(RELEASES);
            assert!(error.problems.iter().any(|problem| problem.contains($problem) && problem.contains($text)), "{error}");
        }
    };
}

mod additions;
mod functions;
mod mistakes;
mod nested_fields;
mod old_values;
mod redaction;
mod renamed_variants;

/// The declaration of the event at one point in its history.
struct Release {
    /// The path of the module that declares the event.
    module: &'static str,
    /// Decodes an event and serializes the result.
    read: fn(&Envelope) -> Result<Value, DecodeError>,
}

impl Release {
    fn check(&self, lock: &SchemaLock) -> Result<Vec<String>, LockError> {
        let path = format!("{}::Event", self.module);
        lock.check_events(std::iter::once(EventDescriptor::all().find(|event| event.rust_path == path).unwrap()))
    }
}

/// Adds each release to the lock, and requires a plain check to find nothing left to update.
fn lock_each(releases: &[Release], lock: &SchemaLock) {
    for release in releases {
        let module = release.module;
        release.check(&lock.clone().add_missing(true)).unwrap_or_else(|error| panic!("adding {module}: {error}"));
        let notes = release.check(lock).unwrap_or_else(|error| panic!("checking {module}: {error}"));
        assert!(!notes.iter().any(|note| note.contains("is outdated")), "the lock file of {module} is outdated");
    }
}

fn lock_each_against_git(releases: &[Release]) {
    let directory = tempfile::tempdir().unwrap();
    git(directory.path(), &["init", "--quiet", "--initial-branch=main"]);
    for release in releases.chunks(1) {
        git(directory.path(), &["add", "--all"]);
        git(directory.path(), &["commit", "--quiet", "--allow-empty", "--message=released"]);
        lock_each(release, &SchemaLock::new(directory.path()).against("main"));
    }
}

fn last_error(releases: &[Release]) -> LockError {
    let directory = tempfile::tempdir().unwrap();
    let lock = SchemaLock::new(directory.path());
    let (last, earlier) = releases.split_last().unwrap();
    lock_each(earlier, &lock);
    last.check(&lock.add_missing(true)).unwrap_err()
}

fn git(directory: &Path, arguments: &[&str]) {
    let settings = ["-c", "user.name=test", "-c", "user.email=test@example.com"];
    let output = Command::new("git").arg("-C").arg(directory).args(settings).args(arguments).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

// A struct before and after a rename, which many histories share.
side! {
    [] [] [] [];
    struct OldLine { qty: u8 }
    struct NewLine { quantity: u8 }
}
