//! Inserts new children in batches, as far as their hooks allow.
//!
//! A hook may query the table, for example to number its row. SeaORM cannot tell whether an entity has hooks, so they
//! are observed: a `before_save` that awaits anything waits for the earlier rows, and the first row is inserted alone
//! to see whether `after_save` runs SQL.

use std::{collections::HashMap, mem, task::Poll};

use sea_orm::{
    ActiveModelBehavior, ActiveModelTrait, ColumnTrait, ConnectionTrait as _, DbErr, EntityTrait, IntoActiveModel,
    Iterable as _, ModelTrait as _, PrimaryKeyToColumn, QueryFilter as _, QueryTrait as _, Value, sea_query::Expr,
};

use crate::{
    aggregate::{
        hook_connection::HookConnection,
        row::{ColumnOf, Decimals, ModelOf, WriteError, insert_row},
    },
    db::ConnectionRef,
};

const MAX_ROWS: usize = 1_000;
/// SQLite allows 32,766.
const MAX_PARAMETERS: usize = 30_000;
/// Well below MariaDB's default `max_allowed_packet` of 16 MiB.
const MAX_BYTES: usize = 1 << 20;

/// Returns the stored rows in the order of `rows`.
pub(super) async fn insert_all<R>(
    rows: Vec<R>,
    foreign_key: Vec<ColumnOf<R>>,
    tx: ConnectionRef<'_>,
) -> Result<Vec<ModelOf<R>>, WriteError>
where
    R: ActiveModelBehavior + Send + Sync,
    ModelOf<R>: IntoActiveModel<R>,
{
    let before = HookConnection::yielding(tx);
    let after = HookConnection::new(tx);
    let mut batch = Batch { tx, foreign_key, after: &after, rows: Vec::new(), bytes: 0, stored: Vec::new() };
    for row in rows {
        let mut hook = row.before_save(&before, true);
        let row = if let Poll::Ready(result) = futures_util::poll!(&mut hook) {
            result?
        } else {
            batch.flush().await?;
            hook.await?
        };
        before.check_usable().await?;
        batch.push(row).await?;
        if batch.stored.is_empty() || after.was_used() {
            batch.flush().await?;
        }
    }
    batch.flush().await?;
    Ok(batch.stored)
}

struct Batch<'a, R: ActiveModelTrait> {
    tx: ConnectionRef<'a>,
    foreign_key: Vec<ColumnOf<R>>,
    after: &'a HookConnection<'a>,
    /// They all set the same columns, because SeaORM would write `NULL` in place of a default.
    rows: Vec<R>,
    bytes: usize,
    stored: Vec<ModelOf<R>>,
}

impl<R> Batch<'_, R>
where
    R: ActiveModelBehavior + Send + Sync,
    ModelOf<R>: IntoActiveModel<R>,
{
    async fn push(&mut self, row: R) -> Result<(), WriteError> {
        let bytes = size_of_row(&row);
        if !self.accepts(&row, bytes) {
            self.flush().await?;
        }
        self.bytes += bytes;
        self.rows.push(row);
        Ok(())
    }

    fn accepts(&self, row: &R, bytes: usize) -> bool {
        let is_like =
            |other: &R| ColumnOf::<R>::iter().all(|column| row.is_not_set(column) == other.is_not_set(column));
        self.rows.len() < MAX_ROWS.min(MAX_PARAMETERS / ColumnOf::<R>::iter().count())
            && self.bytes + bytes <= MAX_BYTES
            && self.rows.first().is_none_or(is_like)
    }

    async fn flush(&mut self) -> Result<(), WriteError> {
        let rows = mem::take(&mut self.rows);
        self.bytes = 0;
        let decimals: Vec<_> = rows.iter().map(Decimals::of).collect();
        let models = match <[R; 1]>::try_from(rows) {
            Ok([row]) => vec![insert_row(row, self.tx).await?],
            // No database documents the order of `RETURNING`. It is that of `VALUES`, as Django's `bulk_create` assumes.
            Err(rows) if rows.is_empty() || self.tx.support_returning() => {
                R::Entity::insert_many(rows).exec_with_returning(&self.tx).await?
            }
            Err(rows) => insert_and_select(rows, &self.foreign_key, self.tx).await?,
        };
        if models.len() != decimals.len() {
            return Err(DbErr::RecordNotInserted.into());
        }
        for (model, decimals) in models.into_iter().zip(decimals) {
            decimals.check_not_rounded(&model)?;
            self.stored.push(R::after_save(model, self.after, true).await?);
            self.after.check_usable().await?;
        }
        Ok(())
    }
}

/// Inserts `rows` and reads them back with a `SELECT`, because MySQL has no `RETURNING`.
async fn insert_and_select<R: ActiveModelTrait + Send + Sync>(
    rows: Vec<R>,
    foreign_key: &[ColumnOf<R>],
    tx: ConnectionRef<'_>,
) -> Result<Vec<ModelOf<R>>, DbErr> {
    let key: Vec<_> = <R::Entity as EntityTrait>::PrimaryKey::iter().map(PrimaryKeyToColumn::into_column).collect();
    let keys = values_of(&rows, &key);
    let mut parents = values_of(&rows, foreign_key).unwrap_or_default();
    parents.dedup();
    let statement = R::Entity::insert_many(rows).build(tx.get_database_backend());
    let first_id = tx.execute_raw(statement).await?.last_insert_id();
    let Some(keys) = keys else {
        // The generated keys ascend from `first_id`, but concurrent inserts can take keys between them. Those rows
        // belong to other parents, so the filter on the foreign key excludes them.
        let ([column], 1..) = (key.as_slice(), first_id) else { return Err(DbErr::UnpackInsertId) };
        let query = R::Entity::find().filter(is_in(foreign_key, parents)).filter(column.gte(first_id));
        return query.order_by_id_asc().all(&tx).await;
    };
    let mut found = HashMap::new();
    for model in R::Entity::find().filter(is_in(&key, keys.clone())).all(&tx).await? {
        found.insert(model.get_primary_key_value().into_iter().collect::<Vec<_>>(), model);
    }
    let mut models = Vec::new();
    for values in keys {
        models.extend(match found.remove(&values) {
            Some(model) => Some(model),
            // The column has changed the key, for example by dropping nanoseconds.
            None => R::Entity::find().filter(is_in(&key, vec![values])).one(&tx).await?,
        });
    }
    Ok(models)
}

fn values_of<R: ActiveModelTrait>(rows: &[R], columns: &[ColumnOf<R>]) -> Option<Vec<Vec<Value>>> {
    rows.iter().map(|row| columns.iter().map(|&column| row.get(column).into_value()).collect()).collect()
}

fn size_of_row<R: ActiveModelTrait>(row: &R) -> usize {
    let size = |value| match value {
        Value::String(Some(text)) => text.len(),
        Value::Bytes(Some(bytes)) => bytes.len(),
        Value::Json(Some(json)) => json.to_string().len(),
        _ => 8,
    };
    ColumnOf::<R>::iter().filter_map(|column| row.get(column).into_value()).map(size).sum()
}

pub(in crate::aggregate) fn is_in<C: ColumnTrait>(columns: &[C], tuples: Vec<Vec<Value>>) -> Expr {
    let tuples = tuples
        .into_iter()
        .map(|values| Expr::tuple(columns.iter().zip(values).map(|(column, value)| column.save_as(Expr::val(value)))));
    sea_orm::ExprTrait::is_in(Expr::tuple(columns.iter().map(|column| Expr::col(column.as_column_ref()))), tuples)
}
