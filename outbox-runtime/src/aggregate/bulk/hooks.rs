//! Writes rows together with their entity's hooks, in batches as far as the hooks allow.
//!
//! This mirrors the methods of `ActiveModelTrait`, but checks the version or the parent, and tells a missing row from a
//! hook's error. A hook may query the table, for example to number its row. SeaORM cannot tell whether an entity has
//! hooks, so they are observed: one that precedes the write and awaits anything waits for the earlier rows, and the
//! first row is written alone to see whether the hook after it runs SQL.

use std::{mem, task::Poll};

use futures_util::future::BoxFuture;
use sea_orm::{DbErr, Value, sea_query::Expr};

use super::{
    connection::RowConnection,
    executor::MIN_ROWS,
    request::{Action, Item, Outcome, Request, Rows},
};
use crate::aggregate::{
    entity::{ActiveRow, Hook},
    error::WriteError,
    row::{Decimals, Fields, RowWriter, WriteOutcome, no_match_error},
};

/// The insert, update or delete of one row.
pub(in crate::aggregate) struct RowWrite {
    pub(in crate::aggregate) row: ActiveRow,
    /// The version or the foreign key that the stored row must still have.
    pub(in crate::aggregate) expected: Fields,
    pub(in crate::aggregate) runs_hooks: bool,
    /// See [`Item::spare`].
    pub(in crate::aggregate) spare: Option<(usize, Value)>,
}

impl RowWrite {
    pub(in crate::aggregate) fn new(row: ActiveRow, expected: Fields) -> Self {
        Self { row, expected, runs_hooks: true, spare: None }
    }

    pub(in crate::aggregate) fn without_hooks(self) -> Self {
        Self { runs_hooks: false, ..self }
    }
}

/// Inserts or updates a root's row. `has_triggers` is from [`TableId::has_triggers`](crate::db::TableId::has_triggers).
pub(in crate::aggregate) async fn write_one(
    writer: RowWriter<'static>,
    action: Action,
    write: RowWrite,
    has_triggers: Option<Expr>,
    rows: RowConnection<'_>,
) -> Result<WriteOutcome, WriteError> {
    let batch = Batch { has_triggers, ..Batch::new(writer, action, rows) };
    Ok(batch.write_all(vec![write]).await?.pop().ok_or(DbErr::RecordNotInserted)?)
}

/// Applies `action` to each row. Returns the outcomes of the inserts or updates with hooks, in order.
pub(in crate::aggregate) fn write_all<'a>(
    writer: RowWriter<'static>,
    action: Action,
    changes: Vec<RowWrite>,
    rows: RowConnection<'a>,
) -> BoxFuture<'a, Result<Vec<WriteOutcome>, WriteError>> {
    Batch::new(writer, action, rows).write_all(changes)
}

/// Whether the hooks that follow a write send SQL.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LaterHooks {
    Unknown,
    Silent,
    RunSql,
}

struct Batch<'a> {
    writer: RowWriter<'static>,
    action: Action,
    has_triggers: Option<Expr>,
    rows: RowConnection<'a>,
    later_hooks: LaterHooks,
    items: Vec<Item>,
    waiting: Vec<Waiting>,
    outcomes: Vec<WriteOutcome>,
}

/// The work that follows the statement of an item.
struct Waiting {
    /// `None` if no hooks run.
    row: Option<ActiveRow>,
    decimals: Decimals,
    is_checked: bool,
    hook_ran_sql: bool,
}

impl<'a> Batch<'a> {
    fn new(writer: RowWriter<'static>, action: Action, rows: RowConnection<'a>) -> Self {
        // On a seat, no hook can send SQL.
        let later_hooks = if rows.is_seated() { LaterHooks::Silent } else { LaterHooks::Unknown };
        let (items, waiting, outcomes) = Default::default();
        Self { writer, action, has_triggers: None, rows, later_hooks, items, waiting, outcomes }
    }

    fn write_all(mut self, writes: Vec<RowWrite>) -> BoxFuture<'a, Result<Vec<WriteOutcome>, WriteError>> {
        Box::pin(async move {
            let is_batched = self.action == Action::Insert || writes.len() >= MIN_ROWS || self.rows.is_seated();
            for write in writes {
                self.push(write).await?;
                if !is_batched || self.later_hooks != LaterHooks::Silent {
                    self.flush(self.action).await?;
                }
            }
            self.flush(self.action).await?;
            Ok(self.outcomes)
        })
    }

    /// Runs the hook that precedes the write, and queues the statement.
    async fn push(&mut self, RowWrite { mut row, expected, runs_hooks, spare }: RowWrite) -> Result<(), WriteError> {
        let (writer, action) = (self.writer, self.action);
        let key = row.key().filter(|_| action != Action::Insert);
        let hooks = self.rows.hooks().yielding(!self.items.is_empty());
        if runs_hooks {
            let is_insert = action == Action::Insert;
            let hook = if action == Action::Delete { Hook::BeforeDelete } else { Hook::BeforeSave { is_insert } };
            let mut hook = row.run_hook(hook, &hooks);
            row = if let Poll::Ready(result) = futures_util::poll!(&mut hook) {
                result?
            } else {
                self.flush(action).await?;
                hook.await?
            };
            hooks.check_usable().await?;
            if !is_insert && row.key() != key {
                return Err(WriteError::KeyChanged);
            }
        }
        let mut item = Item { needs_row: runs_hooks, spare, ..Item::default() };
        if action != Action::Insert {
            item.filter = writer.key_fields(key.ok_or(DbErr::UpdateGetPrimaryKey)?);
        }
        if action != Action::Delete {
            item.values = writer.written_fields(&row, action == Action::Insert);
        }
        let is_unchanged = action == Action::Update && item.values.is_empty();
        if is_unchanged && !runs_hooks {
            return Ok(());
        }
        let (decimals, is_checked) = (writer.exact_decimals(&row), !expected.is_empty());
        let waiting = Waiting { row: runs_hooks.then_some(row), decimals, is_checked, hook_ran_sql: hooks.was_used() };
        if is_unchanged {
            self.flush(action).await?;
        } else {
            item.filter.extend(expected);
        }
        self.items.push(item);
        self.waiting.push(waiting);
        // Without a lock, another transaction could delete an unchanged row before the events are stored.
        if is_unchanged { self.flush(Action::Lock).await } else { Ok(()) }
    }

    /// Sends the queued statements, and runs the hooks that follow them.
    fn flush(&mut self, action: Action) -> BoxFuture<'_, Result<(), WriteError>> {
        Box::pin(async move {
            if self.items.is_empty() {
                return Ok(());
            }
            let (writer, has_triggers) = (self.writer, self.has_triggers.clone());
            let request = Request::Rows(Rows { writer, action, has_triggers, items: mem::take(&mut self.items) });
            let outcomes = self.rows.run(request).await?;
            for (outcome, waiting) in outcomes.into_iter().zip(mem::take(&mut self.waiting)) {
                self.finish(outcome, waiting).await?;
            }
            Ok(())
        })
    }

    async fn finish(&mut self, outcome: Outcome, waiting: Waiting) -> Result<(), WriteError> {
        let Waiting { row, decimals, is_checked, hook_ran_sql } = waiting;
        if outcome.is_missed() {
            return Err(no_match_error(is_checked, hook_ran_sql));
        }
        let Some(given) = row else { return Ok(()) };
        let hooks = self.rows.hooks();
        if let Outcome::Row { row: stored, has_triggers } = outcome {
            decimals.check_not_rounded(&stored)?;
            let is_insert = self.action == Action::Insert;
            let row = self.writer.entity.after_save(stored.clone(), &hooks, is_insert).await?;
            if !is_insert && row.key() != stored.key() {
                return Err(WriteError::KeyChanged);
            }
            let has_side_effects = has_triggers || hook_ran_sql || hooks.was_used();
            self.outcomes.push(WriteOutcome { stored, row, has_side_effects });
        } else {
            given.run_hook(Hook::AfterDelete, &hooks).await?;
        }
        hooks.check_usable().await?;
        if self.later_hooks != LaterHooks::RunSql {
            self.later_hooks = if hooks.was_used() { LaterHooks::RunSql } else { LaterHooks::Silent };
        }
        Ok(())
    }
}
