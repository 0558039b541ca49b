//! A reader as the code declares it, and as its lock file stores it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::schema::lock::file::is_default;

/// The consumers, projections and indexes of a service, for [`SchemaLock::service`](crate::schema::SchemaLock::service).
///
/// A `&ServiceBuilder` converts into this type.
#[derive(Clone, Debug)]
pub struct Readers(pub(crate) Vec<DeclaredReader>);

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct DeclaredReader {
    /// The name in the database, which `stored_as` sets.
    pub(crate) stored_name: String,
    pub(crate) shape: ReaderShape,
    pub(crate) dropped_types: BTreeSet<String>,
    pub(crate) has_start: bool,
    /// The types whose events it could miss because it is a consumer that starts from now.
    pub(crate) missable_types: BTreeSet<&'static str>,
    /// The Rust names of the structs that its sagas emit.
    pub(crate) saga_events: Vec<&'static str>,
    pub(crate) allows_log_expiry: bool,
    /// The option that prevents an atomic rebuild of a projection which does not allow an incomplete one.
    pub(crate) rebuild_obstacle: Option<&'static str>,
    /// A problem at which its startup would fail, whatever the lock files contain.
    pub(crate) refusal: Option<String>,
}

/// The locked properties of a reader.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
pub(crate) struct ReaderShape {
    pub(crate) kind: ReaderKind,
    /// The version of a projection, or the revision of an index. Only a version has rules.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) version: Option<u32>,
    /// The current and former names of the event types.
    pub(crate) handles: BTreeSet<String>,
    /// The columns of each table. A table without an entity has none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) tables: BTreeMap<String, BTreeSet<String>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ReaderKind {
    Consumer,
    Projection,
    Index,
}

impl ReaderKind {
    pub(super) fn noun(self) -> &'static str {
        match self {
            Self::Consumer => "consumer",
            Self::Projection => "projection",
            Self::Index => "index",
        }
    }
}

/// The contents of a lock file.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
pub(super) struct LockedReader {
    #[serde(flatten)]
    pub(super) shape: ReaderShape,
    /// Counts the accepted changes, which tells them from a regenerated file.
    #[serde(rename = "accepted-changes", default, skip_serializing_if = "is_default")]
    pub(super) accepted: u32,
    /// The file of a removed reader stays, because it records the acceptance.
    #[serde(rename = "removed", default, skip_serializing_if = "is_default")]
    pub(super) is_removed: bool,
}
