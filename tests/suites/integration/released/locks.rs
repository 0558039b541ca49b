//! The lock files of each format.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::ExitCode,
};

use outbox_runtime::schema::SchemaLock;
use outbox_test_support::{
    cli::run_cli,
    released::{directory, formats},
};
use sea_orm::DatabaseConnection;
use serde_json::Value;

use super::{
    hotel::{
        self, Run,
        service::{partner_broker, service, with_schedule},
    },
    samples::locked_events,
};
use crate::schema::{LockDir, assert_contains, single_problem};

/// Returns the text of every file below `root`, by its relative path.
fn files(root: &Path) -> BTreeMap<PathBuf, String> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(root).unwrap().map(Result::unwrap) {
        let name = PathBuf::from(entry.file_name());
        if entry.path().is_dir() {
            found.extend(files(&entry.path()).into_iter().map(|(path, text)| (name.join(path), text)));
        } else {
            found.insert(name, fs::read_to_string(entry.path()).unwrap().replace('\r', ""));
        }
    }
    found
}

fn write(locks: &LockDir, files: BTreeMap<PathBuf, String>) {
    for (path, text) in files {
        let target = locks.path().join(path);
        fs::create_dir_all(target.parent().unwrap()).unwrap();
        fs::write(target, text).unwrap();
    }
}

fn copy(format: u16, subdirectory: &str) -> LockDir {
    let locks = LockDir::new();
    write(&locks, files(&directory(format).join(subdirectory)));
    locks
}

#[test]
fn event_locks_are_accepted_and_enforced() {
    assert_eq!(locked_events().count(), 2);
    for format in formats() {
        let locks = copy(format, "schemas");
        locks.lock().check_events(locked_events()).unwrap_or_else(|error| panic!("format {format}: {error}"));

        locks.replace("released.placed.json", r#""v1": "{ order_id: 3,"#, r#""v1": "{ order_id: 4,"#);
        let text = single_problem(locks.lock().check_events(locked_events()));
        assert!(text.starts_with("stored events of `released.placed` version 1 would be"), "{text}");
    }
}

#[tokio::test]
async fn command_line_exports_the_locked_schemas() {
    for format in formats() {
        let locks = copy(format, "schemas");
        let (code, output) = run_cli(&["schema", "asyncapi", "--schemas", locks.path().to_str().unwrap()]).await;
        assert_eq!(code, ExitCode::SUCCESS, "format {format}: {output}");
        let document: Value = serde_json::from_str(&output).unwrap();
        let schema = &document["components"]["schemas"]["released.placed.v1"];
        assert!(schema["properties"]["order_id"].is_object(), "format {format}: {schema}");
        assert_eq!(schema.get("x-from-changelog"), None, "format {format}");
    }
}

fn hotel_lock(locks: &LockDir) -> SchemaLock {
    let service = service(&DatabaseConnection::default(), Run::Second, &partner_broker().unwrap()).unwrap();
    locks.lock().within(hotel::MODULE).service(&with_schedule(service, 0))
}

#[test]
fn locks_of_a_service_are_accepted_and_enforced() {
    for format in formats() {
        let locks = copy(format, "hotel/schemas");
        // This program links other events than the one that wrote the files, and format 0 does not lock consumers.
        let updated = copy(format, "hotel/schemas");
        hotel_lock(&updated).add_missing(true).check().unwrap_or_else(|error| panic!("format {format}: {error}"));
        let mut added = files(updated.path());
        added.retain(|path, _| path.ends_with("dependencies.txt") || (format == 0 && path.starts_with("readers")));
        write(&locks, added);
        hotel_lock(&locks).check().unwrap_or_else(|error| panic!("format {format}: {error}"));

        locks.replace("readers/billing.json", "hotel.extended", "hotel.night_ended");
        assert_contains(&hotel_lock(&locks).check().unwrap_err().to_string(), "`billing`");
    }
}
