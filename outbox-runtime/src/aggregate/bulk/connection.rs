//! The connection on which a save reads and writes the application's rows.

use sea_orm::{ConnectionTrait as _, DbBackend, DbErr, sea_query::ValueTuple};

use super::{
    executor::{Executor, Mode},
    request::{Action, Item, Outcome, Request, Rows},
    seat::Seat,
};
use crate::{
    aggregate::{
        children::relation::Table,
        error::WriteError,
        hook_connection::{Gate, HookConnection},
        row::{Fields, RowWriter, WriteOutcome, no_match_error},
        untyped::{Node, UntypedRow},
    },
    db::ConnectionRef,
};

/// Runs requests at once, or posts them to a seat. It is no `ConnectionTrait`, so that no statement bypasses the seat.
#[derive(Clone, Copy)]
pub(in crate::aggregate) struct RowConnection<'a> {
    executor: Executor<'a>,
    seat: Option<&'a Seat>,
    gate: Option<&'a Gate>,
}

impl<'a> RowConnection<'a> {
    pub(in crate::aggregate) fn new(tx: ConnectionRef<'a>, is_mock: bool) -> Self {
        Self { executor: Executor::new(tx, is_mock), seat: None, gate: None }
    }

    /// `tx` receives no statement.
    pub(in crate::aggregate) fn seated(seat: &'a Seat, tx: ConnectionRef<'a>) -> Self {
        Self { seat: Some(seat), gate: Some(&seat.gate), ..Self::new(tx, false) }
    }

    pub(in crate::aggregate) fn with_gate(self, gate: &'a Gate) -> Self {
        Self { gate: Some(gate), ..self }
    }

    pub(in crate::aggregate) fn is_seated(self) -> bool {
        self.seat.is_some()
    }

    pub(in crate::aggregate) fn backend(self) -> DbBackend {
        self.executor.tx.get_database_backend()
    }

    pub(in crate::aggregate) fn is_mock(self) -> bool {
        self.executor.mode == Mode::Mock
    }

    /// Fails if an insert would lose a value to a `DEFAULT`. The owner of a seat has already checked that.
    pub(in crate::aggregate) async fn check_defaults(self, writer: RowWriter<'_>) -> Result<(), WriteError> {
        if self.is_seated() || self.is_mock() { Ok(()) } else { writer.check_defaults(self.executor.tx).await }
    }

    pub(super) fn hooks(self) -> HookConnection<'a> {
        HookConnection::new(self.executor.tx, self.gate)
    }

    pub(super) async fn run(self, request: Request) -> Result<Vec<Outcome>, WriteError> {
        match self.seat {
            Some(seat) => Ok(seat.post(request).await?),
            None => self.executor.run(request).await,
        }
    }

    /// Locks and returns a row, and checks that it exists and has the `expected` values.
    pub(in crate::aggregate) async fn lock(
        self,
        writer: RowWriter<'static>,
        key: Option<ValueTuple>,
        expected: Fields,
    ) -> Result<UntypedRow, WriteError> {
        let no_match = no_match_error(!expected.is_empty(), false);
        let mut filter = writer.key_fields(key.ok_or(DbErr::UpdateGetPrimaryKey)?);
        filter.extend(expected);
        self.read(writer, filter, Action::Lock).await?.ok_or(no_match)
    }

    /// Returns `outcome` with the changes that were made since its statement.
    pub(in crate::aggregate) async fn read_back(
        self,
        writer: RowWriter<'static>,
        WriteOutcome { stored, mut row, has_side_effects }: WriteOutcome,
        is_new: bool,
    ) -> Result<WriteOutcome, WriteError> {
        // MySQL's snapshot can be older than an unchanged row. Elsewhere, a lock would only need another privilege.
        let action = if !is_new && self.backend() == DbBackend::MySql { Action::Lock } else { Action::Read };
        let current = self.read(writer, writer.key_fields(stored.key()), action).await?;
        let current = current.ok_or(WriteError::NotFound { hook_ran_sql: true })?;
        for column in writer.columns.indices().filter(|&column| current.get(column) != stored.get(column)) {
            row.set(column, current.get(column))?;
        }
        Ok(WriteOutcome { stored: current, row, has_side_effects })
    }

    /// Returns a root's row with its children. `latest` bypasses MySQL's snapshot.
    pub(in crate::aggregate) async fn read_children(
        self,
        table: &'static Table,
        row: UntypedRow,
        latest: bool,
    ) -> Result<Node, WriteError> {
        if !table.is_childless()
            && let Some(Outcome::Tree(node)) =
                self.run(Request::Children { table, latest, roots: vec![row.clone()] }).await?.pop()
        {
            return Ok(node);
        }
        Ok(Node { row, children: Vec::new() })
    }

    async fn read(
        self,
        writer: RowWriter<'static>,
        filter: Fields,
        action: Action,
    ) -> Result<Option<UntypedRow>, WriteError> {
        let items = vec![Item { filter, ..Item::default() }];
        match self.run(Request::Rows(Rows { writer, action, has_triggers: None, items })).await?.pop() {
            Some(Outcome::Row { row, .. }) => Ok(Some(row)),
            _ => Ok(None),
        }
    }
}
