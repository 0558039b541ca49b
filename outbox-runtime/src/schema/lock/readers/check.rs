//! Compares the declared readers with their lock files, and updates those.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use percent_encoding::percent_decode_str;

use super::{
    entry::{DeclaredReader, LockedReader, ReaderKind, Readers},
    rules::{ReaderChange, acceptance},
};
use crate::{
    event::{EventDescriptor, emitted_structs},
    schema::lock::{
        baseline::Baseline,
        declared::{crate_name, type_names},
        drafts::redo_help,
        error::{conflict_problem, file_problem},
        file::{READERS, escape, list_json_files, read_text, write_text},
        findings::Findings,
        git::has_conflict,
        line_set::{LineSet, parse_lines},
    },
};

/// Has a line `<crate> <event type>` for each type. It also shows that a service without readers was locked.
const DEPENDENCIES: &str = "dependencies.txt";

/// The inputs of a check.
pub(in crate::schema::lock) struct ReaderCheck<'a> {
    /// The lock directory.
    pub(in crate::schema::lock) directory: &'a Path,
    pub(in crate::schema::lock) services: &'a [Readers],
    /// The linked events that `within` excludes.
    pub(in crate::schema::lock) dependencies: Vec<&'static EventDescriptor>,
    pub(in crate::schema::lock) accepted: &'a [String],
    pub(in crate::schema::lock) may_write: bool,
    pub(in crate::schema::lock) redo_from: Option<&'a Baseline>,
    pub(in crate::schema::lock) against: Option<&'a Baseline>,
}

/// The lock of one release.
struct Release {
    /// The readers by stored name.
    readers: BTreeMap<String, LockedReader>,
    /// The event types that may have stored events. Empty if it has never locked a service, so that no rule fails.
    old_types: BTreeSet<String>,
    /// The other event types that this program emits. Also empty if it has never locked a service.
    new_types: BTreeSet<&'static str>,
}

impl Release {
    fn problems(&self, name: &str, new: Option<&DeclaredReader>) -> Vec<String> {
        let old = self.readers.get(name).filter(|old| !old.is_removed).map(|old| &old.shape);
        ReaderChange { name, old, new, old_types: &self.old_types, new_types: &self.new_types }.problems()
    }

    fn accepted(&self, name: &str) -> u32 {
        self.readers.get(name).map_or(0, |locked| locked.accepted)
    }
}

fn stored_name(file_stem: &str) -> String {
    percent_decode_str(file_stem).decode_utf8_lossy().into_owned()
}

impl ReaderCheck<'_> {
    /// Checks the readers, and writes their files unless there is a conflict.
    pub(in crate::schema::lock) fn run(&self) -> Result<Findings, String> {
        let declared = self.declared()?;
        let conflicts: Vec<_> = declared.values().copied().filter_map(describe_refusal).collect();
        if !conflicts.is_empty() {
            return Ok(Findings { conflicts, ..Findings::default() });
        }
        let mut dependencies =
            LineSet::read(self.directory.join(READERS).join(DEPENDENCIES), self.redo_from.is_some())?;
        let files = list_json_files(&self.directory.join(READERS))?;
        let working = self.read_working(&files, &dependencies)?;
        let redo_from = self.redo_from.map(|baseline| self.read_baseline(baseline)).transpose()?;
        let previous = redo_from.as_ref().unwrap_or(&working);
        let mut names: BTreeSet<_> = files.iter().map(|file| stored_name(file)).collect();
        names.extend(declared.keys().map(|name| (*name).to_owned()).chain(previous.readers.keys().cloned()));

        let mut findings = Findings::default();
        let mut updated = BTreeMap::new();
        for name in &names {
            match self.update(name, declared.get(name.as_str()).copied(), previous, &working) {
                Ok(locked) => updated.extend(locked.map(|locked| (name.clone(), locked))),
                Err(problems) => findings.conflicts.extend(problems),
            }
        }
        if let Some(last) = findings.conflicts.last_mut().filter(|_| self.redo_from.is_none()) {
            last.push_str(&redo_help(self.against));
        }
        if let Some(baseline) = self.against.filter(|_| findings.conflicts.is_empty()) {
            findings.conflicts = self.check_against(baseline, &declared, &updated)?;
        }
        if findings.conflicts.is_empty() {
            for name in &names {
                self.save(name, working.readers.get(name), updated.get(name), &mut findings)?;
            }
            self.save_dependencies(&mut dependencies, &mut findings)?;
        }
        Ok(findings)
    }

    /// Returns the readers by stored name. Several services may run the same reader.
    fn declared(&self) -> Result<BTreeMap<&str, &DeclaredReader>, String> {
        let mut declared = BTreeMap::new();
        for reader in self.services.iter().flat_map(|service| &service.0) {
            let name = reader.stored_name.as_str();
            if declared.insert(name, reader).is_some_and(|other| other != reader) {
                return Err(format!(
                    "two different readers are stored as `{name}`\n\
                     help: if they use one database, rename the new one; otherwise lock each service in a test with \
                     its own directory"
                ));
            }
        }
        Ok(declared)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(READERS).join(format!("{}.json", escape(name)))
    }

    fn parse(&self, name: &str, text: &str) -> Result<LockedReader, String> {
        serde_json::from_str(text).map_err(|error| file_problem(&self.path(name), error))
    }

    fn read_working(&self, files: &[String], dependencies: &LineSet) -> Result<Release, String> {
        let mut readers = BTreeMap::new();
        for name in files.iter().map(|file| stored_name(file)) {
            let Some(text) = read_text(&self.path(&name))? else { continue };
            if !has_conflict(&text) {
                let locked = self.parse(&name, &text)?;
                readers.insert(name, locked);
            } else if self.redo_from.is_none() {
                return Err(conflict_problem(&self.path(&name)));
            }
        }
        Ok(self.release(readers, list_json_files(self.directory)?, dependencies.stored.as_deref()))
    }

    fn read_baseline(&self, baseline: &Baseline) -> Result<Release, String> {
        let mut readers = BTreeMap::new();
        for (file, text) in &baseline.readers {
            let Some(name) = file.strip_suffix(".json").map(stored_name) else { continue };
            let locked = self.parse(&name, text)?;
            readers.insert(name, locked);
        }
        let dependencies = baseline.readers.get(DEPENDENCIES).map(String::as_str);
        Ok(self.release(readers, baseline.files.keys().cloned().collect(), dependencies))
    }

    fn release(
        &self,
        readers: BTreeMap<String, LockedReader>,
        own_types: Vec<String>,
        dependencies: Option<&str>,
    ) -> Release {
        if readers.is_empty() && dependencies.is_none() {
            return Release { readers, old_types: BTreeSet::new(), new_types: BTreeSet::new() };
        }
        let lines = parse_lines(dependencies.unwrap_or_default());
        let (crates, types): (BTreeSet<_>, Vec<_>) = lines.iter().filter_map(|line| line.split_once(' ')).unzip();
        let unlisted = self.dependencies.iter().filter(|event| !crates.contains(crate_name(event)));
        let foreign = types.into_iter().chain(unlisted.map(|event| event.event_type)).map(str::to_owned);
        let old_types: BTreeSet<_> = foreign.chain(own_types).collect();
        let new_events = self.emitted_events().filter(|event| !type_names(event).any(|name| old_types.contains(name)));
        let new_types = new_events.map(|event| event.event_type).collect();
        Release { readers, old_types, new_types }
    }

    /// Returns the events of the linked aggregates, and those that the services' sagas emit.
    fn emitted_events(&self) -> impl Iterator<Item = &'static EventDescriptor> {
        let mut structs: BTreeSet<_> = emitted_structs().map(|(_, type_name)| type_name).collect();
        for reader in self.services.iter().flat_map(|service| &service.0) {
            structs.extend(reader.saga_events.iter().copied());
        }
        EventDescriptor::all().filter(move |event| event.type_names.last().is_some_and(|name| structs.contains(name())))
    }

    /// Returns the next contents of a reader's file, or the problems that prevent the change.
    fn update(
        &self,
        name: &str,
        new: Option<&DeclaredReader>,
        previous: &Release,
        working: &Release,
    ) -> Result<Option<LockedReader>, Vec<String>> {
        let mut locked = match (new, previous.readers.get(name)) {
            (Some(new), _) => {
                LockedReader { shape: new.shape.clone(), accepted: previous.accepted(name), is_removed: false }
            }
            (None, Some(old)) => LockedReader { is_removed: true, ..old.clone() },
            (None, None) => return Ok(None),
        };
        let problems = previous.problems(name, new);
        if problems.is_empty() {
            return Ok(Some(locked));
        }
        // A redo keeps the acceptance of a draft that still matches the code.
        let draft = working.readers.get(name).filter(|draft| {
            draft.accepted > locked.accepted && draft.shape == locked.shape && draft.is_removed == locked.is_removed
        });
        locked.accepted = match draft {
            Some(draft) => draft.accepted,
            None if self.accepted.contains(&acceptance(name)) => locked.accepted.saturating_add(1),
            None => return Err(problems),
        };
        Ok(Some(locked))
    }

    /// Applies the rules to the readers of a git revision, because their files may have been edited or deleted since.
    fn check_against(
        &self,
        baseline: &Baseline,
        declared: &BTreeMap<&str, &DeclaredReader>,
        updated: &BTreeMap<String, LockedReader>,
    ) -> Result<Vec<String>, String> {
        let merged = self.read_baseline(baseline)?;
        let revision = &baseline.revision;
        let mut names: BTreeSet<_> = merged.readers.keys().map(String::as_str).collect();
        names.extend(declared.keys().copied());
        names.retain(|name| updated.get(*name).is_none_or(|locked| locked.accepted <= merged.accepted(name)));
        let problems = names.into_iter().flat_map(|name| merged.problems(name, declared.get(name).copied()));
        let describe = |problem: String| {
            format!(
                "compared with `{revision}`, {}\n\
                 help: merge that revision if your branch is behind it, and run `OUTBOX_LOCK_REDO={revision} cargo \
                 test`, which lists the fixes",
                problem.lines().next().unwrap_or_default()
            )
        };
        Ok(problems.map(describe).collect())
    }

    fn save(
        &self,
        name: &str,
        old: Option<&LockedReader>,
        new: Option<&LockedReader>,
        findings: &mut Findings,
    ) -> Result<(), String> {
        let path = self.path(name);
        let Some(new) = new else {
            if self.redo_from.is_some() {
                fs::remove_file(&path).map_err(|error| file_problem(&path, error))?;
                findings.notes.push(format!("discarded the draft of reader `{name}`"));
            }
            return Ok(());
        };
        if old == Some(new) {
            return Ok(());
        }
        let subject = format!("{} `{name}`", new.shape.kind.noun());
        let is_new = old.is_none_or(|old| old.is_removed);
        if !self.may_write {
            let state = if is_new { "is not locked yet" } else { "has changes that are not locked yet" };
            let path = path.display();
            findings.omissions.push(format!("{subject} {state}; run `OUTBOX_LOCK=add cargo test` and commit {path}"));
            return Ok(());
        }
        let text = serde_json::to_string_pretty(new).map_err(|error| file_problem(&path, error))?;
        write_text(&path, &format!("{text}\n"))?;
        findings.notes.push(match (new.is_removed, is_new) {
            (true, _) => {
                format!("{subject} removed; run `outbox consumers remove NAME --reason TEXT` after the deployment")
            }
            (false, true) => format!("{subject} added"),
            (false, false) => format!("{subject} updated{}", rollback_note(old, new).unwrap_or_default()),
        });
        Ok(())
    }

    fn save_dependencies(&self, file: &mut LineSet, findings: &mut Findings) -> Result<(), String> {
        if self.services.is_empty() {
            return Ok(());
        }
        let count = file.lines.len();
        file.lines.extend(self.dependencies.iter().map(|event| format!("{} {}", crate_name(event), event.event_type)));
        if self.may_write {
            return file.write("The event types that this test links, but does not lock.");
        }
        if findings.omissions.is_empty() && (file.stored.is_none() || file.lines.len() > count) {
            findings.omissions.push(format!(
                "the event types of dependencies are not listed yet; run `OUTBOX_LOCK=add cargo test` and commit {}",
                file.path.display()
            ));
        }
        Ok(())
    }
}

fn describe_refusal(reader: &DeclaredReader) -> Option<String> {
    let refusal = reader.refusal.as_ref()?;
    Some(format!("{} `{}` would fail to start: {refusal}", reader.shape.kind.noun(), reader.stored_name))
}

/// Names the types that a consumer has gained. A new variant of an event set is one, even if the handler ignores it.
fn rollback_note(old: Option<&LockedReader>, new: &LockedReader) -> Option<String> {
    let gained: Vec<_> = new.shape.handles.difference(&old?.shape.handles).map(|name| format!("`{name}`")).collect();
    (new.shape.kind == ReaderKind::Consumer && !gained.is_empty())
        .then(|| format!("; it now handles {}, which an older release parks after a rollback", gained.join(", ")))
}
