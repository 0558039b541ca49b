//! Stores origins, descriptions and redaction rules in the lock files, for programs that do not link the event types.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::{
    declared::{DeclaredVersion, crate_name},
    decode::upcast,
    file::{LockEntry, LockFile, Origin, RedactionRule},
};
use crate::{
    event::{EventDescriptor, Redaction, emitted_structs},
    schema::descriptions::extract_descriptions,
};

/// Updates `file` in memory. Returns a problem for each version with fields that would no longer be redacted, and
/// one if versions can no longer be erased, unless the change `is_accepted`.
///
/// `descriptors` must be sorted by version.
pub(super) fn refresh_metadata(
    event_type: &str,
    descriptors: &[&'static EventDescriptor],
    is_accepted: bool,
    file: &mut LockFile,
) -> Vec<String> {
    // The generated structs of older versions have placeholder docs, so those versions keep their stored descriptions.
    let handwritten: BTreeMap<_, _> = descriptors.iter().filter_map(|event| event.schemas().last()).collect();
    let is_sensitive = descriptors.iter().any(|event| !event.redactions.is_empty());
    let mut problems = Vec::new();
    let mut unerasable = None;
    for (&version, entry) in &mut file.versions {
        let was_sensitive = entry.is_sensitive();
        let stored = entry.redaction.replace(redaction_rules(descriptors, version)).unwrap_or_default();
        if descriptors.iter().any(|event| event.redaction(version).is_some()) {
            entry.is_unerasable = false;
        } else if (is_sensitive || was_sensitive) && !entry.is_unerasable {
            entry.is_unerasable = true;
            unerasable = Some(format!(
                "`{event_type}` has redacted data that cannot be erased up to version {version}, because the versions \
                 before a `json` or bare `external` step have no structs\n\
                 help: list the field changes of that step and use `with = path`, or declare a `retired` struct and \
                 use `from`; if you never need to erase these versions, run \
                 `OUTBOX_LOCK_ACCEPT={event_type} cargo test`"
            ));
        }
        let fields = revealed_fields(&stored, entry);
        if is_accepted {
            entry.accepted = entry.accepted.saturating_add((!fields.is_empty()).into());
        } else if !fields.is_empty() {
            problems.push(redaction_problem(event_type, version, &fields));
        }
        if let Some(declared) = handwritten.get(&version) {
            entry.descriptions = extract_descriptions(declared.as_value(), &entry.schema);
        }
    }
    if let Some((entry, latest)) = file.versions.values_mut().next_back().zip(descriptors.last()) {
        entry.origin = origin_of(latest, event_type);
    }
    problems.extend(unerasable.filter(|_| !is_accepted));
    problems
}

/// Returns a problem if the `stored` file shows fields that the refreshed `file` redacts. Programs that do not link the
/// event type would print them.
pub(super) fn check_stored_rules(
    descriptors: &[&'static EventDescriptor],
    stored: &LockFile,
    file: &LockFile,
) -> Option<String> {
    // A version without a struct hides everything, even if its type has no sensitive data.
    if descriptors.iter().all(|event| event.redactions.is_empty()) {
        return None;
    }
    let mut fields = BTreeSet::new();
    // An entry without rules shows nothing.
    for (version, entry) in stored.versions.iter().filter(|(_, entry)| entry.redaction.is_some()) {
        let rules = file.versions.get(version).and_then(|refreshed| refreshed.redaction.as_deref());
        fields.extend(revealed_fields(rules.unwrap_or_default(), entry));
    }
    (!fields.is_empty()).then(|| {
        format!(
            "`{}` redacts `{}`, but its lock file does not; run `OUTBOX_LOCK=add cargo test` and commit {}",
            file.event_type,
            Vec::from_iter(fields).join("`, `"),
            file.path.display()
        )
    })
}

/// Describes `event` for the file of `event_type`, which is its current or a former name.
pub(super) fn origin_of(event: &EventDescriptor, event_type: &str) -> Origin {
    let type_name = event.type_names.last().map(|name| name());
    Origin {
        crate_name: crate_name(event).to_owned(),
        is_emitted: emitted_structs().any(|(_, emitted)| Some(emitted) == type_name),
        is_local: event.local,
        compatible: (event.compatible_version < event.latest_version).then_some(event.compatible_version),
        renamed_to: (event.event_type != event_type).then(|| event.event_type.to_owned()),
    }
}

/// Checks that a version after `last_locked` redacts the data that its predecessors do, under whichever name.
pub(super) fn check_new_version(
    descriptors: &[&'static EventDescriptor],
    declared: &BTreeMap<u16, DeclaredVersion>,
    file: &LockFile,
    last_locked: u16,
) -> Option<String> {
    let (&version, latest) = declared.last_key_value()?;
    let earlier = file.versions.iter().filter(|(number, _)| (last_locked..version).contains(number));
    let fields: BTreeSet<_> =
        earlier.flat_map(|(&number, entry)| leaked_fields(descriptors, latest, number, entry)).collect();
    (!fields.is_empty()).then(|| redaction_problem(&file.event_type, version, &Vec::from_iter(fields)))
}

fn redaction_problem(event_type: &str, version: u16, fields: &[String]) -> String {
    format!(
        "`{event_type}` version {version} would show redacted data in `{}`\n\
         help: list each field in `redact(…)`, under its latest name even if it was removed; to show it, run \
         `OUTBOX_LOCK_ACCEPT={event_type} cargo test`",
        fields.join("`, `")
    )
}

/// Returns the fields of `entry` that the `former` rules redact and its own do not. `*` stands for a map's entries, or
/// for a payload that is not an object.
pub(super) fn revealed_fields(former: &[RedactionRule], entry: &LockEntry) -> Vec<String> {
    let rules = entry.redaction.as_deref().unwrap_or_default();
    let payloads = entry.samples.iter().map(|sample| &sample.payload);
    let objects = entry.schema.get("properties").into_iter().chain(payloads).filter_map(Value::as_object);
    let names: BTreeSet<&str> = objects.flat_map(|fields| fields.keys().map(String::as_str)).collect();
    let is_revealed = |name: &&str| hides(former, name) && !hides(rules, name);
    let mut revealed: Vec<_> = names.iter().copied().filter(is_revealed).map(str::to_owned).collect();
    if names.is_empty() && is_revealed(&"*") {
        revealed.push("*".into());
    }
    revealed
}

/// Returns the visible fields of the latest version that an upcaster derives from a redacted field of `entry`.
fn leaked_fields(
    descriptors: &[&'static EventDescriptor],
    latest: &DeclaredVersion,
    version: u16,
    entry: &LockEntry,
) -> BTreeSet<String> {
    let rules = entry.redaction.clone().unwrap_or_else(|| redaction_rules(descriptors, version));
    let latest_rules = redaction_rules(descriptors, latest.event.latest_version);
    let payloads = || entry.samples.iter().filter_map(|sample| sample.payload.as_object());
    let upcast = |payload: &Map<String, Value>| upcast(latest, version, &payload.clone().into());
    let mut leaked = BTreeSet::new();
    let Some((base, Value::Object(before))) = payloads().find_map(|base| Some((base, upcast(base)?))) else {
        return leaked;
    };
    for (name, value) in payloads().flatten().filter(|(name, _)| hides(&rules, name)) {
        let mut changed = base.clone();
        changed.insert(name.clone(), value.clone());
        let (Some(Value::Object(after)), Some(again)) = (upcast(&changed), upcast(base)) else { continue };
        // A flag reveals too little to matter, and a random value nothing.
        let is_derived = |(name, value): &(&String, &Value)| {
            !value.is_boolean() && after.get(*name) != Some(*value) && again.get(*name) == Some(*value)
        };
        leaked.extend(
            before.iter().filter(is_derived).map(|(name, _)| name).filter(|name| !hides(&latest_rules, name)).cloned(),
        );
    }
    leaked
}

pub(super) fn hides(rules: &[RedactionRule], field: &str) -> bool {
    rules.iter().any(|rule| match rule {
        RedactionRule::Fields(names) => names.iter().any(|name| name == field),
        RedactionRule::AllExcept(names) => names.iter().all(|name| name != field),
    })
}

/// Returns the rules that [`redacted`](crate::event::redacted) applies to `version`. Without a struct, it hides
/// everything.
pub(super) fn redaction_rules(descriptors: &[&'static EventDescriptor], version: u16) -> Vec<RedactionRule> {
    let rule_of = |version: u16| descriptors.iter().find_map(|event| event.redaction(version));
    let latest = descriptors.last().and_then(|latest| rule_of(latest.latest_version));
    let mut rules: Vec<_> = [rule_of(version).unwrap_or(Redaction::AllExcept(&[]))].into_iter().chain(latest).collect();
    rules.dedup();
    let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    let rules = rules.into_iter().filter_map(|rule| match rule {
        Redaction::Fields([]) => None,
        Redaction::Fields(names) => Some(RedactionRule::Fields(owned(names))),
        Redaction::AllExcept(names) => Some(RedactionRule::AllExcept(owned(names))),
    });
    rules.collect()
}
