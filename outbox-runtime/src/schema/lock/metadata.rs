//! Stores descriptions and redaction rules in the lock files, for programs that do not link the event types.
//!
//! Neither affects the wire format, so a difference is reported but never fails a check.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{
    error::LockProblem,
    event_type::{LockOptions, type_names},
    file::LockFile,
    report::LockReport,
};
use crate::{
    event::{EventDescriptor, Redaction},
    schema::descriptions::extract_descriptions,
};

/// Updates the lock files for all names of an event type or, in a read-only check, reports them as outdated.
///
/// `descriptors` must be sorted by version.
pub(super) fn refresh_metadata(
    options: &LockOptions<'_>,
    descriptors: &[&'static EventDescriptor],
    report: &mut LockReport,
) -> Result<(), LockProblem> {
    // The generated structs of older versions have placeholder docs, so those versions keep their stored descriptions.
    let handwritten: BTreeMap<_, _> = descriptors.iter().filter_map(|event| event.schemas().last()).collect();
    for name in descriptors.iter().flat_map(|event| type_names(event)).collect::<BTreeSet<_>>() {
        let mut file = LockFile::read(options.directory, name)?;
        let stored = file.versions.clone();
        for (version, entry) in &mut file.versions {
            entry.redaction = redaction_rules(descriptors, *version);
            if let Some(declared) = handwritten.get(version) {
                entry.descriptions = extract_descriptions(declared.as_value(), &entry.schema);
            }
        }
        if file.versions == stored {
            continue;
        }
        if options.add_missing {
            file.write()?;
        } else {
            report.outdated.push(name.to_owned());
        }
    }
    Ok(())
}

/// Returns the rules that [`redacted`](crate::redacted) applies to `version`, or `None` if it has no struct.
fn redaction_rules(descriptors: &[&'static EventDescriptor], version: u16) -> Option<Value> {
    let rule_of = |version: u16| descriptors.iter().find_map(|event| event.redaction(version));
    let mut rules = vec![rule_of(version)?, rule_of(descriptors.last()?.latest_version)?];
    rules.dedup();
    let rules = rules.into_iter().filter_map(|rule| match rule {
        Redaction::Fields([]) => None,
        Redaction::Fields(names) => Some(json!({ "fields": names })),
        Redaction::AllExcept(names) => Some(json!({ "all-except": names })),
    });
    Some(rules.collect())
}
