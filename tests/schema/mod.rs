//! Events that change: what the lock of their schemas finds.

mod aggregates;
mod git_baseline;
mod lock;
mod payloads;
mod upgrade;
mod versions;

use std::path::Path;

use outbox_runtime::{
    EventDescriptor,
    schema::{LockError, LockProblem, LockReport, SchemaLock},
};
use tempfile::TempDir;

/// The files of one test, and the events that a program of that time has.
pub struct Locks(TempDir);

impl Locks {
    pub fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    pub fn lock(&self) -> SchemaLock {
        SchemaLock::new(self.path())
    }

    /// Locks what the events of a module say.
    pub fn add(&self, module: &str) -> LockReport {
        self.lock().add_missing(true).check_events(of(module)).unwrap_or_else(|error| panic!("{error}"))
    }

    pub fn check(&self, module: &str) -> Result<LockReport, LockError> {
        self.lock().check_events(of(module))
    }

    /// The one thing that is wrong, and its text.
    #[track_caller]
    pub fn problem(&self, module: &str) -> (LockProblem, String) {
        only(self.check(module))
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
pub fn only(checked: Result<LockReport, LockError>) -> (LockProblem, String) {
    let mut problems = checked.unwrap_err().problems;
    assert_eq!(problems.len(), 1, "{problems:?}");
    let problem = problems.remove(0);
    let text = problem.to_string();
    (problem, text)
}

/// The events that are declared in a module of these tests.
pub fn of(module: &str) -> impl Iterator<Item = &'static EventDescriptor> {
    let part = format!("::schema::versions::{module}::");
    EventDescriptor::all().filter(move |event| event.rust_path.contains(&part))
}
