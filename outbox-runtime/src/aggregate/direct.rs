//! Faster writes on PostgreSQL for aggregates with `skip_hooks`, which have no code to run between statements.

use sea_orm::{
    ActiveModelTrait, ColumnTrait as _, ConnectionTrait, DbBackend, DbErr, EntityTrait, FromQueryResult as _,
    Iterable as _, PrimaryKeyToColumn, QueryFilter, QueryTrait as _, Statement, Value,
    sea_query::{Expr, ExprTrait as _, Query, ValueTuple},
};

use super::{
    change::Change,
    root::{Aggregate, RootState},
    row::{Write, WriteError, has_changes},
};
use crate::{db::ConnectionRef, event::is_shared_sequence};

/// PostgreSQL's limit for one statement.
const MAX_PARAMETERS: usize = u16::MAX as usize;

/// The text in the database error of a statement whose row was stored under another key than its events.
const KEY_CHANGED: &str = "a trigger changed the key; leave it `NotSet` in a draft or remove `skip_hooks`";

pub(super) fn is_supported<A: Aggregate>(db: &impl ConnectionTrait) -> bool {
    A::__SKIPS_HOOKS && db.get_database_backend() == DbBackend::Postgres
}

/// Returns whether the root's events can be built before its row is written, and appended in the same statement.
pub(super) fn fits_one_statement<A: Aggregate>(change: &Change<A>, state: &RootState<A>) -> bool {
    let row = &change.row;
    // The database may normalize other keys, such as `char(n)` or timestamps, and events must use the stored form.
    let is_exact = |value| {
        matches!(value, Value::SmallInt(Some(_)) | Value::Int(Some(_)) | Value::BigInt(Some(_)) | Value::Uuid(Some(_)))
    };
    row.get_primary_key_value().is_some_and(|key| key.into_iter().all(is_exact))
        && !change.may_be_stale
        && (change.kind() == Write::Insert || has_changes(row))
        && state.timers().is_empty()
        && !state.pending().is_empty()
        && !state.pending().iter().any(super::pending::PendingEvent::needs_row)
        // A shared sequence must be locked before the row.
        && !is_shared_sequence(A::SEQUENCE_NAME)
}

/// Returns the statement that writes and returns the row, and whether it checks a version.
///
/// The statement fails with [`KEY_CHANGED`] unless the stored row has `key`.
pub(super) fn write_statement<A: Aggregate>(
    mut row: A::Row,
    write: Write,
    key: ValueTuple,
) -> Result<(Statement, bool), WriteError> {
    let key_columns = <A::Entity as EntityTrait>::PrimaryKey::iter().map(PrimaryKeyToColumn::into_column);
    let has_key =
        key_columns.zip(key).fold(Expr::Constant(true.into()), |all, (column, value)| all.and(column.eq(value)));
    // The statement may commit by itself, so the server must raise the error. A failing cast does that in plain SQL.
    let check = format!("CAST(CASE WHEN $1 THEN NULL ELSE '{KEY_CHANGED}' END AS integer) AS outbox_key_check");
    let returning = Query::returning().exprs(all_columns::<A>().chain([Expr::cust_with_expr(check, has_key)]));
    let version_check = A::__advance_version(&mut row, write)?;
    let is_versioned = version_check.is_some();
    let statement = match write {
        Write::Insert => DbBackend::Postgres.build(A::Entity::insert(row).into_query().returning(returning)),
        Write::Update => {
            let update = A::Entity::update(row).validate()?.apply_if(version_check, QueryFilter::filter);
            DbBackend::Postgres.build(update.into_query().returning(returning))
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
        let statement =
            DbBackend::Postgres.build(insert.into_query().returning(Query::returning().exprs(all_columns::<A>())));
        for row in tx.query_all_raw(statement).await? {
            models.push(A::Model::from_query_result(&row, "")?);
        }
    }
    // A trigger can suppress an insert.
    if models.len() == count { Ok(models) } else { Err(DbErr::RecordNotInserted.into()) }
}

fn all_columns<A: Aggregate>() -> impl Iterator<Item = Expr> {
    let columns = <A::Entity as EntityTrait>::Column::iter();
    columns.map(|column| column.select_as(column.into_returning_expr(DbBackend::Postgres)))
}
