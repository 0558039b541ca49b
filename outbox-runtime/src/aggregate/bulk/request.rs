//! Describes reads and writes of rows, so that those of several roots can be merged.

use std::ptr;

use sea_orm::{Value, sea_query::Expr};

use crate::aggregate::{
    children::relation::Table,
    row::{Fields, RowWriter},
    untyped::{Node, UntypedRow},
};

/// An access to the rows of one table. Its reply has an [`Outcome`] for each item or root.
pub(in crate::aggregate) enum Request {
    Rows(Rows),
    /// Reads the children of `roots`. `latest` bypasses MySQL's snapshot.
    Children {
        table: &'static Table,
        latest: bool,
        roots: Vec<UntypedRow>,
    },
}

pub(in crate::aggregate) struct Rows {
    pub(super) writer: RowWriter<'static>,
    pub(super) action: Action,
    /// From [`TableId::has_triggers`](crate::db::TableId::has_triggers).
    pub(super) has_triggers: Option<Expr>,
    /// In an order that the constraints accept if each item has its own statement.
    pub(super) items: Vec<Item>,
}

/// Merged requests run in this order, so that a unique value is freed before it is taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::aggregate) enum Action {
    Read,
    Lock,
    Delete,
    Update,
    Insert,
}

/// One row of a request.
#[derive(Default)]
pub(super) struct Item {
    /// The key, followed by the version or the foreign key that the row must still have. Empty for an insert.
    pub(super) filter: Fields,
    /// The columns to write.
    pub(super) values: Fields,
    /// Whether the reply must have the stored row.
    pub(super) needs_row: bool,
    /// An unused position, at which the row can wait while the others take its old one.
    pub(super) spare: Option<(usize, Value)>,
}

impl Item {
    pub(super) fn key(&self, writer: RowWriter<'_>) -> Vec<&Value> {
        self.filter.iter().take(writer.columns.primary.len()).map(|(_, value)| value).collect()
    }
}

#[derive(Clone)]
pub(in crate::aggregate) enum Outcome {
    /// No row has matched the filter of this item, or of another in the same statement.
    Missed,
    Matched,
    Row {
        row: UntypedRow,
        has_triggers: bool,
    },
    Tree(Node),
}

impl Outcome {
    pub(super) fn is_missed(&self) -> bool {
        matches!(self, Self::Missed)
    }
}

/// Equal for requests that can be merged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Kind {
    pub(super) action: Action,
    /// The address of the table's description.
    table: usize,
    reads_children: bool,
}

impl Request {
    pub(super) fn kind(&self) -> Kind {
        match self {
            Self::Rows(Rows { writer, action, .. }) => {
                Kind { action: *action, table: ptr::from_ref(writer.columns).addr(), reads_children: false }
            }
            Self::Children { table, latest, .. } => {
                let action = if *latest { Action::Lock } else { Action::Read };
                Kind { action, table: ptr::from_ref(*table).addr(), reads_children: true }
            }
        }
    }

    pub(in crate::aggregate) fn is_write(&self) -> bool {
        self.kind().action > Action::Lock
    }

    /// Returns whether this reads or writes exactly one row of the table of `root`.
    pub(in crate::aggregate) fn is_single_row_of(&self, root: RowWriter<'_>) -> bool {
        matches!(self, Self::Rows(rows) if ptr::eq(rows.writer.columns, root.columns) && rows.items.len() == 1)
    }

    /// Returns whether this only reads `row`, which must be from the same table.
    pub(in crate::aggregate) fn only_reads(&self, row: &UntypedRow) -> bool {
        let matches = |item: &Item| item.filter.iter().all(|(column, value)| row.get(*column) == *value);
        !self.is_write() && matches!(self, Self::Rows(rows) if rows.items.iter().all(matches))
    }

    pub(in crate::aggregate) fn skip_trigger_check(&mut self) {
        if let Self::Rows(rows) = self {
            rows.has_triggers = None;
        }
    }

    pub(super) fn len(&self) -> usize {
        match self {
            Self::Rows(rows) => rows.items.len(),
            Self::Children { roots, .. } => roots.len(),
        }
    }

    /// Appends the rows of `other`, which must have the same [`Kind`].
    pub(super) fn merge(&mut self, other: Self) {
        match (self, other) {
            (Self::Rows(rows), Self::Rows(more)) => rows.items.extend(more.items),
            (Self::Children { roots, .. }, Self::Children { roots: more, .. }) => roots.extend(more),
            _ => {}
        }
    }
}
