//! Comparing the events of a program with their lock files.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use serde_json::Value;

use super::{
    against, aggregates,
    compare::compare,
    file::{LockFile, types_in},
    problem::{LockError, LockProblem},
    report::LockReport,
};
use crate::event::EventDescriptor;

/// The lock files of a folder, and what a check does with them.
///
/// [`assert_schemas_locked!`](crate::assert_schemas_locked) is the short form for a test.
///
/// ```
/// use outbox_runtime::{EventDescriptor, schema::SchemaLock, prelude::*};
///
/// #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// #[event(type = "lamp.lit", version = 1)]
/// struct LampLit {
///     watts: u32,
/// }
///
/// // Only the events of this crate, not those of the crates that it uses.
/// let own = || EventDescriptor::all().filter(|event| event.rust_path.starts_with(concat!(module_path!(), "::")));
/// let directory = std::env::temp_dir().join(format!("lamps-{}", std::process::id()));
/// let missing = SchemaLock::new(&directory).check_events(own());
/// assert!(missing.unwrap_err().to_string().contains("`lamp.lit` version 1 is not locked yet"));
/// SchemaLock::new(&directory).add_missing(true).check_events(own())?;
/// SchemaLock::new(&directory).check_events(own())?;
/// # std::fs::remove_dir_all(directory)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct SchemaLock {
    pub(super) directory: PathBuf,
    pub(super) adds: bool,
    revision: Option<String>,
    pub(super) tries: u32,
}

impl SchemaLock {
    /// The files in `directory`, which need not exist yet.
    pub fn new(directory: impl Into<PathBuf>) -> Self {
        Self { directory: directory.into(), adds: false, revision: None, tries: 0 }
    }

    /// As [`new`](Self::new), with the settings of the environment: `OUTBOX_LOCK=add` is [`add_missing`](Self::add_missing),
    /// `OUTBOX_LOCK_AGAINST=revision` is [`against`](Self::against).
    pub fn from_env(directory: impl Into<PathBuf>) -> Self {
        let adds = std::env::var_os("OUTBOX_LOCK").is_some_and(|value| value == "add");
        let revision = std::env::var("OUTBOX_LOCK_AGAINST").ok().filter(|revision| !revision.is_empty());
        Self { adds, revision, ..Self::new(directory) }
    }

    /// Adds versions that are missing to the files, each with a payload to try: the examples of the struct
    /// (`#[schemars(example = …)]`), or one made from the schema. What is locked is never overwritten.
    pub fn add_missing(mut self, adds: bool) -> Self {
        self.adds = adds;
        self
    }

    /// Compares the files also with those of a git revision, usually `origin/main`: a version that is locked there is locked
    /// here, and the same. It runs the program `git`.
    pub fn against(mut self, revision: impl Into<String>) -> Self {
        self.revision = Some(revision.into());
        self
    }

    /// Also sends so many payloads of each locked version through the conversions, chosen among all that its schema allows,
    /// by the same chance each time. For conversions that may refuse nothing.
    pub fn try_payloads(mut self, tries: u32) -> Self {
        self.tries = tries;
        self
    }

    /// Compares all events that are linked into this program, and the names under which its aggregates count theirs.
    ///
    /// # Errors
    /// Every [`LockProblem`] that was found. A type with a problem is not added to.
    pub fn check(&self) -> Result<LockReport, LockError> {
        let checked = self.check_events(EventDescriptor::all());
        let (report, mut problems) = match checked {
            Ok(report) => (report, Vec::new()),
            Err(LockError { problems }) => (LockReport::default(), problems),
        };
        if !matches!(problems[..], [LockProblem::NoEvents]) {
            aggregates::compare(&self.directory, self.adds, &mut problems);
        }
        if problems.is_empty() { Ok(report) } else { Err(LockError { problems }) }
    }

    /// The event types that have a file.
    ///
    /// # Errors
    /// [`LockError`] if the folder cannot be read.
    pub fn types(&self) -> Result<Vec<String>, LockError> {
        types_in(&self.directory).map_err(|problem| LockError { problems: vec![problem] })
    }

    /// The locked schemas of an event type by version; empty if it has no file.
    ///
    /// # Errors
    /// [`LockError`] if the file cannot be read.
    ///
    /// ```
    /// use outbox_runtime::schema::SchemaLock;
    ///
    /// assert!(SchemaLock::new("schemas").schemas("order.placed").unwrap().is_empty());
    /// ```
    pub fn schemas(&self, event_type: &str) -> Result<BTreeMap<u16, Value>, LockError> {
        let file =
            LockFile::read(&self.directory, event_type).map_err(|problem| LockError { problems: vec![problem] })?;
        Ok(file.versions.into_iter().map(|(version, locked)| (version, locked.schema)).collect())
    }

    /// As [`check`](Self::check), for these events only, and no aggregates. A file of any other type counts as one whose event was deleted.
    ///
    /// # Errors
    /// As [`check`](Self::check).
    pub fn check_events(
        &self,
        events: impl IntoIterator<Item = &'static EventDescriptor>,
    ) -> Result<LockReport, LockError> {
        let mut types: BTreeMap<&str, Vec<&'static EventDescriptor>> = BTreeMap::new();
        for event in events {
            types.entry(event.event_type).or_default().push(event);
        }
        let mut problems = Vec::new();
        if types.is_empty() {
            problems.push(LockProblem::NoEvents);
        }
        same_files(&types, &mut problems);
        let mut report = LockReport { event_types: types.len(), added: Vec::new() };
        for (event_type, declared) in &mut types {
            declared.sort_by_key(|event| (event.newest, event.rust_path));
            let before = problems.len();
            declared_twice(declared, &mut problems);
            if problems.len() == before {
                compare(self, event_type, declared, &mut report, &mut problems);
            }
        }
        if !types.is_empty() {
            self.find_deleted(&types, &mut problems);
        }
        if let Some(revision) = &self.revision {
            against::compare(&self.directory, revision, &mut problems);
        }
        if problems.is_empty() { Ok(report) } else { Err(LockError { problems }) }
    }

    fn find_deleted(&self, types: &BTreeMap<&str, Vec<&'static EventDescriptor>>, problems: &mut Vec<LockProblem>) {
        let known: BTreeSet<&str> = types.values().flatten().flat_map(|event| names(event)).collect();
        match types_in(&self.directory) {
            Ok(locked) => {
                let deleted = locked.into_iter().filter(|event_type| !known.contains(&**event_type));
                problems.extend(deleted.map(|event_type| LockProblem::Deleted { event_type }));
            }
            Err(problem) => problems.push(problem),
        }
    }
}

pub(super) fn names(event: &'static EventDescriptor) -> impl Iterator<Item = &'static str> {
    std::iter::once(event.event_type).chain(event.formerly.iter().copied())
}

fn declared_twice(declared: &[&'static EventDescriptor], problems: &mut Vec<LockProblem>) {
    for (first, second) in declared.iter().zip(declared.iter().skip(1)) {
        if second.oldest <= first.newest {
            problems.push(LockProblem::DeclaredTwice {
                event_type: first.event_type.to_owned(),
                version: first.newest,
                first: first.rust_path,
                second: second.rust_path,
            });
        }
    }
}

fn same_files(types: &BTreeMap<&str, Vec<&'static EventDescriptor>>, problems: &mut Vec<LockProblem>) {
    let mut met: BTreeMap<String, &str> = BTreeMap::new();
    for event_type in types.keys() {
        if let Some(first) = met.insert(event_type.to_ascii_lowercase(), event_type) {
            let (first, second) = (first.to_owned(), (*event_type).to_owned());
            problems.push(LockProblem::SameFile { first, second });
        }
    }
}
