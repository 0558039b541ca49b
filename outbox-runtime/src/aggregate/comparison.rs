//! Checks that the copy which a root has loaded still matches the tables.
//!
//! A root keeps the copy that it loaded. A save writes the differences, so that copy must be current. A version proves
//! this, as does a lock in the same `Tx` scope with no other save of the row since. Otherwise the save locks the row
//! and compares it first. It always does so after a read without a lock.
//!
//! Neither proof covers other statements of the same transaction. If there may have been any, the save compares the
//! copy too, because a method may have read any part of it. A condition in the `UPDATE` would be cheaper, but SQL's
//! equality depends on collations, and does not exist for some types.

use sea_orm::DbBackend;

use super::{
    ConnectionKind,
    bulk::connection::RowConnection,
    children::{plan::Plan, relation::Table},
    entity::ActiveRow,
    error::WriteError,
    row::{Fields, RowWriter},
    state::State,
    untyped::Node,
};

/// The reason for which a save compares the loaded copy with the tables.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Comparison {
    None,
    /// The transaction has held the lock since the load, but has run other statements.
    Locked,
    /// The version reveals other saves, but not other statements.
    Versioned,
    /// Neither a lock nor a version protects the copy, so a difference is a conflict.
    Unprotected,
}

impl Comparison {
    pub(super) fn of(state: &State, db: ConnectionKind<'_>) -> Self {
        match db {
            _ if state.may_be_stale(db.as_tx()) => Self::Unprotected,
            ConnectionKind::Pool(_) => Self::None,
            ConnectionKind::Tx(tx) if state.is_last_statement_of(tx) || tx.is_mock() => Self::None,
            ConnectionKind::Tx(tx) if state.is_current_in(tx) => Self::Locked,
            _ => Self::Versioned,
        }
    }
}

/// The copy that a root has loaded, with the changes that its save is about to write.
pub(super) struct LoadedCopy<'a> {
    pub(super) table: &'static Table,
    pub(super) writer: RowWriter<'static>,
    pub(super) loaded: &'a Node,
    pub(super) version_check: Fields,
    pub(super) row: &'a ActiveRow,
    pub(super) plans: &'a [Plan],
}

impl LoadedCopy<'_> {
    /// Fails if the copy is stale. Returns the current rows if it had to lock and read them.
    pub(super) async fn check(
        self,
        comparison: Comparison,
        rows: RowConnection<'_>,
    ) -> Result<Option<Node>, WriteError> {
        let Self { table, writer, loaded, version_check, row: written, plans } = self;
        let is_protected = comparison != Comparison::Unprotected;
        let version_check = if comparison == Comparison::Locked { Vec::new() } else { version_check };
        let row = match rows.lock(writer, written.key(), version_check).await {
            // The write reports these, as it does without a comparison.
            Err(WriteError::NotFound { .. } | WriteError::Conflict { .. }) if is_protected => return Ok(None),
            result => result?,
        };
        let stale = |place, is_child| {
            if is_protected {
                WriteError::Changed { place, is_child }
            } else {
                WriteError::Conflict { hook_ran_sql: false }
            }
        };
        let is_exempt =
            |column| is_protected && writer.columns.generated.contains(&column) && !written.value(column).is_set();
        if let Some(place) = writer.find_changed(&loaded.row, &row, is_exempt) {
            return Err(stale(place, false));
        }
        let current = rows.read_children(table, row, true).await?;
        match Plan::find_changed(plans, &[&current], is_protected) {
            Some(place) => Err(stale(place, rows.backend() != DbBackend::Sqlite)),
            None => Ok(Some(current)),
        }
    }
}
