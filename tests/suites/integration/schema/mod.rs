//! Tests of schema locks and event versioning.

mod aggregates;
mod compatible;
mod drafts;
mod export;
mod exposure;
mod git_baseline;
mod lock;
mod map_order;
mod new_fields;
mod payloads;
mod readers;
mod upcasts;
mod upgrade;
mod values;
mod versions;

use std::path::Path;

use outbox_runtime::{
    event::EventDescriptor,
    schema::{LockError, SchemaLock},
};
use tempfile::TempDir;

/// A temporary directory of schema lock files.
pub struct LockDir(TempDir);

impl LockDir {
    pub fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    pub fn lock(&self) -> SchemaLock {
        SchemaLock::new(self.path())
    }

    /// Adds the events of `versions::<module>` to the lock files.
    pub fn add(&self, module: &str) -> Vec<String> {
        self.lock().add_missing(true).check_events(events_in(module)).unwrap_or_else(|error| panic!("{error}"))
    }

    pub fn check(&self, module: &str) -> Result<Vec<String>, LockError> {
        self.lock().check_events(events_in(module))
    }

    /// Checks the events of `module` and returns the only problem.
    #[track_caller]
    pub fn problem(&self, module: &str) -> String {
        single_problem(self.check(module))
    }

    pub fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.path().join(file)).unwrap()
    }

    pub fn replace(&self, file: &str, old: &str, new: &str) {
        let text = self.read(file);
        assert!(text.contains(old), "{text}");
        std::fs::write(self.path().join(file), text.replacen(old, new, 1)).unwrap();
    }
}

#[track_caller]
pub fn single_problem(checked: Result<Vec<String>, LockError>) -> String {
    let mut problems = checked.unwrap_err().problems;
    assert_eq!(problems.len(), 1, "{problems:?}");
    problems.remove(0)
}

#[track_caller]
pub fn assert_contains(problem: &str, part: &str) {
    assert!(problem.contains(part), "expected {part:?} in: {problem}");
}

/// Returns the number of versions that a check has added.
pub fn count_added(notes: &[String]) -> usize {
    notes.iter().filter(|note| note.split(", ").next().unwrap().ends_with(" added")).count()
}

/// Returns the events declared in `versions::<module>`.
pub fn events_in(module: &str) -> impl Iterator<Item = &'static EventDescriptor> {
    let part = format!("::schema::versions::{module}::");
    EventDescriptor::all().filter(move |event| event.rust_path.contains(&part))
}
