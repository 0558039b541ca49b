//! Compares redaction between event types.
//!
//! Suppose that one event redacts `email`, and a new one has an `email` too. An erasure clears only the first, so the
//! address survives. The check therefore reports every visible field, at any depth and in any version that has a
//! struct, whose name another type redacts. Names can also match by chance, so `unredacted.txt` lists the accepted
//! exceptions, each for one field of one type.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::{
    declared::{crate_name, type_names},
    file::{RedactionRule, escape},
    line_set::LineSet,
    metadata::{hides, redaction_rules},
};
use crate::{event::EventDescriptor, schema::pairing::list};

pub(super) const FILE_NAME: &str = "unredacted.txt";

/// The fields of all versions of an event type.
struct VersionFields {
    latest: &'static EventDescriptor,
    /// Whether the type belongs to this lock, and not to that of another crate.
    is_own: bool,
    /// The comparable names of the redacted fields.
    redacted: BTreeSet<String>,
    /// The path of each visible field, with the last version that has it.
    visible: BTreeMap<Vec<String>, u16>,
}

impl VersionFields {
    fn by_type(events: &[&'static EventDescriptor], is_own: bool) -> Vec<Self> {
        let mut events = events.to_vec();
        events.sort_by_key(|event| (event.event_type, event.latest_version, event.rust_path));
        let types = events.chunk_by(|one, other| one.event_type == other.event_type);
        types.filter_map(|descriptors| Self::of(descriptors, is_own)).collect()
    }

    fn of(descriptors: &[&'static EventDescriptor], is_own: bool) -> Option<Self> {
        let latest = *descriptors.last()?;
        let mut fields = Self { latest, is_own, redacted: BTreeSet::new(), visible: BTreeMap::new() };
        for (version, schema) in descriptors.iter().flat_map(|event| event.schemas()) {
            fields.add(schema.as_value(), version, &redaction_rules(descriptors, version));
        }
        Some(fields)
    }

    fn add(&mut self, root: &Value, version: u16, rules: &[RedactionRule]) {
        let mut followed = BTreeSet::new();
        let mut pending = vec![(root, Vec::<String>::new())];
        while let Some((schema, path)) = pending.pop() {
            let entries = |keyword: &str| schema.get(keyword).and_then(Value::as_object).into_iter().flatten();
            for (name, property) in entries("properties") {
                if path.is_empty() && hides(rules, name) {
                    self.redacted.insert(comparable(name));
                } else {
                    let mut path = path.clone();
                    path.push(name.clone());
                    self.visible.insert(path.clone(), version);
                    pending.push((property, path));
                }
            }
            let mut inner: Vec<_> = ["allOf", "anyOf", "oneOf"].iter().flat_map(|key| list(schema, key)).collect();
            let reference = schema.get("$ref").and_then(Value::as_str).and_then(|target| target.strip_prefix('#'));
            inner.extend(reference.filter(|target| followed.insert(*target)).and_then(|target| root.pointer(target)));
            if !(path.is_empty() && hides(rules, "*")) {
                inner.extend(["items", "additionalProperties"].iter().filter_map(|key| schema.get(*key)));
                inner.extend(list(schema, "prefixItems"));
                inner.extend(entries("patternProperties").map(|(_, values)| values));
            }
            pending.extend(inner.into_iter().map(|schema| (schema, path.clone())));
        }
    }

    /// Returns another type that redacts a field of this name, if this lock has to report that.
    fn find_redactor<'a>(&self, name: &str, all: &'a [Self]) -> Option<&'a Self> {
        let name = comparable(name);
        let is_other = |other: &&Self| other.latest.event_type != self.latest.event_type;
        let mut redactors = all.iter().filter(is_other).filter(|other| other.redacted.contains(&name));
        if self.is_own {
            return redactors.next();
        }
        // The lock of the other crate reports the field if that crate redacts the name too.
        let is_reported = redactors.clone().any(|other| crate_name(other.latest) == crate_name(self.latest));
        redactors.find(|other| other.is_own && !is_reported)
    }
}

/// Makes `mail_to` equal to `mailTo`, because events can differ in their `rename_all`.
fn comparable(name: &str) -> String {
    name.replace(['_', '-'], "").to_lowercase()
}

/// Returns a problem for each exposed field that is not among the `exceptions`. Adds the `accepted` ones to that file.
pub(super) fn check_exposure(
    own: &[&'static EventDescriptor],
    foreign: &[&'static EventDescriptor],
    mut exceptions: LineSet,
    accepted: &[String],
    may_write: bool,
) -> Vec<String> {
    let mut all = VersionFields::by_type(own, true);
    all.extend(VersionFields::by_type(foreign, false));
    let mut problems = Vec::new();
    for fields in &all {
        let EventDescriptor { event_type, rust_path, .. } = *fields.latest;
        for (path, version) in &fields.visible {
            let (Some(outermost), Some(name)) = (path.first(), path.last()) else { continue };
            let Some(redactor) = fields.find_redactor(name, &all) else { continue };
            let path = path.join(".");
            let key = |event_type: &str| format!("{event_type}:{}", escape(&path));
            let exception = key(event_type);
            if accepted.contains(&exception) {
                exceptions.lines.insert(exception);
            } else if !type_names(fields.latest).any(|name| exceptions.lines.contains(&key(name))) {
                let age = if *version < fields.latest.latest_version {
                    format!("\nnote: version {version} has the field; use its latest name, even if it was removed")
                } else {
                    String::new()
                };
                problems.push(format!(
                    "`{event_type}` exposes `{path}`, which `{}` redacts, so an erasure would keep this copy\n\
                     help: add `{outermost}` to `redact(…)` in the `#[event]` attribute of `{rust_path}`{age}\n\
                     help: if this field is not sensitive, run `OUTBOX_LOCK_ACCEPT={exception} cargo test`",
                    redactor.latest.event_type
                ));
            }
        }
    }
    if may_write && !exceptions.lines.is_empty() {
        problems.extend(exceptions.write("Fields that stay visible, although another event redacts their name.").err());
    }
    problems
}
