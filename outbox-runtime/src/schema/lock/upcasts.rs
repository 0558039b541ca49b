//! Finds the samples that upcasters reject, the fields that they ignore, and results that are not deterministic.
//!
//! The lock checks for ignored and varying fields once per step. It compares with the next struct, because renames
//! cannot be tracked through functions. Locked values guard the step afterwards. Every run upcasts all samples to the
//! latest version.

use std::{collections::BTreeMap, path::Path};

use serde_json::Value;

use super::{
    declared::DeclaredVersion,
    decode::{Failure, is_same, read},
    determinism::varying_fields,
    file::{LockEntry, Sample},
    probe::DecodeProbe,
};
use crate::schema::{
    compatibility::find_paths,
    pairing::child_pointer,
    samples::{Gap, Rejection, distinct, generate},
};

/// The number of rejected samples that a problem lists in addition to the gaps.
const LISTED_SAMPLES: usize = 3;
/// The number of other values that are tried for a field in each sample.
const VARIATIONS: usize = 4;

/// The remedy for an upcast that is not deterministic.
pub(super) const CONTEXT_HELP: &str = "take a time or an ID from the stored event, as in `added(at = cx.occurred_at)` \
    or `added(id = cx.event_id)`; a function for the whole payload receives `cx` as its `&EventContext`";

/// A payload and the JSON pointer of one of its fields.
type Position<'a> = (&'a Value, String);

/// Checks the upcasting of one older version.
pub(super) struct UpcastChecker<'a> {
    declared: &'a BTreeMap<u16, DeclaredVersion>,
    version: u16,
    latest: &'a DeclaredVersion,
    /// Whether no upcast value was locked before this run. Afterwards, the locked values guard the step.
    is_new: bool,
    /// The payloads whose rejection was accepted in an earlier run.
    accepted: Vec<Value>,
    gaps: Vec<Gap>,
}

impl<'a> UpcastChecker<'a> {
    /// Returns `None` for the latest version. `entry` must not contain the values of this run yet.
    pub(super) fn new(declared: &'a BTreeMap<u16, DeclaredVersion>, version: u16, entry: &LockEntry) -> Option<Self> {
        let (_, latest) = declared.last_key_value().filter(|(latest, _)| **latest > version)?;
        let mut values = entry.samples.iter().flat_map(|sample| &sample.values);
        let is_new = !values.any(|(reader, value)| *reader > version && value.is_some());
        let accepted = entry.samples.iter().filter(|sample| entry.accepted > 0 && has_failure(sample));
        let accepted = accepted.map(|sample| sample.payload.clone()).collect();
        Some(Self { declared, version, latest, is_new, accepted, gaps: Vec::new() })
    }

    /// Adds samples that the upcasters accept, and one for each part of the schema that they always reject.
    ///
    /// An upcaster that parses a string rejects nearly all generated samples, which would hide a forgotten variant.
    pub(super) fn add_samples(&mut self, entry: &mut LockEntry) {
        let version = self.version;
        let latest = self.latest;
        let own = self.declared.get(&self.version);
        let decode = |payload: &Value| match read(latest, version, payload) {
            Err(Failure::Error(reason)) => Err(Rejection { payload: payload.clone(), reason }),
            _ => Ok(()),
        };
        let payloads = entry.samples.iter().map(|sample| &sample.payload);
        let (passing, failing): (Vec<_>, Vec<_>) = payloads.partition(|payload| decode(payload).is_ok());
        let has_new_sample = entry.samples.iter().any(|sample| sample.values.is_empty());
        if failing.into_iter().any(|payload| self.is_new || has_new_sample || !self.accepted.contains(payload)) {
            let examples: Vec<_> = entry.examples.iter().chain(passing.first().copied()).cloned().collect();
            let schema = own.map_or(&entry.schema, |own| &own.source_schema);
            let (mut generated, mut gaps) = generate(schema, &examples, &decode);
            // A payload that its own version rejects cannot have been stored.
            gaps.retain(|gap| own.is_none_or(|own| read(own, version, &gap.rejection.payload).is_ok()));
            generated.extend(gaps.iter().map(|gap| gap.rejection.payload.clone()));
            entry.add_samples(generated);
            self.gaps = gaps;
        }
    }

    /// Reports the samples that do not reach the latest version, unless an earlier run accepted them.
    ///
    /// Marks them as accepted in `entry`, which is only written if the problem is accepted.
    pub(super) fn check_rejected(&self, event_type: &str, path: &Path, entry: &mut LockEntry) -> Option<String> {
        let version = self.version;
        let mut failures = Vec::new();
        let mut others = Vec::new();
        for sample in &mut entry.samples {
            let result = read(self.latest, version, &sample.payload);
            if result.is_ok() {
                sample.values.retain(|_, value| value.is_some());
            }
            let Err(Failure::Error(error)) = result else { continue };
            if !has_failure(sample) {
                sample.values.insert(self.latest.event.latest_version, None);
            }
            let payload = &sample.payload;
            match self.gaps.iter().find(|gap| gap.rejection.payload == *payload && !gap.path.is_empty()) {
                _ if self.accepted.contains(payload) => {}
                Some(gap) => failures.push(format!("no payload passes with this `{}`: {payload}: {error}", gap.path)),
                None => others.push(format!("{payload}: {error}")),
            }
        }
        let omitted = others.len().saturating_sub(LISTED_SAMPLES);
        failures.extend(others.into_iter().take(LISTED_SAMPLES));
        failures.extend((omitted > 0).then(|| format!("and {omitted} more")));
        if failures.is_empty() {
            return None;
        }
        entry.accepted = entry.accepted.saturating_add(1);
        let failures = failures.join("\n  ");
        let path = path.display();
        Some(format!(
            "consumers would quarantine these samples of `{event_type}` version {version}\n  {failures}\n\
             help: fix the upcaster; if it parses values, add a real payload to that version's `\"examples\": […]` in \
             {path}\n\
             help: if no stored event looks like these (see `outbox events check`), run \
             `OUTBOX_LOCK_ACCEPT={event_type} cargo test`"
        ))
    }

    /// Reports the fields of the next version with a struct that depend on the time or on chance, if the step is new.
    pub(super) fn check_varying(&self, event_type: &str, entry: &LockEntry) -> Option<String> {
        let version = self.version;
        let (&next, reader) = self.declared.iter().find(|(next, _)| self.is_new && **next > version)?;
        let payloads: Vec<_> = entry.samples.iter().map(|sample| sample.payload.clone()).collect();
        let mut varying = varying_fields(reader, version, &payloads);
        if !varying.is_empty() {
            // A field that is not stored, such as a cache, can vary without an upcast.
            let own = varying_fields(reader, next, DecodeProbe::new(reader, next, &entry.examples).payloads());
            varying.retain(|path| !own.iter().any(|own| path == own || is_below(path, own)));
        }
        let reads = reader.event.clock_reads.iter().filter(|(step, _)| version < *step && *step <= next);
        varying.extend(reads.map(|(_, path)| (*path).to_owned()));
        let fields = varying.into_iter().reduce(|list, field| format!("{list}`, `{field}"))?;
        Some(format!(
            "the upcast result of `{event_type}` version {version} depends on the current time or on chance in \
             `{fields}`\n\
             help: {CONTEXT_HELP}\n\
             help: if the value is a constant or may differ between reads, run \
             `OUTBOX_LOCK_ACCEPT={event_type} cargo test`"
        ))
    }

    /// Reports the outermost fields that never affect the next version with a struct, if the step is new.
    pub(super) fn check_ignored(&self, event_type: &str, entry: &LockEntry) -> Option<String> {
        let version = self.version;
        let (&next, reader) = self.declared.iter().find(|(next, _)| self.is_new && **next > version)?;
        let is_removed = |path: &str| {
            let mut removed = self.declared.values().flat_map(|declared| declared.event.removed);
            removed.any(|&(step, field)| {
                let applies = step <= next || !(field.is_empty() || self.declared.contains_key(&version));
                step > version && applies && (field.is_empty() || path == field || is_below(path, field))
            })
        };
        let mut positions: BTreeMap<_, _> =
            find_paths(&entry.schema, &|_| true).into_iter().map(|path| (path, Vec::new())).collect();
        for Sample { payload, .. } in &entry.samples {
            collect_positions(payload, "", "", &mut positions);
        }
        let mut handled = Vec::new();
        let mut ignored = Vec::new();
        for (path, places) in positions {
            match is_removed(&path).then_some(true).or_else(|| self.find_effect(reader, &places)) {
                Some(true) => handled.push(path),
                Some(false) => ignored.push(path),
                None => {}
            }
        }
        ignored.retain(|path| !handled.iter().any(|inner| is_below(inner, path)));
        let outermost = ignored.iter().filter(|path| !ignored.iter().any(|outer| is_below(path, outer)));
        let fields = outermost.cloned().reduce(|list, field| format!("{list}`, `{field}"))?;
        Some(format!(
            "the upcast result of `{event_type}` version {version} never depends on `{fields}`\n\
             help: check the spelling in the upcaster; to drop a field on purpose, declare it with `removed(…)` or \
             run `OUTBOX_LOCK_ACCEPT={event_type} cargo test`"
        ))
    }

    /// Returns whether another value of a field changes the result, or `None` if no variation is conclusive.
    fn find_effect(&self, reader: &DeclaredVersion, positions: &[Position<'_>]) -> Option<bool> {
        let values = distinct(positions.iter().filter_map(|(payload, pointer)| payload.pointer(pointer).cloned()));
        let version = self.version;
        let own = self.declared.get(&self.version);
        let mut effect = None;
        for (payload, pointer) in positions {
            for other in values.iter().filter(|other| payload.pointer(pointer) != Some(*other)).take(VARIATIONS) {
                let mut varied = Value::clone(payload);
                varied.pointer_mut(pointer)?.clone_from(other);
                let differs = |reader: &DeclaredVersion| {
                    let (before, after) = (read(reader, version, payload).ok()?, read(reader, version, &varied).ok()?);
                    Some(!is_same(&before, &after, reader, version, payload))
                };
                match differs(reader) {
                    Some(true) => return Some(true),
                    // An upcaster cannot lose a difference that the older struct does not show.
                    Some(false) if own.is_none_or(|own| differs(own) == Some(true)) => effect = Some(false),
                    _ => {}
                }
            }
        }
        effect
    }
}

fn has_failure(sample: &Sample) -> bool {
    sample.values.values().any(Option::is_none)
}

fn is_below(path: &str, parent: &str) -> bool {
    path.strip_prefix(parent).is_some_and(|rest| rest.starts_with('.'))
}

/// Adds the fields below `pointer` to the entries of their dotted paths. A key without an entry is a map key.
fn collect_positions<'a>(payload: &'a Value, path: &str, pointer: &str, all: &mut BTreeMap<String, Vec<Position<'a>>>) {
    let Some(value) = payload.pointer(pointer) else { return };
    for index in 0..value.as_array().map_or(0, Vec::len) {
        collect_positions(payload, path, &format!("{pointer}/{index}"), all);
    }
    for key in value.as_object().into_iter().flat_map(serde_json::Map::keys) {
        let pointer = child_pointer(pointer, key);
        let field = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
        collect_positions(payload, if all.contains_key(&field) { &field } else { path }, &pointer, all);
        if let Some(positions) = all.get_mut(&field) {
            positions.push((payload, pointer));
        }
    }
}
