//! Errors reported by schema lock checks.

use std::{fmt, io, path::PathBuf};

use crate::{event::DecodeError, schema::compatibility::Compatibility};

/// An error returned when a schema lock check fails.
///
/// The `Display` output lists every problem and how to fix it.
///
/// ```
/// use outbox_runtime::schema::{LockProblem, SchemaLock};
///
/// let error = SchemaLock::new("schemas").check_events([]).unwrap_err();
/// assert!(matches!(&error.problems[..], [LockProblem::NoEvents]));
/// assert!(error.to_string().contains("use my_service as _;"));
/// ```
#[derive(Debug)]
#[non_exhaustive]
pub struct LockError {
    /// The problems found. Never empty.
    pub problems: Vec<LockProblem>,
}

impl fmt::Display for LockError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, problem) in self.problems.iter().enumerate() {
            if index > 0 {
                f.write_str("\n\n")?;
            }
            write!(f, "{problem}")?;
        }
        Ok(())
    }
}

impl std::error::Error for LockError {}

/// A single problem in a [`LockError`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LockProblem {
    /// No events were found, usually because the linker dropped a crate that the test does not reference.
    #[error(
        "no events are linked into this test, so nothing was compared: name the crate that declares them, \
         `use my_service as _;`"
    )]
    NoEvents,
    /// Two structs declare the same version of an event type.
    #[error(
        "`{event_type}` is declared twice, by `{first}` and `{second}`, and both say what version {version} looks \
         like: give one of them a `type` of its own, or make the older one the `from` of a `#[changed(…)]` line"
    )]
    DuplicateVersion {
        /// The event type.
        event_type: String,
        /// A version that both structs declare.
        version: u16,
        /// The path of the first struct.
        first: &'static str,
        /// The path of the second struct.
        second: &'static str,
    },
    /// Two event types differ only in case, so their lock files collide on case-insensitive file systems.
    #[error(
        "`{first}` and `{second}` differ in case only: on some systems their lock files are one file. Rename the one \
         that was never stored"
    )]
    CaseCollision {
        /// The first event type.
        first: String,
        /// The second event type.
        second: String,
    },
    /// The schema of the latest version changed without a version increment.
    #[error(
        "`{event_type}` changed without a new version: version {version} is locked, and `{rust_path}` no longer writes \
         it.\n  {}\nSet `version = {}` and add\n  {suggestion}\nThis change is {compatibility}.",
        .differences.join("\n  "), .version.saturating_add(1)
    )]
    Changed {
        /// The event type.
        event_type: String,
        /// The schema version.
        version: u16,
        /// The path of the event struct.
        rust_path: &'static str,
        /// The differences from the locked schema to the declared one, as returned by [`diff`](crate::schema::diff()).
        differences: Vec<String>,
        /// A suggested `#[changed]` attribute, which may contain placeholders.
        suggestion: String,
        /// The compatibility of the declared schema with the locked one.
        compatibility: Compatibility,
    },
    /// An older version, as reconstructed from the changelog, cannot losslessly read payloads of its locked schema.
    #[error(
        "the changelog of `{event_type}` does not lead back to version {version}: what was stored then would not be \
         read faithfully{}.\n  {}\n{} Mend the `#[changed(…)]` lines of `{rust_path}`; if a type within a field has \
         changed, keep the old one under another name and say `retyped(field: OldType, with = path)`.",
        location_suffix(.field_path), .differences.join("\n  "), provenance_note(*.from_changelog)
    )]
    ChangelogMismatch {
        /// The event type.
        event_type: String,
        /// The schema version.
        version: u16,
        /// The path of the event struct.
        rust_path: &'static str,
        /// The path of the incompatible field, or an empty string for the whole payload.
        field_path: String,
        /// The differences from the locked schema to the declared one, as returned by [`diff`](crate::schema::diff()).
        differences: Vec<String>,
        /// Whether the locked schema was itself reconstructed from the changelog, and so may be wrong.
        from_changelog: bool,
    },
    /// A version is missing from the lock file.
    #[error(
        "`{event_type}` version {version} is not locked yet: run `OUTBOX_LOCK=add cargo test` and commit {}{}",
        .path.display(), compatibility_note(*.compatibility)
    )]
    NotLocked {
        /// The event type.
        event_type: String,
        /// The schema version.
        version: u16,
        /// The path of the lock file.
        path: PathBuf,
        /// The compatibility with the previous version, if there is one.
        compatibility: Option<Compatibility>,
    },
    /// The lock file contains a higher version than the code declares.
    #[error(
        "`{event_type}` version {locked} is locked, but the code knows {declared} at most: events of that version \
         may be stored. Do not go back; take back the change by a new version {}",
        .locked.saturating_add(1)
    )]
    VersionDecreased {
        /// The event type.
        event_type: String,
        /// The highest locked version.
        locked: u16,
        /// The highest declared version.
        declared: u16,
    },
    /// A locked event type is no longer declared.
    #[error(
        "`{event_type}` is locked, but no event has this type any more, and such events may be stored: mark the struct \
         `retired` instead of deleting it. If it was renamed, say `formerly = \"{event_type}\"`"
    )]
    Deleted {
        /// The event type.
        event_type: String,
    },
    /// An example or random payload failed to decode or upcast.
    #[error(
        "a payload of `{event_type}` version {version} cannot be read: {}\n  {payload}\nEvents like it would be \
         quarantined. Mend the conversion; if none like it can exist, write payloads that do into `\"examples\": […]` \
         of that version in {}",
        crate::telemetry::chain(.source), .path.display()
    )]
    ExampleFailed {
        /// The event type.
        event_type: String,
        /// The schema version.
        version: u16,
        /// The payload that failed.
        payload: serde_json::Value,
        /// The path of the lock file.
        path: PathBuf,
        /// The decode error.
        #[source]
        source: Box<DecodeError>,
    },
    /// A version has no example payload, and none could be generated from its schema.
    #[error(
        "`{event_type}` version {version} has no payload to try, and none could be made from its schema: write one \
         into `\"examples\": […]` of that version in {}, or give the newest struct one by `#[schemars(example = …)]` \
         and run `OUTBOX_LOCK=add cargo test`",
        .path.display()
    )]
    MissingExample {
        /// The event type.
        event_type: String,
        /// The schema version.
        version: u16,
        /// The path of the lock file.
        path: PathBuf,
    },
    /// A field that serialization may omit is required for deserialization.
    #[error(
        "what `{rust_path}` writes in version {version} it may not be able to read: {}. A field that is written only \
         sometimes (`skip_serializing_if`) also needs a `#[serde(default)]` of its own: that of the whole struct is \
         not there in older versions",
        crate::telemetry::chain(.source)
    )]
    RequiredFieldOmitted {
        /// The path of the event struct.
        rust_path: &'static str,
        /// The schema version.
        version: u16,
        /// The decode error.
        #[source]
        source: Box<DecodeError>,
    },
    /// A locked version differs from the one in the base revision.
    #[error(
        "`{event_type}` version {version} differs from what is locked in `{revision}`: a locked version never \
         changes. Take the one from there"
    )]
    Overwritten {
        /// The event type.
        event_type: String,
        /// The schema version.
        version: u16,
        /// The base git revision.
        revision: String,
    },
    /// A version that is locked in the base revision is missing.
    #[error("`{event_type}` version {version} is locked in `{revision}` and missing here: take it from there")]
    Removed {
        /// The event type.
        event_type: String,
        /// The schema version.
        version: u16,
        /// The base git revision.
        revision: String,
    },
    /// No aggregate uses a locked sequence name any more.
    #[error(
        "no aggregate counts its events under `{name}` any more, so its next event would be number 1 again: if the \
         aggregate was renamed, say `formerly = \"{name}\"`; if it is gone for good, take the name out of {}",
        .path.display()
    )]
    AggregateRenamed {
        /// The sequence name.
        name: String,
        /// The path of `aggregates.txt`.
        path: PathBuf,
    },
    /// An aggregate's sequence name is missing from `aggregates.txt`.
    #[error(
        "the name of the aggregate `{name}` is not locked yet: run `OUTBOX_LOCK=add cargo test` and commit {}",
        .path.display()
    )]
    AggregateNotLocked {
        /// The sequence name.
        name: String,
        /// The path of `aggregates.txt`.
        path: PathBuf,
    },
    /// More aggregates share a sequence name than `aggregates.txt` has lines for it.
    ///
    /// The sequence name is the aggregate's `formerly` value if set, and its `name` otherwise.
    #[error(
        "`{}` count their events under one name, `{name}`: where their ids are equal, each would go on from the \
         numbers of the other. Give the one that was never stored a `name` that no aggregate has or had (`formerly`). \
         If their ids are never equal, or they are roots over one table, allow it: write `{name}` into {} on a line \
         for each of them",
        .roots.join("` and `"), .path.display()
    )]
    AggregatesShareName {
        /// The sequence name.
        name: String,
        /// The paths of the aggregate roots that use the name.
        roots: Vec<&'static str>,
        /// The path of `aggregates.txt`.
        path: PathBuf,
    },
    /// The lock files of the base revision could not be read.
    #[error("the lock files of `{revision}` cannot be read: {message}")]
    Git {
        /// The base git revision.
        revision: String,
        /// The error message from git or the JSON parser.
        message: String,
    },
    /// A lock file could not be read, parsed or written.
    #[error("{}: {source}", .path.display())]
    Io {
        /// The path of the file or directory.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
}

fn location_suffix(field_path: &str) -> String {
    if field_path.is_empty() { String::new() } else { format!(" at `{field_path}`") }
}

fn provenance_note(from_changelog: bool) -> &'static str {
    if from_changelog {
        "The lock file says what the changelog said when it was made, since this version was not the newest any \
         more: if stored payloads look as the lines say now, take the version out of the file, add it again, and put \
         the `\"examples\"` back that it had. Otherwise:"
    } else {
        "The lock file is right, since it was written when this version was the newest."
    }
}

fn compatibility_note(compatibility: Option<Compatibility>) -> String {
    compatibility.map_or_else(String::new, |compatibility| format!(".\nThis change is {compatibility}."))
}
