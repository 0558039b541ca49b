//! The entry point for schema lock checks.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use serde_json::Value;

use super::{
    aggregates::check_aggregate_names,
    declared::type_names,
    error::LockError,
    event_type::{LockOptions, check_event_type},
    file::{LockFile, list_event_types},
    git::check_against_revision,
};
use crate::event::{AggregateDescriptor, EventDescriptor};

/// Checks event schemas against a directory of lock files.
///
/// Most tests can use [`assert_schemas_locked!`](crate::assert_schemas_locked) instead.
///
/// ```
/// use outbox_runtime::{prelude::*, schema::SchemaLock};
///
/// #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// #[event(type = "lamp.lit", version = 1)]
/// struct LampLit {
///     watts: u32,
/// }
///
/// let directory = std::env::temp_dir().join(format!("lamps-{}", std::process::id()));
/// // Exclude events declared by dependencies.
/// let lock = SchemaLock::new(&directory).within(module_path!());
/// assert!(lock.check().unwrap_err().to_string().contains("`lamp.lit` version 1 is not locked yet"));
/// lock.clone().add_missing(true).check()?;
/// lock.check()?;
/// # std::fs::remove_dir_all(directory)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
#[doc(alias = "schema registry")]
pub struct SchemaLock {
    directory: PathBuf,
    add_missing: bool,
    accepted: Vec<String>,
    revision: Option<String>,
    allow_missing_upcasters: bool,
    modules: Vec<String>,
}

impl SchemaLock {
    /// Creates a read-only check for the lock files in `directory`, which does not have to exist.
    pub fn new(directory: impl Into<PathBuf>) -> Self {
        Self {
            directory: directory.into(),
            add_missing: false,
            accepted: Vec::new(),
            revision: None,
            allow_missing_upcasters: false,
            modules: Vec::new(),
        }
    }

    /// Creates a check configured from the environment.
    ///
    /// `OUTBOX_LOCK=add` enables [`add_missing`](Self::add_missing), `OUTBOX_LOCK_ACCEPT=<type>,<type>` calls
    /// [`accept`](Self::accept), and `OUTBOX_LOCK_AGAINST=<revision>` sets [`against`](Self::against).
    pub fn from_env(directory: impl Into<PathBuf>) -> Self {
        let add_missing = std::env::var_os("OUTBOX_LOCK").is_some_and(|value| value == "add");
        let revision = std::env::var("OUTBOX_LOCK_AGAINST").ok().filter(|revision| !revision.is_empty());
        let accepted = std::env::var("OUTBOX_LOCK_ACCEPT").unwrap_or_default();
        let accepted = accepted.split(',').map(|event_type| event_type.trim().to_owned()).collect();
        Self { add_missing, accepted, revision, ..Self::new(directory) }
    }

    /// Sets whether missing versions, examples and aggregate names are added to the lock files. Defaults to `false`.
    ///
    /// Each version is stored with its `#[schemars(example = …)]` payloads or, if it has none, a generated one, and
    /// with samples. Locked schemas and values are never overwritten. Descriptions and redaction rules are updated.
    pub fn add_missing(mut self, add_missing: bool) -> Self {
        self.add_missing = add_missing;
        self
    }

    /// Accepts changed values, rejected samples, ignored fields, unerasable versions and removed redaction rules of an
    /// event type, and updates its lock files as [`add_missing`](Self::add_missing) does. Review the changed files.
    ///
    /// Stored events are then read with the new values. A changed schema still needs a new version.
    pub fn accept(mut self, event_type: impl Into<String>) -> Self {
        self.accepted.push(event_type.into());
        self
    }

    /// Also checks that no version locked in a git revision, such as `origin/main`, has been removed or modified.
    ///
    /// Requires the `git` executable.
    pub fn against(mut self, revision: impl Into<String>) -> Self {
        self.revision = Some(revision.into());
        self
    }

    /// Sets whether an `external` step may lack an `#[upcaster]` function in this program. Defaults to `false`.
    ///
    /// Enable this if consumers supply the step. Payloads are then checked only up to that step.
    pub fn allow_missing_upcasters(mut self, allow: bool) -> Self {
        self.allow_missing_upcasters = allow;
        self
    }

    /// Checks only the events and aggregates in a crate or module, such as `my_service`. Repeat the call to select
    /// several. By default, everything that is linked into this program is checked.
    pub fn within(mut self, module: &str) -> Self {
        self.modules.push(format!("{module}::"));
        self
    }

    /// Checks the event types and the sequence names of aggregates.
    ///
    /// Returns notes for the developer, such as the added versions, the accepted problems and the outdated lock files.
    ///
    /// # Errors
    /// Returns every problem found. An event type's lock file is not updated if its existing entries fail the check.
    pub fn check(&self) -> Result<Vec<String>, LockError> {
        let is_selected = |path: &str| self.modules.is_empty() || self.modules.iter().any(|one| path.starts_with(one));
        let events = || EventDescriptor::all().filter(|event| is_selected(event.rust_path));
        let (notes, mut problems) = match self.check_events(events()) {
            Ok(notes) => (notes, Vec::new()),
            Err(LockError { problems }) => (Vec::new(), problems),
        };
        if events().next().is_some() {
            let aggregates: Vec<_> = AggregateDescriptor::all().filter(|root| is_selected(root.rust_path)).collect();
            check_aggregate_names(&aggregates, &self.directory, self.add_missing, &mut problems);
        }
        if problems.is_empty() { Ok(notes) } else { Err(LockError { problems }) }
    }

    /// Returns the event types that have a lock file, in sorted order.
    ///
    /// # Errors
    /// Returns [`LockError`] if the directory cannot be read.
    #[doc(hidden)]
    pub fn event_types(&self) -> Result<Vec<String>, LockError> {
        list_event_types(&self.directory).map_err(|problem| LockError { problems: vec![problem] })
    }

    /// Returns the locked schemas of `event_type` by version, or an empty map if it has no lock file.
    ///
    /// # Errors
    /// Returns [`LockError`] if the file cannot be read or parsed.
    #[doc(hidden)]
    pub fn schemas(&self, event_type: &str) -> Result<BTreeMap<u16, Value>, LockError> {
        let file =
            LockFile::read(&self.directory, event_type).map_err(|problem| LockError { problems: vec![problem] })?;
        Ok(file.versions.into_iter().map(|(version, locked)| (version, locked.schema)).collect())
    }

    /// Checks only the given events and ignores aggregates.
    ///
    /// A lock file for any other event type is reported as the lock of a deleted event.
    ///
    /// # Errors
    /// See [`check`](Self::check).
    #[doc(hidden)]
    pub fn check_events(
        &self,
        events: impl IntoIterator<Item = &'static EventDescriptor>,
    ) -> Result<Vec<String>, LockError> {
        let mut types: BTreeMap<&str, Vec<&'static EventDescriptor>> = BTreeMap::new();
        for event in events {
            types.entry(event.event_type).or_default().push(event);
        }
        let mut notes = Vec::new();
        let mut problems = Vec::new();
        if types.is_empty() {
            problems.push(
                "no events are linked into this test; import the crate that declares them, as in \
                 `use my_service as _;`"
                    .to_owned(),
            );
        }
        for (event_type, descriptors) in &mut types {
            let is_accepted = self.accepted.iter().any(|name| descriptors.iter().any(|event| event.matches_type(name)));
            let options = LockOptions {
                directory: &self.directory,
                add_missing: self.add_missing || is_accepted,
                is_accepted,
                allow_missing_upcasters: self.allow_missing_upcasters,
            };
            descriptors.sort_by_key(|event| (event.latest_version, event.rust_path));
            let before = problems.len();
            check_duplicate_versions(descriptors, &mut problems);
            if problems.len() == before {
                check_event_type(&options, event_type, descriptors, &mut notes, &mut problems);
            }
        }
        if !types.is_empty() {
            self.check_deleted(&types, &mut problems);
        }
        if let Some(revision) = &self.revision {
            check_against_revision(&self.directory, revision, &mut problems);
        }
        if problems.is_empty() { Ok(notes) } else { Err(LockError { problems }) }
    }

    fn check_deleted(&self, types: &BTreeMap<&str, Vec<&'static EventDescriptor>>, problems: &mut Vec<String>) {
        let known: BTreeSet<&str> = types.values().flatten().flat_map(|event| type_names(event)).collect();
        match list_event_types(&self.directory) {
            Ok(locked) => {
                let deleted = locked.into_iter().filter(|event_type| !known.contains(&**event_type));
                problems.extend(deleted.map(|event_type| {
                    format!(
                        "`{event_type}` is locked and may have stored events, but is no longer declared; mark the \
                         struct `retired` instead of deleting it, or add `formerly = \"{event_type}\"` if the type was \
                         renamed"
                    )
                }));
            }
            Err(problem) => problems.push(problem),
        }
    }
}

fn check_duplicate_versions(descriptors: &[&'static EventDescriptor], problems: &mut Vec<String>) {
    for (first, second) in descriptors.iter().zip(descriptors.iter().skip(1)) {
        if second.oldest_version <= first.latest_version {
            problems.push(format!(
                "`{}` version {} is declared by both `{}` and `{}`; change the `type` of one, or reference the older \
                 struct with `from` in a `#[changed(…)]` attribute",
                first.event_type, first.latest_version, first.rust_path, second.rust_path
            ));
        }
    }
}
