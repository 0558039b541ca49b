//! Finds the writes to the columns in `changes(…)` that have stored no change event. Only a `TestService` does this.
//!
//! Such a write bypasses the library, so only its result can be observed. Each check therefore reads the tables. Starting
//! from the rows of the last check, each recorded write must begin where the previous one has ended, and the last must
//! end at the current row.
//!
//! The rows of a write come from the journal, because its event may lack values. The log shows whether it has committed.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    fmt, ptr,
};

use futures_util::future::BoxFuture;
use sea_orm::{ConnectionTrait as _, DatabaseConnection};
use uuid::Uuid;

use super::{diff::Transition, event::ChangeKind};
use crate::{
    aggregate::{
        children::relation::{Table, tracked_tables},
        key,
        missing_events::{Journal, RecordedChange},
        untyped::UntypedRow,
    },
    db::{StoreError, may_be_missing_table},
    store::{
        row_security::Restriction,
        stepping::{self, LoggedChange},
    },
};

/// The rows of a table by their aggregate IDs.
type Rows = BTreeMap<String, UntypedRow>;

/// The state of each database at the last check.
#[derive(Default)]
pub(crate) struct Snapshots(Vec<Snapshot>);

#[derive(Default)]
struct Snapshot {
    events: HashSet<Uuid>,
    /// By the position in [`tracked_tables`]. Lacks the tables that could not be read.
    tables: HashMap<usize, Rows>,
}

impl Snapshots {
    /// Returns the unexplained writes since the last call, which must have had the same `databases`. The first call
    /// finds none.
    pub(crate) fn refresh<'a>(
        &'a mut self,
        journal: &'a Journal,
        databases: Vec<&'a DatabaseConnection>,
    ) -> BoxFuture<'a, Result<Vec<UnexplainedWrite>, StoreError>> {
        Box::pin(async move {
            let mut found = Vec::new();
            if tracked_tables().next().is_some() {
                self.0.resize_with(databases.len(), Snapshot::default);
                for (snapshot, db) in self.0.iter_mut().zip(databases) {
                    found.extend(snapshot.refresh(journal, db).await?);
                }
            }
            Ok(found)
        })
    }
}

impl Snapshot {
    async fn refresh(
        &mut self,
        journal: &Journal,
        db: &DatabaseConnection,
    ) -> Result<Vec<UnexplainedWrite>, StoreError> {
        let Some(mut events) = StoreError::unless_denied(stepping::changes(db).await)? else { return Ok(Vec::new()) };
        events.retain(|event| self.events.insert(event.event_id));
        let new_ids: HashSet<_> = events.iter().map(|event| event.event_id).collect();
        let mut writes = journal.changes();
        writes.retain(|write| new_ids.contains(&write.event_id));
        let mut found = Vec::new();
        for (index, table) in tracked_tables().collect::<Vec<_>>().into_iter().enumerate() {
            let last = self.tables.remove(&index);
            let Some(current) = read(table, db).await? else { continue };
            found.extend(last.into_iter().flat_map(|last| compare(table, last, &writes, &events, &current)));
            self.tables.insert(index, current);
        }
        Ok(found)
    }
}

/// Returns `None` if the test cannot read all rows. A table that does not exist yet has none.
async fn read(table: &Table, db: &DatabaseConnection) -> Result<Option<Rows>, StoreError> {
    let id = table.entity.table();
    if !Restriction::on_updates(db, id.schema.as_deref(), id.name).await?.is_empty() {
        return Ok(None);
    }
    let rows = match db.query_all(&table.entity.select_all()).await {
        Err(error) if may_be_missing_table(&error) => return Ok(Some(Rows::new())),
        result => result.and_then(|rows| table.entity.decode_all(&rows)),
    };
    let with_id = |row: UntypedRow| Some((key::encode(table.aggregate, row.key()).ok()?, row));
    Ok(rows.ok().map(|rows| rows.into_iter().filter_map(with_id).collect()))
}

/// Applies `writes` to the `expected` rows, and compares the result with the `current` ones.
fn compare(
    table: &'static Table,
    mut expected: Rows,
    writes: &[RecordedChange],
    events: &[LoggedChange],
    current: &Rows,
) -> Vec<UnexplainedWrite> {
    let mut found = Vec::new();
    let mut check = |id: &str, before: Option<UntypedRow>, after: Option<&UntypedRow>| {
        let transition = Transition { before, after: after.cloned() };
        let columns: Vec<_> = transition.differences(table).iter().map(|(column, _)| column.name).collect();
        if let Some(kind) = transition.kind().filter(|_| !columns.is_empty()) {
            found.push(UnexplainedWrite { table, id: id.to_owned(), kind, columns });
        }
    };
    let mut recorded = HashSet::new();
    for RecordedChange { event_id, id, transition, .. } in writes.iter().filter(|write| ptr::eq(write.table, table)) {
        recorded.insert(event_id);
        check(id, expected.remove(id), transition.before.as_ref());
        expected.extend(transition.after.clone().map(|row| (id.clone(), row)));
    }
    let ids: BTreeSet<_> = expected.keys().chain(current.keys()).collect();
    for id in ids {
        check(id, expected.get(id).cloned(), current.get(id));
    }
    // Another process or runtime has stored these events, or another root with the same name.
    let unknown =
        events.iter().filter(|event| event.aggregate_type == table.aggregate && !recorded.contains(&event.event_id));
    let excused: HashSet<_> = unknown.map(|event| &event.aggregate_id).collect();
    found.retain(|write| !excused.contains(&write.id));
    found
}

/// A change of a row that is missing from its change events.
pub(crate) struct UnexplainedWrite {
    table: &'static Table,
    id: String,
    kind: ChangeKind,
    columns: Vec<&'static str>,
}

impl fmt::Display for UnexplainedWrite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { table: Table { aggregate, name, .. }, id, kind, columns } = self;
        write!(f, "`{aggregate}` {id} was {kind} in table `{name}`")?;
        if *kind == ChangeKind::Updated { write!(f, ", which changed `{}`", columns.join("`, `")) } else { Ok(()) }
    }
}
