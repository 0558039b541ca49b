//! Locks sample payloads of each version together with the values that they decode to.
//!
//! A sample records its own version and one upcast, so later steps change no locked value.

use std::{
    collections::{BTreeMap, HashSet},
    fmt::Display,
};

use serde_json::Value;

use super::{
    declared::DeclaredVersion,
    decode::{Failure, generate_samples, is_same, masked, read, upcast},
    error::location,
    file::{LockEntry, LockFile, Sample},
    map_order::check_map_order,
    upcasts::{CONTEXT_HELP, UpcastChecker},
};
use crate::{
    event::find_key,
    schema::{
        compatibility::{find_hidden_variant, find_paths},
        pairing::{is_required, property, recorded_additions},
        samples::{Gap, Rejection, generate},
        value::{Difference, Node, find_difference},
    },
};

/// Checks the samples in the lock file for one name of an event type, and adds missing ones in memory.
pub(super) struct ValueChecker<'a> {
    pub(super) event_type: &'a str,
    pub(super) declared: &'a BTreeMap<u16, DeclaredVersion>,
    /// Whether changed values replace the locked ones.
    pub(super) is_accepted: bool,
    /// The highest version that was locked before this check, or 0.
    pub(super) last_locked: u16,
    pub(super) problems: &'a mut Vec<String>,
    pub(super) notes: &'a mut Vec<String>,
}

impl ValueChecker<'_> {
    pub(super) fn check(&mut self, file: &mut LockFile) {
        let mut changed_readers = Vec::new();
        let mut own_values = BTreeMap::new();
        for (&version, entry) in file.versions.iter_mut().rev() {
            self.add_samples(version, entry);
            let mut upcasts = UpcastChecker::new(self.declared, version, entry);
            if let Some(upcasts) = &mut upcasts {
                upcasts.add_samples(entry);
            }
            // Later steps are checked with the samples of later versions.
            let next = self.declared.keys().copied().find(|reader| *reader > version);
            let values = entry.samples.iter().flat_map(|sample| &sample.values);
            let recorded = values.filter(|(_, value)| value.is_some()).map(|(reader, _)| *reader);
            let mut readers: Vec<u16> = recorded.chain([version]).chain(next).collect();
            readers.sort_unstable();
            readers.dedup();
            for reader in readers {
                let Some(problem) = self.check_reader(version, reader, entry, own_values.entry(reader).or_default())
                else {
                    continue;
                };
                // A change to a reader also affects the payloads that are upcast to it.
                if !changed_readers.contains(&reader) {
                    self.problems.push(problem);
                }
                changed_readers.push(version);
                break;
            }
            if !changed_readers.contains(&version) {
                self.check_round_trip(version, entry);
                self.report(self.emitted(version).and_then(|latest| check_map_order(self.event_type, latest, entry)));
                let Some(upcasts) = upcasts else { continue };
                self.report(upcasts.check_rejected(self.event_type, &file.path, entry));
                self.report(upcasts.check_ignored(self.event_type, entry));
                self.report(upcasts.check_varying(self.event_type, entry));
            }
        }
    }

    /// Records a problem or, if it is accepted, a note without its help.
    fn report(&mut self, problem: Option<String>) {
        match problem {
            Some(problem) if self.is_accepted => {
                self.notes.extend(problem.split("\nhelp:").next().map(str::to_owned));
            }
            problem => self.problems.extend(problem),
        }
    }

    /// Returns the declaration of `version` if events of that version can be emitted.
    fn emitted(&self, version: u16) -> Option<&DeclaredVersion> {
        let declared = self.declared.get(&version);
        declared.filter(|declared| declared.event.latest_version == version && !declared.event.retired)
    }

    fn add_samples(&mut self, version: u16, entry: &mut LockEntry) {
        let mut payloads = entry.examples.clone();
        if let Some(declared) = self.declared.get(&version).filter(|_| entry.samples.is_empty()) {
            // Older versions have no examples of their own, but share most fields with the latest.
            let inherited = self.declared.values().flat_map(|declared| declared.examples.iter().cloned());
            let examples: Vec<_> = payloads.iter().cloned().chain(inherited).collect();
            let (generated, gaps) = generate_samples(declared, version, &examples);
            payloads.splice(..0, generated);
            for Gap { path, rejection: Rejection { payload, reason } } in gaps {
                if self.emitted(version).is_some() || reason.contains("missing field") {
                    self.problems.push(unreadable(declared.event.rust_path, version, &payload, &reason));
                } else {
                    let event_type = self.event_type;
                    let part = if path.is_empty() { "." } else { &path };
                    self.notes.push(format!("no sample of `{event_type}` version {version} covers `{part}`: {reason}"));
                }
            }
        } else if entry.samples.is_empty() && entry.schema.as_object().is_some_and(|schema| !schema.is_empty()) {
            payloads.splice(..0, generate(&entry.schema, &entry.examples, &|_| Ok(())).0);
        }
        entry.add_samples(payloads);
    }

    /// Locks the current values of the fields whose nested types a new version changes. Older structs share these
    /// types, so their `Debug` output changes too.
    fn refresh_edited(&mut self, version: u16, reader: u16, entry: &mut LockEntry) {
        let Some(declared) = self.declared.get(&reader) else { return };
        let is_edited = declared
            .event
            .edited
            .iter()
            .any(|&(edited, changed_in, _)| edited == reader && changed_in > self.last_locked);
        if is_edited
            && reader == version
            && let Some(name) = find_changed_default(entry, declared, version)
        {
            let event_type = self.event_type;
            self.report(Some(format!(
                "stored events of `{event_type}` version {version} that lack `{name}` would be read differently\n\
                 help: restore the default of that field; to accept the new values, run \
                 `OUTBOX_LOCK_ACCEPT={event_type} cargo test`"
            )));
        }
        for &(edited, changed_in, field) in declared.event.edited {
            if edited != reader || changed_in <= self.last_locked {
                continue;
            }
            let mut is_changed = false;
            for sample in &mut entry.samples {
                let Some(Some(text)) = sample.values.get_mut(&reader) else { continue };
                let Ok(current) = read(declared, version, &sample.payload) else { continue };
                let mut value = Node::parse(text);
                value.replace_field(field, &masked(current, declared, version, &sample.payload));
                let refreshed = value.to_string();
                is_changed |= refreshed != *text;
                *text = refreshed;
            }
            if is_changed {
                entry.accepted = entry.accepted.saturating_add(1);
                let event_type = self.event_type;
                let note = format!("review the new values of `{field}` in the lock file of `{event_type}`");
                if !self.notes.contains(&note) {
                    self.notes.push(note);
                }
            }
        }
    }

    /// Compares the samples of `version`, as `reader` decodes them, with their locked values. Records missing values.
    ///
    /// `own_values` holds the locked and current values of the reader's own samples, which must be checked first. They
    /// contain every variant, so they tell a renamed variant from an upcaster that chooses another one.
    fn check_reader(
        &mut self,
        version: u16,
        reader: u16,
        entry: &mut LockEntry,
        own_values: &mut Vec<(Node, Node)>,
    ) -> Option<String> {
        self.refresh_edited(version, reader, entry);
        let declared = self.declared.get(&reader)?;
        let mut current = Vec::new();
        for sample in &entry.samples {
            current.push(match read(declared, version, &sample.payload) {
                Err(Failure::NoUpcaster) => return None,
                result => result.map_err(Failure::into_text),
            });
        }
        let samples = entry.samples.iter().zip(&current);
        let locked =
            samples.filter_map(|(sample, current)| Some((sample, sample.values.get(&reader)?.as_ref()?, current)));
        let locked: Vec<_> = locked.collect();
        let mut recorded = entry.samples.iter().flat_map(|sample| sample.values.keys());
        if locked.is_empty() && recorded.any(|former| version < *former && *former < reader) {
            self.notes.push(format!(
                "review the new `v{reader}` values of version {version} in the lock file of `{}`: its earlier values \
                 are no longer checked, because their versions have no structs",
                self.event_type
            ));
        }
        let pairs: Option<Vec<_>> =
            locked.iter().map(|(_, text, current)| Some((Node::parse(text), current.as_ref().ok()?.clone()))).collect();
        let failed = locked.iter().position(|(.., current)| current.is_err());
        let pairs = [pairs.unwrap_or_default(), own_values.clone()].concat();
        let difference =
            failed.map(|index| Difference { index, path: String::new() }).or_else(|| find_difference(&pairs));
        if reader == version && difference.is_none() {
            *own_values = pairs;
        }
        if let Some(Difference { index, path }) = difference.clone().filter(|_| !self.is_accepted) {
            let (sample, locked, current) = locked.get(index).or(locked.first())?;
            let current = current.as_ref().map_or_else(|error| format!("error: {error}"), Node::to_string);
            let (action, remedy) = if reader == version {
                ("read".to_owned(), "make it in a new version and give the old types and attributes to `retyped`")
            } else {
                (format!("upcast to version {reader}"), "convert the value in a new version")
            };
            let event_type = self.event_type;
            let location = location(&path);
            let payload = &sample.payload;
            let clock_help = if reader == version {
                String::new()
            } else {
                format!("\nhelp: if the upcaster reads the clock or a random value, {CONTEXT_HELP}")
            };
            return Some(format!(
                "stored events of `{event_type}` version {version} would be {action} differently{location}\n  \
                 payload: {payload}\n  locked:  {locked}\n  now:     {current}\n\
                 help: revert the change, or {remedy}; to accept the new values, run \
                 `OUTBOX_LOCK_ACCEPT={event_type} cargo test`{clock_help}"
            ));
        }
        entry.accepted = entry.accepted.saturating_add(difference.is_some().into());
        for (sample, current) in entry.samples.iter_mut().zip(current) {
            let previous = sample.values.get(&reader);
            if difference.is_some() || previous.is_none_or(Option::is_none) {
                let value = current.ok().map(|value| masked(value, declared, version, &sample.payload).to_string());
                sample.values.insert(reader, value);
            }
        }
        None
    }

    /// Checks that the events which the samples decode to keep their values when they are saved and read.
    fn check_round_trip(&mut self, version: u16, entry: &mut LockEntry) {
        let Some(declared) = self.declared.get(&version).filter(|_| self.emitted(version).is_some()) else { return };
        let rust_path = declared.event.rust_path;
        if let Some(field_path) = find_hidden_variant(&declared.reader_schema) {
            return self.problems.push(format!(
                "`{rust_path}` has an untagged enum{} in which one variant accepts every value of a later one\n\
                 help: put the more specific variant first, or add a tag; if the first one validates its value, state \
                 that in its schema, as with `#[schemars(pattern(…))]`",
                location(&field_path)
            ));
        }
        for sample in &mut entry.samples {
            let saved = upcast(declared, version, &sample.payload);
            let (Some(mut payload), Ok(value)) = (saved, read(declared, version, &sample.payload)) else { continue };
            payload.sort_all_objects();
            let is_complete = !drops_data(&declared.writer_schema, &sample.payload, &payload);
            let problem = match read(declared, version, &payload) {
                Ok(again) if is_complete && is_same(&value, &again, declared, version, &sample.payload) => continue,
                // The type normalizes its values, so the sample is replaced by one that it can write.
                Ok(again) if self.is_accepted => {
                    let values = [(version, Some(masked(again, declared, version, &payload).to_string()))].into();
                    *sample = Sample { payload, values };
                    entry.accepted = entry.accepted.saturating_add(1);
                    continue;
                }
                Ok(_) if !is_complete => not_preserved(self.event_type, &sample.payload, &sample.payload, &value),
                Ok(again) => not_preserved(self.event_type, &value, &payload, &again),
                Err(failure) => unreadable(rust_path, version, &payload, &failure.into_text()),
            };
            return self.problems.push(problem);
        }
    }
}

/// Returns whether the struct of `version` decodes all samples of that version to their locked values.
pub(super) fn keeps_values(entry: &LockEntry, declared: &DeclaredVersion, version: u16) -> bool {
    let locked = entry.samples.iter().filter_map(|sample| Some((sample, sample.values.get(&version)?.as_ref()?)));
    let pairs: Option<Vec<_>> = locked
        .map(|(sample, text)| Some((Node::parse(text), read(declared, version, &sample.payload).ok()?)))
        .collect();
    pairs.is_some_and(|pairs| !pairs.is_empty() && find_difference(&pairs).is_none())
}

/// Returns a recorded addition whose default differs from the locked one.
///
/// Its Rust name is unknown, so it is located by comparing a sample that lacks it with a copy that has it.
fn find_changed_default(entry: &LockEntry, declared: &DeclaredVersion, version: u16) -> Option<String> {
    recorded_additions(&entry.schema).into_iter().find_map(|(parent, name)| {
        let field = parent.field(&name);
        let payloads = entry.samples.iter().map(|sample| &sample.payload);
        let values: HashSet<_> =
            payloads.filter_map(|payload| payload.pointer(&field.pointers(payload).pop()?)).collect();
        let keeps_default = |sample: &Sample, value: &Value| {
            let mut filled = sample.payload.clone();
            let pointer = parent.pointers(&filled).pop()?;
            if filled.pointer_mut(&pointer)?.as_object_mut()?.insert(name.clone(), value.clone()).is_some() {
                return None;
            }
            let locked = Node::parse(sample.values.get(&version)?.as_ref()?);
            let current = read(declared, version, &sample.payload).ok()?;
            Some(locked.agrees_where_varied(&current, &read(declared, version, &filled).ok()?))
        };
        let is_changed =
            entry.samples.iter().any(|sample| values.iter().any(|value| keeps_default(sample, value) == Some(false)));
        is_changed.then_some(name)
    })
}

fn not_preserved(event_type: &str, saved: &dyn Display, payload: &Value, read: &Node) -> String {
    format!(
        "`{event_type}` does not read back the value that it saves\n  saved:   {saved}\n  payload: {payload}\n  \
         read:    {read}\n\
         help: make serialization and deserialization agree or, if serialization normalizes the value on purpose, run \
         `OUTBOX_LOCK_ACCEPT={event_type} cargo test`"
    )
}

fn unreadable(rust_path: &str, version: u16, payload: &Value, reason: &str) -> String {
    let help = if reason.contains("missing field") {
        "a field with `skip_serializing_if` needs a field-level `#[serde(default)]`, because older versions do not \
         inherit the struct's default"
    } else {
        "if the type is stricter than its schema, add `#[schemars(example = …)]` to it, its field or the event; \
         otherwise change the type, because saving such an event fails"
    };
    format!(
        "`{rust_path}` version {version} cannot read a payload that its schema allows: {reason}\n  {payload}\n\
         help: {help}"
    )
}

/// Returns whether decoding a sample and serializing it again rounds an integer or drops a field that is always
/// written. Serde has then chosen another variant, or `None` for a flattened `Option`.
fn drops_data(schema: &Value, sample: &Value, saved: &Value) -> bool {
    // Whether any object in the schema declares `key` as required or, with `false`, as optional.
    let is_declared = |key: &str, as_required: bool| {
        let declares = |object: &Value| property(object, key).is_some() && is_required(object, key) == as_required;
        !find_paths(schema, &declares).is_empty()
    };
    let is_dropped = |key: &str, value: &Value, saved: Option<&Value>| match saved {
        None => is_declared(key, true) && !is_declared(key, false),
        Some(saved) => saved.is_f64() && value.as_u64().is_some_and(|integer| integer > 1 << 53),
    };
    find_key(sample, saved, &is_dropped).is_some()
}
