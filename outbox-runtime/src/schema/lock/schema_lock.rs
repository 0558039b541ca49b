//! The entry point for schema lock checks.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use serde_json::Value;

use super::{
    aggregates::{check_aggregate_names, redo_aggregate_names},
    baseline::Baseline,
    declared::{declared_versions, type_names},
    drafts::{self, Drafts, read_baseline},
    dropped::drop_help,
    error::LockError,
    event_type::{LockOptions, check_event_type},
    exposure::{self, check_exposure},
    file::{LockFile, list_json_files},
    findings::Findings,
    line_set::LineSet,
    metadata::check_stored_rules,
    readers::{Readers, check::ReaderCheck},
};
use crate::event::{AggregateDescriptor, EventDescriptor};

/// Checks event schemas, and the readers of services, against a directory of lock files.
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
    redo_from: Option<String>,
    allow_missing_upcasters: bool,
    modules: Vec<String>,
    services: Vec<Readers>,
    ignores_readers: bool,
}

impl SchemaLock {
    /// Creates a read-only check for the lock files in `directory`, which does not have to exist.
    pub fn new(directory: impl Into<PathBuf>) -> Self {
        Self {
            directory: directory.into(),
            add_missing: false,
            accepted: Vec::new(),
            revision: None,
            redo_from: None,
            allow_missing_upcasters: false,
            modules: Vec::new(),
            services: Vec::new(),
            ignores_readers: false,
        }
    }

    /// Creates a check configured from the environment.
    ///
    /// `OUTBOX_LOCK=add` enables [`add_missing`](Self::add_missing), `OUTBOX_LOCK_ACCEPT=<type>,<type>` calls
    /// [`accept`](Self::accept), `OUTBOX_LOCK_AGAINST=<revision>` sets [`against`](Self::against), and
    /// `OUTBOX_LOCK_REDO=<revision>` sets [`redo`](Self::redo).
    pub fn from_env(directory: impl Into<PathBuf>) -> Self {
        let add_missing = std::env::var_os("OUTBOX_LOCK").is_some_and(|value| value == "add");
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let (revision, redo_from) = (variable("OUTBOX_LOCK_AGAINST"), variable("OUTBOX_LOCK_REDO"));
        let accepted = variable("OUTBOX_LOCK_ACCEPT");
        let accepted = accepted.iter().flat_map(|list| list.split(',')).map(|name| name.trim().to_owned()).collect();
        Self { add_missing, accepted, revision, redo_from, ..Self::new(directory) }
    }

    /// Sets whether missing versions, examples, aggregate names and safe changes to readers are added to the lock
    /// files. Defaults to `false`.
    ///
    /// Each version is stored with its `#[schemars(example = …)]` payloads or, if it has none, a generated one, and
    /// with samples. Locked fields keep their schemas and values. Descriptions and redaction rules are updated.
    pub fn add_missing(mut self, add_missing: bool) -> Self {
        self.add_missing = add_missing;
        self
    }

    /// Accepts changed values, rejected samples, ignored fields, varying upcasts, ordered maps, unerasable versions and
    /// removed redaction rules of an event type, and updates its lock files as [`add_missing`](Self::add_missing) does.
    /// Review the changed files.
    ///
    /// Stored events are then read with the new values. A changed schema still needs a new version, except for a
    /// respelled pattern with which every sample keeps its value.
    ///
    /// With a version, as in `order.placed@2`, accepts only that the code no longer reads the versions up to that one.
    /// Confirm with `outbox events check` that their events have expired.
    ///
    /// With a field, as in `product.added:name`, accepts only that this field stays visible although another event
    /// redacts its name. `reader:billing` accepts the removal of the reader with that stored name, or a change to it.
    /// `changes:tag` accepts that a column in the `changes(…)` of that aggregate is removed, renamed or has another type.
    pub fn accept(mut self, subject: impl Into<String>) -> Self {
        self.accepted.push(subject.into());
        self
    }

    /// Also checks that no version locked in a git revision, such as `origin/main`, has been removed or modified.
    ///
    /// Requires the `git` executable.
    pub fn against(mut self, revision: impl Into<String>) -> Self {
        self.revision = Some(revision.into());
        self
    }

    /// Discards outdated drafts, and locks the code as [`add_missing`](Self::add_missing) does. A draft is anything
    /// that a git revision, such as `origin/main`, has not locked. That revision must contain every deployed version.
    ///
    /// Resolves merge conflicts in the lock files, keeps the handwritten examples that still decode, and lists the
    /// discarded drafts in the notes. The check fails without changing a file if the revision has no lock in this
    /// directory, or is not merged into the current branch. Requires the `git` executable.
    pub fn redo(mut self, revision: impl Into<String>) -> Self {
        self.redo_from = Some(revision.into());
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

    /// Also locks the consumers, projections and indexes of a `&ServiceBuilder`. This runs no queries, so build the
    /// service on `DatabaseConnection::default()`.
    ///
    /// Call this for every service that uses the lock directory, and enable all of their optional consumers. A locked
    /// reader that none of them has counts as removed.
    pub fn service(mut self, service: impl Into<Readers>) -> Self {
        self.services.push(service.into());
        self
    }

    /// Skips the locked readers, for a tool that does not know the services.
    #[doc(hidden)]
    pub fn without_readers(mut self) -> Self {
        self.ignores_readers = true;
        self
    }

    /// Checks the event types, the sequence names and `changes(…)` of aggregates, and the readers.
    ///
    /// Returns notes for the developer, such as the added versions, the accepted problems and the outdated lock files.
    ///
    /// # Errors
    /// Returns every problem found. An event type's lock file is not updated if its existing entries fail the check.
    /// After a dangerous change to a reader, no file is updated.
    pub fn check(&self) -> Result<Vec<String>, LockError> {
        let is_selected = |path: &str| self.modules.is_empty() || self.modules.iter().any(|one| path.starts_with(one));
        let events = EventDescriptor::all().filter(|event| is_selected(event.rust_path));
        let aggregates: Vec<_> = AggregateDescriptor::all().filter(|root| is_selected(root.rust_path)).collect();
        self.run(&events.collect::<Vec<_>>(), Some(&aggregates))
    }

    /// Returns the event types that have a lock file and were not dropped, in sorted order.
    ///
    /// # Errors
    /// Returns [`LockError`] if the directory cannot be read.
    #[doc(hidden)]
    pub fn event_types(&self) -> Result<Vec<String>, LockError> {
        let mut types = list_json_files(&self.directory).map_err(|problem| LockError { problems: vec![problem] })?;
        types.retain(|name| !self.schemas(name).is_ok_and(|schemas| schemas.is_empty()));
        Ok(types)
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
        self.run(&Vec::from_iter(events), None)
    }

    fn run(
        &self,
        events: &[&'static EventDescriptor],
        aggregates: Option<&[&'static AggregateDescriptor]>,
    ) -> Result<Vec<String>, LockError> {
        let fail = |problem: String| LockError { problems: vec![problem] };
        let read = |revision: &String| read_baseline(&self.directory, revision);
        let redo_from = self.redo_from.as_ref().map(read).transpose().map_err(fail)?;
        if events.is_empty() && aggregates.is_none_or(<[_]>::is_empty) && self.services.is_empty() {
            self.check_all_dropped(redo_from.as_ref()).map_err(fail)?;
        }
        let read = |revision: &String| Baseline::read(&self.directory, revision);
        let against = self.revision.as_ref().map(read).transpose().map_err(fail)?;
        let mut run = Run {
            lock: self,
            redo_from: redo_from.as_ref(),
            against: against.as_ref(),
            notes: Vec::new(),
            discarded: Vec::new(),
            problems: Vec::new(),
        };
        let readers =
            if aggregates.is_some() && !self.ignores_readers { run.check_readers(events) } else { Findings::default() };
        run.problems.extend(readers.conflicts);
        if !run.problems.is_empty() && self.may_write() {
            // New event types must still count as new when the command is repeated.
            return run.finish();
        }
        run.check_events(events.to_vec());
        run.check_exposure(events);
        if let Some(aggregates) = aggregates {
            run.check_aggregates(aggregates);
            #[cfg(feature = "_database")]
            run.check_changes(aggregates);
        }
        run.problems.extend(readers.omissions);
        run.notes.extend(readers.notes);
        run.finish()
    }

    /// Allows a check without events only if there are lock files, and all their versions are dropped or discarded.
    fn check_all_dropped(&self, redo_from: Option<&Baseline>) -> Result<(), String> {
        let names = list_json_files(&self.directory)?;
        let files: Vec<LockFile> = match redo_from {
            Some(baseline) => baseline.files.values().cloned().collect(),
            None => names.iter().map(|name| LockFile::read(&self.directory, name)).collect::<Result<_, _>>()?,
        };
        let remaining = files.iter().find_map(|file| {
            let (name, last) = (file.event_type.as_str(), *file.versions.keys().next_back()?);
            (last > self.options(&[name]).last_expired).then_some((name, last))
        });
        let help = match remaining {
            Some((name, last)) => format!(
                "note: `{name}` is still locked\n{}\n\
                 help: if it was never merged or deployed, run `OUTBOX_LOCK_REDO=origin/main cargo test`",
                drop_help(name, last)
            ),
            None if names.is_empty() => "help: if the crate no longer has events, remove this test".to_owned(),
            None => return Ok(()),
        };
        Err(format!(
            "no events are linked into this test; import the crate that declares them, as in \
             `use my_service as _;`\n{help}"
        ))
    }

    /// Returns the settings for the event type that has these current and former names.
    fn options(&self, names: &[&str]) -> LockOptions {
        let is_accepted = self.accepted.iter().any(|name| names.contains(&name.as_str()));
        let expired =
            self.accepted.iter().filter_map(|text| text.split_once('@')).filter(|(name, _)| names.contains(name));
        let last_expired = expired.filter_map(|(_, version)| version.parse().ok()).max().unwrap_or(0);
        let add_missing = self.add_missing || self.redo_from.is_some() || is_accepted || last_expired > 0;
        LockOptions { add_missing, is_accepted, last_expired, allow_missing_upcasters: self.allow_missing_upcasters }
    }

    /// Returns whether the check may change files.
    fn may_write(&self) -> bool {
        self.add_missing || self.redo_from.is_some() || !self.accepted.is_empty()
    }

    /// Returns whether only crates that `within` excludes declare `event_type`.
    fn is_of_other_crate(&self, event_type: &str) -> bool {
        let is_excluded = |event: &EventDescriptor| {
            self.modules.iter().all(|module| module.split("::").next() != event.rust_path.split("::").next())
        };
        let mut events = EventDescriptor::all().filter(|event| event.matches_type(event_type)).peekable();
        !self.modules.is_empty() && events.peek().is_some() && events.all(is_excluded)
    }
}

/// The state of one check.
struct Run<'a> {
    lock: &'a SchemaLock,
    redo_from: Option<&'a Baseline>,
    against: Option<&'a Baseline>,
    notes: Vec<String>,
    discarded: Vec<String>,
    problems: Vec<String>,
}

impl Run<'_> {
    fn check_events(&mut self, mut events: Vec<&'static EventDescriptor>) {
        let lock = self.lock;
        let mut undeclared = match list_json_files(&lock.directory) {
            Ok(locked) => BTreeSet::from_iter(locked),
            Err(problem) => return self.problems.push(problem),
        };
        let permanent = self.redo_from.iter().flat_map(|baseline| baseline.files.keys());
        undeclared.extend(permanent.filter(|name| !lock.is_of_other_crate(name)).cloned());
        events.sort_by_key(|event| (event.event_type, event.latest_version, event.rust_path));
        for descriptors in events.chunk_by(|one, other| one.event_type == other.event_type) {
            let names: BTreeSet<_> = descriptors.iter().flat_map(|event| type_names(event)).collect();
            undeclared.retain(|name| !names.contains(name.as_str()));
            let count = self.problems.len();
            check_duplicate_versions(descriptors, &mut self.problems);
            if self.problems.len() == count
                && let Err(problem) = self.check_type(&Vec::from_iter(names), descriptors)
            {
                self.problems.push(problem);
            }
        }
        let merged = self.against.or(self.redo_from).into_iter().flat_map(|baseline| baseline.files.keys());
        let moved: BTreeSet<_> = merged.chain(&undeclared).filter(|name| lock.is_of_other_crate(name)).collect();
        for name in moved {
            self.check_moved(name);
        }
        for name in undeclared {
            if lock.is_of_other_crate(&name) {
                self.notes.push(format!(
                    "`{name}` belongs to another crate and is not updated; move its lock file there, or delete it if \
                     that crate has one"
                ));
            } else if let Err(problem) = self.check_type(&[&name], &[]) {
                self.problems.push(problem);
            }
        }
        let Some(baseline) = self.against else { return };
        let names = baseline.files.keys().filter(|name| !lock.is_of_other_crate(name));
        // The comparison with the code has already reported unreadable files.
        let files = names.filter_map(|name| LockFile::read(&lock.directory, name).ok());
        self.problems.extend(files.flat_map(|file| baseline.check(&file)));
    }

    /// Checks another crate's event against this directory's lock, because that crate may have locked it as a new one.
    fn check_moved(&mut self, name: &str) {
        let merged = self.against.or(self.redo_from).and_then(|baseline| baseline.files.get(name)).cloned();
        let file = match merged.map_or_else(|| LockFile::read(&self.lock.directory, name), Ok) {
            Ok(file) => file,
            Err(problem) => return self.problems.push(problem),
        };
        let mut events: Vec<_> = EventDescriptor::all().filter(|event| event.matches_type(name)).collect();
        events.sort_by_key(|event| (event.latest_version, event.rust_path));
        let options = LockOptions { allow_missing_upcasters: true, ..LockOptions::default() };
        for conflict in check_event_type(options, &events, &declared_versions(&events), &mut [file]).conflicts {
            self.problems.push(format!(
                "{conflict}\n\
                 help: another crate now declares `{name}`; move its lock file there, and merge that before you \
                 accept a change"
            ));
        }
    }

    /// Checks the files of one event type, and writes them unless one of them contradicts the code.
    fn check_type(&mut self, names: &[&str], descriptors: &[&'static EventDescriptor]) -> Result<(), String> {
        let directory = &self.lock.directory;
        let options = self.lock.options(names);
        let mut declared = declared_versions(descriptors);
        let stored: Vec<_> = names.iter().map(|name| LockFile::read(directory, name)).collect();
        let files: Result<Vec<_>, _> = stored.iter().cloned().collect();
        // Drafts that still pass are kept, so that unrelated event types do not lose their acceptances.
        let passes = |mut files: Vec<LockFile>, baseline: &Baseline| {
            let is_preserved = files.iter().all(|file| baseline.check(file).is_empty());
            let plain =
                LockOptions { allow_missing_upcasters: options.allow_missing_upcasters, ..LockOptions::default() };
            let findings = check_event_type(plain, descriptors, &declared, &mut files);
            is_preserved && findings.conflicts.is_empty() && findings.omissions.is_empty()
        };
        let redo_from = self.redo_from.filter(|baseline| !files.clone().is_ok_and(|files| passes(files, baseline)));
        let (mut files, drafts) = if let Some(baseline) = redo_from {
            let restore = |name: &&str| baseline.files.get(*name).cloned().unwrap_or(LockFile::empty(directory, name));
            let mut files: Vec<_> = names.iter().map(restore).collect();
            let drafts = Drafts::read(directory, names, baseline)?;
            drafts.keep_examples(&mut files, &mut declared);
            (files, Some(drafts))
        } else {
            (files?, None)
        };
        let redo_help = self.redo_help(&files);
        let Findings { mut conflicts, omissions, notes } =
            check_event_type(options, descriptors, &declared, &mut files);
        if let Some(last) = conflicts.last_mut() {
            last.extend(redo_help);
            self.problems.extend(conflicts.into_iter().chain(omissions));
            return Ok(());
        }
        // The command that resolves an omission also updates the redaction rules.
        let is_complete = omissions.is_empty();
        self.problems.extend(omissions);
        for (file, stored) in files.iter().zip(&stored).filter(|(file, stored)| stored.as_ref() != Ok(file)) {
            if options.add_missing {
                file.write()?;
            } else if is_complete
                && let Ok(stored) = stored
                && let Some(problem) = check_stored_rules(descriptors, stored, file)
            {
                self.problems.push(problem);
            } else {
                let name = &file.event_type;
                self.notes.push(format!("the lock file of `{name}` is outdated; run `OUTBOX_LOCK=add cargo test`"));
            }
        }
        self.discarded.extend(drafts.iter().flat_map(|drafts| drafts.list_discarded(&files)));
        if options.add_missing {
            self.notes.extend(notes);
        }
        Ok(())
    }

    /// Offers to redo drafts, unless `files` are known to have none.
    fn redo_help(&self, files: &[LockFile]) -> Option<String> {
        let may_have_draft = |file: &LockFile| {
            file.entries().next().is_some()
                && self.against.and_then(|base| base.files.get(&file.event_type)) != Some(file)
        };
        (self.redo_from.is_none() && files.iter().any(may_have_draft)).then(|| drafts::redo_help(self.against))
    }

    fn check_readers(&self, events: &[&'static EventDescriptor]) -> Findings {
        let lock = self.lock;
        let is_excluded = |event: &&EventDescriptor| events.iter().all(|own| own.event_type != event.event_type);
        let check = ReaderCheck {
            directory: &lock.directory,
            services: &lock.services,
            dependencies: EventDescriptor::all().filter(is_excluded).collect(),
            accepted: &lock.accepted,
            may_write: lock.may_write(),
            redo_from: self.redo_from,
            against: self.against,
        };
        check.run().unwrap_or_else(|problem| Findings { conflicts: vec![problem], ..Findings::default() })
    }

    fn check_exposure(&mut self, events: &[&'static EventDescriptor]) {
        let lock = self.lock;
        let foreign: Vec<_> = EventDescriptor::all().filter(|event| lock.is_of_other_crate(event.event_type)).collect();
        self.problems.extend(match LineSet::read(lock.directory.join(exposure::FILE_NAME), self.redo_from.is_some()) {
            Ok(exceptions) => check_exposure(events, &foreign, exceptions, &lock.accepted, lock.may_write()),
            Err(problem) => vec![problem],
        });
    }

    fn check_aggregates(&mut self, aggregates: &[&'static AggregateDescriptor]) {
        let directory = &self.lock.directory;
        if let Some(baseline) = self.redo_from {
            match redo_aggregate_names(aggregates, directory, &baseline.aggregates) {
                Ok(notes) => self.discarded.extend(notes),
                Err(problem) => return self.problems.push(problem),
            }
        }
        let add_missing = self.lock.add_missing || self.redo_from.is_some();
        check_aggregate_names(aggregates, directory, add_missing, &mut self.problems);
    }

    #[cfg(feature = "_database")]
    fn check_changes(&mut self, aggregates: &[&'static AggregateDescriptor]) {
        use super::changes::{FILE_NAME, check_changes};

        let lock = self.lock;
        self.problems.extend(match LineSet::read(lock.directory.join(FILE_NAME), self.redo_from.is_some()) {
            Ok(locked) => check_changes(aggregates, locked, &lock.accepted, lock.may_write()),
            Err(problem) => vec![problem],
        });
    }

    fn finish(self) -> Result<Vec<String>, LockError> {
        let Self { lock, notes, mut discarded, mut problems, .. } = self;
        if !discarded.is_empty() {
            discarded
                .push("events that a discarded draft wrote may be misread; reset any database that has them".into());
        }
        let Some(last) = problems.last_mut() else { return Ok([discarded, notes].concat()) };
        last.extend(discarded.iter().flat_map(|note| ["\nnote: ", note]));
        // The files of a failing type were not written, so a suggested acceptance must repeat this run's settings.
        let redo = lock.redo_from.as_ref().map(|revision| format!("OUTBOX_LOCK_REDO={revision} ")).unwrap_or_default();
        let accepted: String = lock.accepted.iter().flat_map(|name| [name, ","]).collect();
        let command = format!("`{redo}OUTBOX_LOCK_ACCEPT={accepted}");
        Err(LockError {
            problems: problems.iter().map(|text| text.replace("`OUTBOX_LOCK_ACCEPT=", &command)).collect(),
        })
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
