//! Divides requests into statements, and decides when rows must be written singly.
//!
//! A statement on several rows chooses their order, which a unique index or a foreign key between the rows may reject.
//! Such statements run in a savepoint. If they fail, each row gets its own statement, in the order of the request. That
//! either succeeds, or reports the same error as a small save.

use std::{collections::HashMap, slice};

use futures_util::future::BoxFuture;
use sea_orm::{ConnectionTrait as _, DbBackend, DbErr, Value};

use super::{
    request::{Action, Item, Outcome, Request, Rows},
    statements::Page,
};
use crate::{
    aggregate::{children::relation::Table, error::WriteError, row::RowWriter, untyped::UntypedRow},
    db::{ConnectionRef, TableId, is_invalid_data},
    store::inbox::tables::{self, Properties},
};

/// Below this number of rows, the query of the catalogue and the savepoint would cost more than they save.
pub(in crate::aggregate) const MIN_ROWS: usize = 8;
/// MySQL's `CASE` takes quadratic time. An insert has none, and can have twice as many rows.
pub(in crate::aggregate) const MAX_ROWS: usize = 512;
/// SQLite allows 32,766.
const MAX_PARAMETERS: usize = 30_000;
/// Well below MariaDB's default `max_allowed_packet` of 16 MiB.
const MAX_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::aggregate) enum Mode {
    Own,
    /// A mock has one result for each update or delete, and none for the catalogue.
    Mock,
    /// The caller has checked the tables, and repeats the requests of a page of roots singly after an error.
    Page {
        has_unique_index: bool,
    },
    /// Like `Page`, for the unrelated calls of a group.
    Shared {
        has_unique_index: bool,
    },
}

/// Runs requests on a transaction.
#[derive(Clone, Copy)]
pub(in crate::aggregate) struct Executor<'a> {
    pub(in crate::aggregate) tx: ConnectionRef<'a>,
    pub(in crate::aggregate) mode: Mode,
}

type Outcomes = Result<Vec<Outcome>, DbErr>;

impl<'a> Executor<'a> {
    pub(in crate::aggregate) fn new(tx: ConnectionRef<'a>, is_mock: bool) -> Self {
        Self { tx, mode: if is_mock { Mode::Mock } else { Mode::Own } }
    }

    /// Merges the requests of different roots, and returns the reply to each.
    pub(in crate::aggregate) async fn run_all(self, requests: Vec<Request>) -> Result<Vec<Vec<Outcome>>, WriteError> {
        let mut replies = vec![Vec::new(); requests.len()];
        let mut merged: Vec<(Request, Vec<(usize, usize)>)> = Vec::new();
        for (index, request) in requests.into_iter().enumerate() {
            let part = (index, request.len());
            match merged.iter_mut().find(|(other, _)| other.kind() == request.kind()) {
                Some((other, parts)) => {
                    other.merge(request);
                    parts.push(part);
                }
                None => merged.push((request, vec![part])),
            }
        }
        merged.sort_by_key(|(request, _)| request.kind().action);
        for (request, parts) in merged {
            let mut outcomes = self.run(request).await?.into_iter();
            for (index, length) in parts {
                if let Some(reply) = replies.get_mut(index) {
                    reply.extend(outcomes.by_ref().take(length));
                }
            }
        }
        Ok(replies)
    }

    pub(super) fn run(self, request: Request) -> BoxFuture<'a, Result<Vec<Outcome>, WriteError>> {
        match request {
            Request::Children { table, latest, roots } => Box::pin(self.read_children(table, roots, latest)),
            Request::Rows(rows) if rows.items.len() == 1 => Box::pin(async move { Ok(self.singly(&rows).await?) }),
            Request::Rows(rows) => Box::pin(async move { Ok(self.run_many(&rows).await?) }),
        }
    }

    async fn read_children(
        self,
        table: &Table,
        roots: Vec<UntypedRow>,
        latest: bool,
    ) -> Result<Vec<Outcome>, WriteError> {
        // MySQL may scan the table for a list of parents, and would then wait for the locks on other children.
        if !latest || self.tx.get_database_backend() != DbBackend::MySql {
            match table.load(roots.clone(), &self.tx, latest).await {
                // A foreign key that matches only by collation cannot be assigned to one of several roots.
                Err(WriteError::Children { .. }) if roots.len() > 1 => {}
                result => return Ok(result?.into_iter().map(Outcome::Tree).collect()),
            }
        }
        let mut nodes = Vec::with_capacity(roots.len());
        for root in roots {
            nodes.push(table.load_one(root, &self.tx, latest).await?);
        }
        Ok(nodes.into_iter().map(Outcome::Tree).collect())
    }

    async fn run_many(self, rows: &Rows) -> Outcomes {
        match (rows.action, self.mode) {
            (Action::Read | Action::Lock | Action::Insert, _) => return self.in_pages(rows, |_| true).await,
            (_, Mode::Page { has_unique_index } | Mode::Shared { has_unique_index }) => {
                return self.together(rows, has_unique_index).await;
            }
            (_, Mode::Own) if rows.items.len() >= MIN_ROWS => {}
            _ => return self.singly(rows).await,
        }
        let Properties { needs_single_rows, has_unique_index, .. } = properties(&[rows.writer], self.tx).await?;
        if needs_single_rows {
            return self.singly(rows).await;
        }
        if rows.action == Action::Update && !has_unique_index {
            return self.together(rows, false).await;
        }
        let savepoint = Savepoint::create(self.tx).await?;
        match self.together(rows, has_unique_index).await {
            // A cascade can delete a row before the statement reaches it.
            Ok(outcomes) if !outcomes.iter().any(Outcome::is_missed) => {
                return savepoint.release().await.map(|()| outcomes);
            }
            Err(error) if !is_invalid_data(&error) => return Err(error),
            _ => savepoint.roll_back().await?,
        }
        self.singly(rows).await
    }

    /// Sends a statement for each item, until one matches no row.
    async fn singly(self, rows: &Rows) -> Outcomes {
        let mut outcomes = Vec::with_capacity(rows.items.len());
        for item in &rows.items {
            outcomes.extend(self.page(rows, slice::from_ref(&item)).run(rows.action).await?);
            if outcomes.last().is_some_and(Outcome::is_missed) {
                break;
            }
        }
        outcomes.resize(rows.items.len(), Outcome::Missed);
        Ok(outcomes)
    }

    /// Updates or deletes the rows in any order.
    async fn together(self, rows: &Rows, has_unique_index: bool) -> Outcomes {
        // A row's move to a spare position is unnecessary if its final update follows.
        let last: HashMap<_, _> = rows.items.iter().map(|item| item.key(rows.writer)).zip(0..).collect();
        let mut is_needed = vec![false; rows.items.len()];
        let mut vacated = Vec::new();
        for ((item, index), is_needed) in rows.items.iter().zip(0_usize..).zip(&mut is_needed) {
            *is_needed = item.needs_row || last.get(&item.key(rows.writer)) == Some(&index);
            if let Some(spare) = item.spare.as_ref().filter(|_| has_unique_index && *is_needed) {
                vacated.push(Item { filter: item.filter.clone(), values: vec![spare.clone()], ..Item::default() });
            }
        }
        // Every database checks a unique index row by row, so even shifting all positions by one would violate it.
        self.in_pages(&Rows { items: vacated, has_triggers: None, ..*rows }, |_| true).await?;
        self.in_pages(rows, |index| is_needed.get(index) == Some(&true)).await
    }

    /// Sends a statement for each page of the items whose index is selected.
    async fn in_pages(self, rows: &Rows, is_selected: impl Fn(usize) -> bool) -> Outcomes {
        let mut outcomes = vec![Outcome::Matched; rows.items.len()];
        for OpenPage { indices, items, .. } in paginate(rows, &is_selected) {
            for (index, outcome) in indices.into_iter().zip(self.page(rows, &items).run(rows.action).await?) {
                if let Some(slot) = outcomes.get_mut(index) {
                    *slot = outcome;
                }
            }
        }
        Ok(outcomes)
    }

    fn page<'p>(self, rows: &'p Rows, items: &'p [&'p Item]) -> Page<'p>
    where
        'a: 'p,
    {
        let is_shared = matches!(self.mode, Mode::Shared { .. });
        Page { writer: rows.writer, items, has_triggers: rows.has_triggers.as_ref(), is_shared, tx: self.tx }
    }
}

/// Queries the properties that any of these tables has.
pub(in crate::aggregate) async fn properties(
    writers: &[RowWriter<'_>],
    tx: ConnectionRef<'_>,
) -> Result<Properties, DbErr> {
    let mut found = Properties::default();
    for writer in writers {
        let TableId { schema, name } = writer.entity.table();
        let key = writer.columns.primary.first().map_or("", |&column| writer.name(column));
        tables::Table { schema, name: name.to_owned() }.add_properties(key, &mut found, &tx).await?;
    }
    Ok(found)
}

#[derive(Default)]
struct OpenPage<'a> {
    indices: Vec<usize>,
    items: Vec<&'a Item>,
    bytes: usize,
}

/// Puts items with the same columns into pages. Inserts keep their order, which their generated keys follow.
fn paginate<'a>(rows: &'a Rows, is_selected: &dyn Fn(usize) -> bool) -> Vec<OpenPage<'a>> {
    let limit = if rows.action == Action::Insert { 2 * MAX_ROWS } else { MAX_ROWS };
    let mut pages = Vec::new();
    let mut latest = HashMap::new();
    for (index, item) in rows.items.iter().enumerate().filter(|(index, _)| is_selected(*index)) {
        let fields = || item.filter.iter().chain(&item.values);
        let shape = (item.filter.len(), fields().map(|(column, _)| *column).collect::<Vec<_>>());
        let bytes: usize = fields().map(|(_, value)| size_of_value(value)).sum();
        // MySQL repeats the key for each column. A row of only defaults has no form for several rows.
        let parameters = (item.values.len() + 2) * (item.filter.len() + 1);
        let max_rows = if shape.1.is_empty() { 1 } else { 1 << (MAX_PARAMETERS / parameters).clamp(1, limit).ilog2() };
        let count = pages.len();
        let number = latest.entry(shape).or_insert(count);
        let has_room = |page: &OpenPage<'_>| page.items.len() < max_rows && page.bytes + bytes <= MAX_BYTES;
        if !pages.get(*number).is_some_and(has_room) || (rows.action == Action::Insert && *number + 1 < count) {
            *number = count;
            pages.push(OpenPage::default());
        }
        if let Some(page) = pages.get_mut(*number) {
            page.indices.push(index);
            page.items.push(item);
            page.bytes += bytes;
        }
    }
    pages
}

fn size_of_value(value: &Value) -> usize {
    match value {
        Value::String(Some(text)) => text.len(),
        Value::Bytes(Some(bytes)) => bytes.len(),
        Value::Json(Some(json)) => json.to_string().len(),
        _ => 8,
    }
}

/// Needs no rollback on drop, because a save that is cancelled or fails cannot be committed.
pub(in crate::aggregate) struct Savepoint<'a>(ConnectionRef<'a>);

impl<'a> Savepoint<'a> {
    pub(in crate::aggregate) async fn create(tx: ConnectionRef<'a>) -> Result<Self, DbErr> {
        tx.execute_unprepared("SAVEPOINT outbox_rows").await.map(|_| Self(tx))
    }

    pub(in crate::aggregate) async fn release(self) -> Result<(), DbErr> {
        self.0.execute_unprepared("RELEASE SAVEPOINT outbox_rows").await.map(drop)
    }

    pub(in crate::aggregate) async fn roll_back(self) -> Result<(), DbErr> {
        self.0.execute_unprepared("ROLLBACK TO SAVEPOINT outbox_rows").await?;
        self.release().await
    }
}
