//! Versions that the code no longer reads, because their events have expired.
//!
//! Their entries stay in the lock file, which reserves the name and the numbers.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::file::{LockEntry, LockFile};
use crate::event::{DecodeError, Envelope, EventDescriptor};

/// Drops the versions up to `last` that none of `descriptors` reads, and returns a note for each.
pub(super) fn drop_versions(file: &mut LockFile, last: u16, descriptors: &[&EventDescriptor]) -> Vec<String> {
    let mut notes = Vec::new();
    for (version, entry) in std::mem::take(&mut file.versions) {
        if version <= last && find_reader(descriptors, version, &entry).is_none() {
            notes.push(format!(
                "`{}` version {version} dropped; before you deploy this build, run its `outbox events check` on every \
                 database",
                file.event_type
            ));
            file.dropped.insert(version, LockEntry { is_dropped: true, ..entry });
        } else {
            file.versions.insert(version, entry);
        }
    }
    notes
}

/// Reports a struct that claims a dropped version.
pub(super) fn check_reuse(file: &LockFile, descriptors: &[&EventDescriptor]) -> Option<String> {
    let (version, rust_path) =
        file.dropped.iter().find_map(|(&version, entry)| Some((version, find_reader(descriptors, version, entry)?)))?;
    let next = file.dropped.keys().next_back()?.saturating_add(1);
    Some(format!(
        "`{}` version {version} was dropped, but `{rust_path}` declares it again\n\
         help: choose another event type, or set `since = {next}` and a `version` of at least {next}\n\
         help: to read the original events again, remove `\"x-dropped\"` from {}",
        file.event_type,
        file.path.display()
    ))
}

/// Reports the versions of an event type that is no longer declared, unless they were all dropped.
pub(super) fn check_deleted(LockFile { event_type, versions, .. }: &LockFile) -> Option<String> {
    let help = drop_help(event_type, *versions.keys().next_back()?);
    Some(format!(
        "`{event_type}` is locked and may have stored events, but is no longer declared; mark the struct `retired` \
         instead of deleting it, or add `formerly = \"{event_type}\"` if the type was renamed\n{help}"
    ))
}

pub(super) fn drop_help(event_type: &str, last: u16) -> String {
    format!(
        "help: if all events up to version {last} have expired, confirm that with this build's `outbox events check`, \
         and run `OUTBOX_LOCK_ACCEPT={event_type}@{last} cargo test`"
    )
}

/// Returns the path of a struct whose `since` does not exclude `version`.
fn find_reader(descriptors: &[&EventDescriptor], version: u16, entry: &LockEntry) -> Option<&'static str> {
    let payload = entry.payloads().first().cloned().unwrap_or_default();
    descriptors.iter().find_map(|event| {
        let decode = || (event.check)(&Envelope::new(event.event_type, version, payload.clone()));
        let is_excluded = matches!(catch_unwind(AssertUnwindSafe(decode)), Ok(Err(DecodeError::OlderVersion { .. })));
        (!is_excluded).then_some(event.rust_path)
    })
}
