//! The example payloads of each locked version.
//!
//! Schemas can match although an upcaster fails, for example because it parses a text. Each version therefore keeps
//! example payloads in its lock file, and the current code must upcast all of them to the latest version.

use std::collections::BTreeMap;

use super::{declared::DeclaredVersion, dropped::drop_help, file::LockFile};
use crate::event::{DecodeError, Envelope, EventDescriptor, UpcasterError, chain};

/// Adds newly declared examples to locked versions.
pub(super) fn add_examples(file: &mut LockFile, declared: &BTreeMap<u16, DeclaredVersion>) {
    for (number, version) in declared {
        let Some(locked) = file.versions.get_mut(number) else { continue };
        for example in &version.examples {
            if !locked.examples.contains(example) {
                locked.examples.push(example.clone());
            }
        }
    }
}

/// Checks that the examples of every locked version upcast to the latest version.
pub(super) fn check_payloads(
    latest: &EventDescriptor,
    allow_missing_upcasters: bool,
    file: &LockFile,
    problems: &mut Vec<String>,
) {
    let event_type = file.event_type.as_str();
    let path = file.path.display();
    for (&version, locked) in &file.versions {
        if locked.payloads().is_empty() {
            problems.push(format!(
                "cannot generate an example payload for `{event_type}` version {version}; add one to that \
                 version's `\"examples\": […]` in {path}, or add `#[schemars(example = …)]` to the latest struct \
                 and run `OUTBOX_LOCK=add cargo test`"
            ));
        }
        let failure = locked.payloads().iter().find_map(|payload| {
            let failure = (latest.check)(&Envelope::new(event_type, version, payload.clone())).err()?;
            let is_allowed = allow_missing_upcasters
                && matches!(UpcasterError::cause_of(&failure), Some(UpcasterError::Missing { .. }));
            (!is_allowed).then_some((payload, failure))
        });
        let Some((payload, failure)) = failure else { continue };
        if let Some(error) = UpcasterError::cause_of(&failure) {
            // Every version before the step would report the same problem.
            return problems.push(format!(
                "{error}\nnote: if only consumers supply this step, set `SchemaLock::allow_missing_upcasters`"
            ));
        }
        if let DecodeError::OlderVersion { oldest, .. } = failure {
            return problems.push(format!(
                "`{event_type}` version {version} is locked and may have stored events, but `since = {oldest}` \
                 excludes it\n\
                 help: lower `since` to {version}, and describe each later version with `#[changed(…)]`\n{}",
                drop_help(event_type, oldest.saturating_sub(1))
            ));
        }
        problems.push(format!(
            "failed to decode a test payload of `{event_type}` version {version}: {}\n  {payload}\n\
             note: events with such a payload would be quarantined\n\
             help: fix the upcaster or, if this payload cannot occur, add realistic payloads to that version's \
             `\"examples\": […]` in {path}",
            chain(&failure)
        ));
    }
}
