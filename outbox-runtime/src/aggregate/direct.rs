//! Faster writes on PostgreSQL for aggregates with `skip_hooks`, which have no code to run between statements.

use sea_orm::{
    ActiveModelTrait, ColumnTrait as _, ConnectionTrait, DbBackend, DbErr, EntityTrait, FromQueryResult as _,
    Iterable as _, QueryFilter, QueryTrait as _, Statement, Value,
    sea_query::{Query, ReturningClause},
};

use super::{
    root::Aggregate,
    row::{Write, WriteError, has_changes},
};
use crate::{db::ConnectionRef, event::is_stream};

/// PostgreSQL's limit for one statement.
const MAX_PARAMETERS: usize = u16::MAX as usize;

pub(super) fn is_supported<A: Aggregate>(db: &impl ConnectionTrait) -> bool {
    A::__SKIPS_HOOKS && db.get_database_backend() == DbBackend::Postgres
}

/// Returns whether the root's events can be built before its row is written, and appended in the same statement.
pub(super) fn fits_one_statement<A: Aggregate>(root: &A, write: Write) -> bool {
    let (row, state) = root.__parts();
    // The database may normalize other keys, such as `char(n)` or timestamps, and events must use the stored form.
    let is_exact = |value| {
        matches!(value, Value::SmallInt(Some(_)) | Value::Int(Some(_)) | Value::BigInt(Some(_)) | Value::Uuid(Some(_)))
    };
    row.get_primary_key_value().is_some_and(|key| key.into_iter().all(is_exact))
        && (write == Write::Insert || has_changes(row))
        && !state.pending().is_empty()
        && !state.pending().iter().any(super::pending::PendingEvent::needs_row)
        // A stream must be locked before the row.
        && !is_stream(A::SEQUENCE_NAME)
}

/// Returns the statement that writes and returns the row, and whether it checks a version.
pub(super) fn write_statement<A: Aggregate>(root: &A, write: Write) -> Result<(Statement, bool), WriteError> {
    let mut row = root.__parts().0.clone();
    let version_check = A::__advance_version(&mut row, write)?;
    let is_versioned = version_check.is_some();
    let statement = match write {
        Write::Insert => DbBackend::Postgres.build(A::Entity::insert(row).into_query().returning(all_columns::<A>())),
        Write::Update => {
            let update = A::Entity::update(row).validate()?.apply_if(version_check, QueryFilter::filter);
            DbBackend::Postgres.build(update.into_query().returning(all_columns::<A>()))
        }
    };
    Ok((statement, is_versioned))
}

/// Returns whether the rows have values for the same columns. `insert_many` would replace other defaults with `NULL`.
pub(super) fn have_same_columns<'a, R: ActiveModelTrait + 'a>(mut rows: impl Iterator<Item = &'a R>) -> bool {
    let columns = |row: &'a R| <R::Entity as EntityTrait>::Column::iter().map(|column| row.is_not_set(column));
    let Some(first) = rows.next() else { return false };
    columns(first).any(|is_missing| !is_missing) && rows.all(|row| columns(row).eq(columns(first)))
}

/// Inserts rows that [have the same columns](have_same_columns), and returns their models in the same order.
pub(super) async fn insert_all<A: Aggregate>(
    mut rows: Vec<A::Row>,
    tx: ConnectionRef<'_>,
) -> Result<Vec<A::Model>, WriteError> {
    for row in &mut rows {
        A::__advance_version(row, Write::Insert)?;
    }
    let per_statement = MAX_PARAMETERS / <A::Entity as EntityTrait>::Column::iter().count().max(1);
    let (count, mut rows, mut models) = (rows.len(), rows.into_iter(), Vec::new());
    while rows.len() > 0 {
        let insert = A::Entity::insert_many::<A::Row, _>(rows.by_ref().take(per_statement));
        let statement = DbBackend::Postgres.build(insert.into_query().returning(all_columns::<A>()));
        for row in tx.query_all_raw(statement).await? {
            models.push(A::Model::from_query_result(&row, "")?);
        }
    }
    // A trigger can suppress an insert.
    if models.len() == count { Ok(models) } else { Err(DbErr::RecordNotInserted.into()) }
}

/// Converts a stored model to the row that its root holds after a save.
pub(super) fn to_row<A: Aggregate>(model: &A::Model) -> A::Row {
    A::from(model.clone()).__parts().0.clone()
}

fn all_columns<A: Aggregate>() -> ReturningClause {
    let columns = <A::Entity as EntityTrait>::Column::iter();
    Query::returning().exprs(columns.map(|column| column.select_as(column.into_returning_expr(DbBackend::Postgres))))
}
