//! What is wrong between the code and the lock files, and what to do about it.

use std::{fmt, io, path::PathBuf};

use crate::{event::DecodeError, schema::Compatibility};

/// Everything that a check has found, at once. Its text says of each problem what to do.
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
    /// At least one.
    pub problems: Vec<LockProblem>,
}

impl fmt::Display for LockError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (nth, problem) in self.problems.iter().enumerate() {
            if nth > 0 {
                f.write_str("\n\n")?;
            }
            write!(f, "{problem}")?;
        }
        Ok(())
    }
}

impl std::error::Error for LockError {}

/// One thing that is wrong. See [`LockError`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LockProblem {
    /// The linker drops crates that nobody names, and their events with them.
    #[error(
        "no events are linked into this test, so nothing was compared: name the crate that declares them, \
         `use my_service as _;`"
    )]
    NoEvents,
    /// Two structs claim the same versions of one type.
    #[error(
        "`{event_type}` is declared twice, by `{first}` and `{second}`, and both say what version {version} looks like: \
         give one of them a `type` of its own, or make the older one the `from` of a `#[changed(…)]` line"
    )]
    DeclaredTwice {
        /// The wire name.
        event_type: String,
        /// A version that both know.
        version: u16,
        /// Path of the one struct.
        first: &'static str,
        /// Path of the other.
        second: &'static str,
    },
    /// Two types whose files are one where letters have no case.
    #[error(
        "`{first}` and `{second}` differ in case only: on some systems their lock files are one file. Rename the one that \
         was never stored"
    )]
    SameFile {
        /// The one type.
        first: String,
        /// The other.
        second: String,
    },
    /// The newest version is not the one that was locked.
    #[error(
        "`{event_type}` changed without a new version: version {version} is locked, and `{rust_path}` no longer writes \
         it.\n  {}\nSet `version = {}` and add\n  {line}\nThis change is {compatibility}.",
        .difference.join("\n  "), .version.saturating_add(1)
    )]
    Changed {
        /// The wire name.
        event_type: String,
        /// The newest version.
        version: u16,
        /// Path of the struct.
        rust_path: &'static str,
        /// One line for each difference.
        difference: Vec<String>,
        /// The line that belongs into the changelog, as far as schemas tell.
        line: String,
        /// What the change means for others.
        compatibility: Compatibility,
    },
    /// What the changelog makes of an older version could not read what was written then.
    #[error(
        "the changelog of `{event_type}` does not lead back to version {version}: what was stored then would not be read \
         faithfully{}.\n  {}\n{} Mend the `#[changed(…)]` lines of `{rust_path}`; if a type within a field has changed, keep the old \
         one under another name and say `retyped(field: OldType, with = path)`.",
        at_place(.place), .difference.join("\n  "), whose_word(*.from_changelog)
    )]
    History {
        /// The wire name.
        event_type: String,
        /// The older version.
        version: u16,
        /// Path of the struct.
        rust_path: &'static str,
        /// The field at which it fails; empty for the payload as a whole.
        place: String,
        /// One line for each difference, from what was locked to what the code makes of it.
        difference: Vec<String>,
        /// It was locked when it was not the newest any more, so the file says what the changelog said then.
        from_changelog: bool,
    },
    /// A version that no file knows yet.
    #[error(
        "`{event_type}` version {version} is not locked yet: run `OUTBOX_LOCK=add cargo test` and commit {}{}",
        .path.display(), means(*.compatibility)
    )]
    NotLocked {
        /// The wire name.
        event_type: String,
        /// The version.
        version: u16,
        /// The file that it belongs into.
        path: PathBuf,
        /// What it means for others; `None` for the first version.
        compatibility: Option<Compatibility>,
    },
    /// The code knows fewer versions than were locked.
    #[error(
        "`{event_type}` version {locked} is locked, but the code knows {known} at most: events of that version may be \
         stored. Do not go back; take back the change by a new version {}", .locked.saturating_add(1)
    )]
    Lowered {
        /// The wire name.
        event_type: String,
        /// The newest version that is locked.
        locked: u16,
        /// The newest version in the code.
        known: u16,
    },
    /// No struct has a type that is locked.
    #[error(
        "`{event_type}` is locked, but no event has this type any more, and such events may be stored: mark the struct \
         `retired` instead of deleting it. If it was renamed, say `formerly = \"{event_type}\"`"
    )]
    Deleted {
        /// The wire name.
        event_type: String,
    },
    /// A payload that was written in an older version does not become one of today.
    #[error(
        "a payload of `{event_type}` version {version} cannot be read: {}\n  {payload}\nEvents like it would be \
         quarantined. Mend the conversion; if none like it can exist, write payloads that do into `\"examples\": […]` of that \
         version in {}", crate::telemetry::chain(.source), .path.display()
    )]
    Example {
        /// The wire name.
        event_type: String,
        /// The version it was written in.
        version: u16,
        /// The payload.
        payload: serde_json::Value,
        /// The file in which it stands.
        path: PathBuf,
        /// Why it cannot be read.
        #[source]
        source: Box<DecodeError>,
    },
    /// There is no payload to try, and none could be made from the schema.
    #[error(
        "`{event_type}` version {version} has no payload to try, and none could be made from its schema: write one into \
         `\"examples\": […]` of that version in {}, or give the newest struct one by `#[schemars(example = …)]` and run \
         `OUTBOX_LOCK=add cargo test`", .path.display()
    )]
    NoExample {
        /// The wire name.
        event_type: String,
        /// The version.
        version: u16,
        /// The file in which it belongs.
        path: PathBuf,
    },
    /// Something that may be left out when it is written is asked for when it is read.
    #[error(
        "what `{rust_path}` writes in version {version} it may not be able to read: {}. A field that is written only \
         sometimes (`skip_serializing_if`) also needs a `#[serde(default)]` of its own: that of the whole struct is not \
         there in older versions", crate::telemetry::chain(.source)
    )]
    Unreadable {
        /// Path of the struct.
        rust_path: &'static str,
        /// The version.
        version: u16,
        /// What is missing.
        #[source]
        source: Box<DecodeError>,
    },
    /// A locked version is not the same in the revision to compare with.
    #[error(
        "`{event_type}` version {version} differs from what is locked in `{revision}`: a locked version never changes. Take \
         the one from there"
    )]
    Overwritten {
        /// The wire name.
        event_type: String,
        /// The version.
        version: u16,
        /// The revision.
        revision: String,
    },
    /// A locked version is gone that the revision to compare with has.
    #[error("`{event_type}` version {version} is locked in `{revision}` and missing here: take it from there")]
    Removed {
        /// The wire name.
        event_type: String,
        /// The version.
        version: u16,
        /// The revision.
        revision: String,
    },
    /// Events were counted under a name that no aggregate has or had.
    #[error(
        "no aggregate counts its events under `{name}` any more, so its next event would be number 1 again: if the \
         aggregate was renamed, say `formerly = \"{name}\"`; if it is gone for good, take the name out of {}", .path.display()
    )]
    AggregateRenamed {
        /// The name.
        name: String,
        /// The file in which it stands.
        path: PathBuf,
    },
    /// The name of an aggregate that the file does not know yet.
    #[error("the name of the aggregate `{name}` is not locked yet: run `OUTBOX_LOCK=add cargo test` and commit {}", .path.display())]
    AggregateNotLocked {
        /// The name under which its events are counted.
        name: String,
        /// The file that it belongs into.
        path: PathBuf,
    },
    /// More aggregates have one sequence name, the `formerly` of an aggregate or else its `name`, than the file has lines of it.
    #[error(
        "`{}` count their events under one name, `{name}`: where their ids are equal, each would go on from the numbers of the \
         other. Give the one that was never stored a `name` that no aggregate has or had (`formerly`). If their ids are never \
         equal, or they are roots over one table, allow it: write `{name}` into {} on a line for each of them",
        .roots.join("` and `"), .path.display()
    )]
    AggregatesShareName {
        /// The name.
        name: String,
        /// Paths of all roots that count under it.
        roots: Vec<&'static str>,
        /// The file that may have a line for each.
        path: PathBuf,
    },
    /// The files of the revision could not be read.
    #[error("the lock files of `{revision}` cannot be read: {message}")]
    Revision {
        /// The revision.
        revision: String,
        /// What git said.
        message: String,
    },
    /// A lock file cannot be read or written.
    #[error("{}: {source}", .path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// Why.
        #[source]
        source: io::Error,
    },
}

fn at_place(place: &str) -> String {
    if place.is_empty() { String::new() } else { format!(" at `{place}`") }
}

fn whose_word(from_changelog: bool) -> &'static str {
    if from_changelog {
        "The lock file says what the changelog said when it was made, since this version was not the newest any more: if \
         stored payloads look as the lines say now, take the version out of the file, add it again, and put the \
         `\"examples\"` back that it had. Otherwise:"
    } else {
        "The lock file is right, since it was written when this version was the newest."
    }
}

fn means(compatibility: Option<Compatibility>) -> String {
    compatibility.map_or_else(String::new, |compatibility| format!(".\nThis change is {compatibility}."))
}
