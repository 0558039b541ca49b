//! The child rows that roots have deleted and inserted in one transaction.

use std::collections::{HashMap, HashSet};

use sea_orm::sea_query::ValueTuple;

use crate::db::table_id::TableId;

/// A table and a primary key.
type Key = (TableId, ValueTuple);

/// A parent, and the child's columns that refer to it.
type Parent = (Key, Vec<&'static str>);

#[derive(Clone, Debug, Default)]
pub(crate) struct ChildKeys {
    /// Each deleted row with its parent.
    pub(crate) deleted: HashMap<Key, Parent>,
    /// Each inserted row with its parent.
    pub(crate) inserted: Vec<(Key, Parent)>,
    /// The keys with which new children arrived, if they still referred to another parent. A key that includes the
    /// foreign key is inserted with another value, so the old row can be deleted before or afterwards.
    pub(crate) taken: HashSet<Key>,
    /// Other saves are unknown, so any row may have been deleted.
    pub(crate) is_incomplete: bool,
}

impl ChildKeys {
    /// Stands for earlier saves that were not recorded.
    pub(crate) fn unknown() -> Self {
        Self { is_incomplete: true, ..Self::default() }
    }

    /// Returns the table of a row whose reparenting these keys complete, together with `earlier` ones.
    pub(crate) fn find_reparented(&self, earlier: &Self) -> Option<TableId> {
        let inserted =
            self.inserted.iter().filter(|(key, parent)| earlier.deleted.get(key).is_some_and(|old| old != parent));
        let taken = self.taken.iter().filter(|key| earlier.is_incomplete || earlier.deleted.contains_key(key));
        let deleted = self.deleted.keys().filter(|key| earlier.taken.contains(key));
        inserted.map(|(key, _)| key).chain(taken).chain(deleted).next().map(|(table, _)| table.clone())
    }

    /// Keeps what later saves must be compared with.
    pub(crate) fn remember(&mut self, mut saved: Self) {
        // A row that now exists under that key was a copy with a new key, and may be deleted again.
        for (key, _) in &saved.inserted {
            saved.taken.remove(key);
        }
        self.deleted.extend(saved.deleted);
        self.taken.extend(saved.taken);
    }
}
