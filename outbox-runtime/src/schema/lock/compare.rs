//! One event type and its lock files.

use std::collections::{BTreeMap, BTreeSet};

use schemars::{Schema, generate::Contract};
use serde_json::Value;

use super::{
    SchemaLock,
    check::names,
    file::{LockFile, Locked},
    problem::LockProblem,
    report::{LockReport, LockedVersion},
};
use crate::{
    event::{DecodeError, EventDescriptor, RawEvent},
    schema::{
        Compatibility,
        difference::{changed_line, difference},
        example::{any, example, example_without_entries, omissions},
        normalize::normal,
        reads::{Rule, is_same, reads},
    },
};

/// One version, as the code has it.
struct Known {
    event: &'static EventDescriptor,
    written: Value,
    /// What is asked for when it is read.
    read: Value,
    examples: Vec<Value>,
}

/// A type, under one of its names.
struct Named<'a> {
    event_type: &'a str,
    known: &'a BTreeMap<u16, Known>,
    newest: &'static EventDescriptor,
    /// How many payloads to choose by chance.
    tries: u32,
}

/// The files under all names of a type. Only that of today's name is added to.
pub(super) fn compare(
    lock: &SchemaLock,
    event_type: &str,
    declared: &[&'static EventDescriptor],
    report: &mut LockReport,
    problems: &mut Vec<LockProblem>,
) {
    let known = &versions(declared);
    let Some(newest) = declared.last() else { return };
    let before = problems.len();
    readable(event_type, known, newest, problems);
    let others = declared.iter().flat_map(|event| names(event)).filter(|name| *name != event_type);
    for former in others.collect::<BTreeSet<&str>>() {
        match LockFile::read(&lock.directory, former) {
            Ok(file) => Named { event_type: former, known, newest, tries: lock.tries }.hold(&file, problems),
            Err(problem) => problems.push(problem),
        }
    }
    let mut file = match LockFile::read(&lock.directory, event_type) {
        Ok(file) => file,
        Err(problem) => return problems.push(problem),
    };
    // First, since one may be given for a version that has none.
    let mut is_changed = lock.adds && add_examples(&mut file, known);
    let named = Named { event_type, known, newest, tries: lock.tries };
    named.hold(&file, problems);
    let mut added = Vec::new();
    for (number, version) in known {
        if file.versions.contains_key(number) {
            continue;
        }
        // What was written then, if that is known better than by the changelog.
        let locked = file.versions.get(&(number - 1)).map(|former| &former.schema);
        let former = locked.or(known.get(&(number - 1)).map(|former| &former.written));
        let compatibility = former.map(|former| Compatibility::between(former, &version.written, &version.read));
        let event_type = event_type.to_owned();
        if lock.adds {
            file.versions.insert(*number, named.locked(*number, version));
            added.push(LockedVersion { event_type, version: *number, compatibility });
            is_changed = true;
        } else {
            let path = file.path.clone();
            problems.push(LockProblem::NotLocked { event_type, version: *number, path, compatibility });
        }
    }
    if problems.len() > before || !is_changed {
        return;
    }
    match file.write() {
        Ok(()) => {
            // Those that were added have not been tried.
            named.try_out(&file, problems);
            report.added.extend(added);
        }
        Err(problem) => problems.push(problem),
    }
}

/// Payloads that the struct has got since its version was locked.
fn add_examples(file: &mut LockFile, known: &BTreeMap<u16, Known>) -> bool {
    let mut is_changed = false;
    for (number, version) in known {
        let Some(locked) = file.versions.get_mut(number) else { continue };
        for given in &version.examples {
            if !locked.examples.contains(given) {
                locked.examples.push(given.clone());
                is_changed = true;
            }
        }
    }
    is_changed
}

impl Named<'_> {
    /// Whether what is locked in this file still holds.
    fn hold(&self, file: &LockFile, problems: &mut Vec<LockProblem>) {
        let newest = self.newest.newest;
        if let Some((&locked, _)) = file.versions.last_key_value().filter(|(locked, _)| **locked > newest) {
            let event_type = self.event_type.to_owned();
            return problems.push(LockProblem::Lowered { event_type, locked, known: newest });
        }
        let before = problems.len();
        // The newest first: when it has moved, the older ones have moved with it, and are not reported too.
        for (&version, locked) in file.versions.iter().rev() {
            let Some(Known { event, written, read, .. }) = self.known.get(&version) else { continue };
            if is_same(&locked.schema, written) {
                continue;
            }
            let difference = difference(&locked.schema, written);
            let (event_type, rust_path) = (self.event_type.to_owned(), event.rust_path);
            if version == newest {
                let line = changed_line(version.saturating_add(1), &locked.schema, written);
                let compatibility = Compatibility::between(&locked.schema, written, read);
                problems.push(LockProblem::Changed { event_type, version, rust_path, difference, line, compatibility });
                return;
            }
            if let Err(place) = reads(read, &locked.schema, Rule::Faithful) {
                let from_changelog = locked.from_changelog;
                problems.push(LockProblem::History {
                    event_type,
                    version,
                    rust_path,
                    place,
                    difference,
                    from_changelog,
                });
            }
        }
        if problems.len() == before {
            self.try_out(file, problems);
        }
    }

    /// Sends the payloads of the file through the conversions.
    fn try_out(&self, file: &LockFile, problems: &mut Vec<LockProblem>) {
        for (&version, locked) in &file.versions {
            let (event_type, path) = (self.event_type.to_owned(), file.path.clone());
            if locked.payloads().is_empty() {
                problems.push(LockProblem::NoExample { event_type, version, path });
                continue;
            }
            let chosen = (0..self.tries).filter_map(|seed| any(&locked.schema, seed.into()));
            // A schema says less than a type: not every text is a UUID, nor every number of seconds a duration.
            let chosen = chosen.filter(|payload| self.fits(version, payload));
            let refused = locked.payloads().iter().cloned().chain(chosen).find_map(|payload| {
                let refused = self.load(version, &payload).err()?;
                Some((payload, Box::new(refused)))
            });
            if let Some((payload, source)) = refused {
                problems.push(LockProblem::Example { event_type, version, payload, path, source });
            }
        }
    }

    fn load(&self, version: u16, payload: &Value) -> Result<(), DecodeError> {
        load(self.newest, self.event_type, version, payload)
    }

    /// Whether it is a payload of this version at all, whatever the conversions say of it.
    fn fits(&self, version: u16, payload: &Value) -> bool {
        !matches!(self.load(version, payload), Err(DecodeError::Payload { version: of, .. }) if of == version)
    }

    /// A new entry for the file.
    fn locked(&self, number: u16, version: &Known) -> Locked {
        let made = || [example(&version.written), example_without_entries(&version.written)].into_iter().flatten();
        let is_needed = version.examples.is_empty();
        let generated = is_needed.then(|| made().find(|payload| self.fits(number, payload))).flatten();
        Locked {
            schema: version.written.clone(),
            examples: version.examples.clone(),
            generated,
            from_changelog: number < self.newest.newest,
        }
    }
}

fn load(event: &'static EventDescriptor, event_type: &str, version: u16, payload: &Value) -> Result<(), DecodeError> {
    (event.check)(&RawEvent::new(event_type, version, payload.clone()))
}

/// Whether each version can be read also without what is written only sometimes.
fn readable(
    event_type: &str,
    known: &BTreeMap<u16, Known>,
    newest: &'static EventDescriptor,
    problems: &mut Vec<LockProblem>,
) {
    for (&version, Known { written, event, .. }) in known {
        let refused = |payload: &Value| match load(newest, event_type, version, payload) {
            Err(error @ DecodeError::Payload { version: of, .. }) if of == version => Some(error),
            _ => None,
        };
        let Some(all) = example(written).filter(|all| refused(all).is_none()) else { continue };
        let missing = omissions(written, &all).into_iter().find_map(|less| refused(&less));
        if let Some(source) = missing {
            let (rust_path, source) = (event.rust_path, Box::new(source));
            problems.push(LockProblem::Unreadable { rust_path, version, source });
            return;
        }
    }
}

fn versions(declared: &[&'static EventDescriptor]) -> BTreeMap<u16, Known> {
    let mut known = BTreeMap::new();
    for event in declared {
        for (number, schema) in (event.oldest..).zip(event.schemas) {
            let written = schema(Contract::Serialize);
            let examples = examples(&written);
            let (written, read) = (normal(written), normal(schema(Contract::Deserialize)));
            known.insert(number, Known { event, written, read, examples });
        }
    }
    known
}

fn examples(schema: &Schema) -> Vec<Value> {
    schema.get("examples").and_then(Value::as_array).cloned().unwrap_or_default()
}
