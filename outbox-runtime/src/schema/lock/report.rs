//! Reports of successful checks.

use std::fmt;

use crate::schema::compatibility::Compatibility;

/// The result of a successful schema lock check.
///
/// ```
/// use outbox_runtime::{EventDescriptor, schema::SchemaLock, prelude::*};
///
/// #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// #[event(type = "door.opened", version = 1)]
/// struct DoorOpened {
///     by: String,
/// }
///
/// let directory = std::env::temp_dir().join(format!("lock-{}", std::process::id()));
/// let doors = || EventDescriptor::all().filter(|event| event.event_type == "door.opened");
/// let report = SchemaLock::new(&directory).add_missing(true).check_events(doors())?;
/// assert_eq!((report.event_types, report.added.len()), (1, 1));
/// assert_eq!(SchemaLock::new(&directory).check_events(doors())?.added.len(), 0);
/// # std::fs::remove_dir_all(directory)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockReport {
    /// The number of event types checked.
    pub event_types: usize,
    /// The versions that this check added to the lock files.
    pub added: Vec<LockedVersion>,
    /// The event types whose stored descriptions or redaction rules differ from the code.
    /// [`add_missing`](crate::schema::SchemaLock::add_missing) updates them instead.
    pub outdated: Vec<String>,
}

/// A version that a check added to a lock file. See [`LockReport`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockedVersion {
    /// The event type.
    pub event_type: String,
    /// The schema version.
    pub version: u16,
    /// The compatibility with the previous version, if there is one.
    pub compatibility: Option<Compatibility>,
}

impl fmt::Display for LockReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let types = self.event_types;
        write!(f, "{types} event type{} locked", if types == 1 { " is" } else { "s are" })?;
        for LockedVersion { event_type, version, compatibility } in &self.added {
            write!(f, "\n`{event_type}` version {version} added")?;
            if let Some(compatibility) = compatibility {
                write!(f, ", {compatibility}")?;
            }
        }
        if !self.outdated.is_empty() {
            write!(
                f,
                "\nthe descriptions or redaction rules of `{}` are outdated; run `OUTBOX_LOCK=add cargo test`",
                self.outdated.join("`, `")
            )?;
        }
        Ok(())
    }
}
