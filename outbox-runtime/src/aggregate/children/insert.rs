//! Inserts new children in batches, as far as their hooks allow.
//!
//! A hook may query the table, for example to number its row. SeaORM cannot tell whether an entity has hooks, so they
//! are observed: a `before_save` that awaits anything waits for the earlier rows, and the first row is inserted alone
//! to see whether `after_save` runs SQL.

use std::{collections::HashMap, mem, task::Poll};

use sea_orm::{
    ConnectionTrait as _, DbErr, Order, Value,
    sea_query::{Expr, Query},
};

use super::relation::Relation;
use crate::{
    aggregate::{
        entity::{ActiveRow, Hook},
        error::WriteError,
        hook_connection::HookConnection,
        row::Decimals,
        untyped::UntypedRow,
    },
    db::ConnectionRef,
};

const MAX_ROWS: usize = 1_000;
/// SQLite allows 32,766.
const MAX_PARAMETERS: usize = 30_000;
/// Well below MariaDB's default `max_allowed_packet` of 16 MiB.
const MAX_BYTES: usize = 1 << 20;

/// Returns the stored rows in the order of `rows`.
pub(super) async fn insert_all(
    relation: &Relation,
    rows: Vec<ActiveRow>,
    tx: ConnectionRef<'_>,
) -> Result<Vec<UntypedRow>, WriteError> {
    let before = HookConnection::yielding(tx);
    let after = HookConnection::new(tx);
    let mut batch = Batch { tx, relation, after: &after, rows: Vec::new(), bytes: 0, stored: Vec::new() };
    for row in rows {
        let mut hook = row.run_hook(Hook::BeforeSave { is_insert: true }, &before);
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

struct Batch<'a> {
    tx: ConnectionRef<'a>,
    relation: &'a Relation,
    after: &'a HookConnection<'a>,
    /// They all set the same columns, because SeaORM would write `NULL` in place of a default.
    rows: Vec<ActiveRow>,
    bytes: usize,
    stored: Vec<UntypedRow>,
}

impl Batch<'_> {
    async fn push(&mut self, row: ActiveRow) -> Result<(), WriteError> {
        let bytes = size_of_row(self.relation, &row);
        if !self.accepts(&row, bytes) {
            self.flush().await?;
        }
        self.bytes += bytes;
        self.rows.push(row);
        Ok(())
    }

    fn accepts(&self, row: &ActiveRow, bytes: usize) -> bool {
        let columns = &self.relation.columns;
        let is_like =
            |other: &ActiveRow| columns.indices().all(|column| row.is_omitted(column) == other.is_omitted(column));
        self.rows.len() < MAX_ROWS.min(MAX_PARAMETERS / columns.names.len())
            && self.bytes + bytes <= MAX_BYTES
            && self.rows.first().is_none_or(is_like)
    }

    async fn flush(&mut self) -> Result<(), WriteError> {
        let Relation { columns, entity, statements, .. } = self.relation;
        let rows = mem::take(&mut self.rows);
        self.bytes = 0;
        let decimals: Vec<_> = rows.iter().map(|row| Decimals::of(columns, row)).collect();
        let models = match <[ActiveRow; 1]>::try_from(rows) {
            Ok([row]) => vec![self.relation.writer().insert_without_hooks(row, self.tx).await?],
            Err(rows) if rows.is_empty() => Vec::new(),
            // No database documents the order of `RETURNING`. It is that of `VALUES`, as Django's `bulk_create` assumes.
            Err(rows) if self.tx.support_returning() => {
                let mut insert = statements.insert(rows)?;
                insert.returning(Query::returning().exprs(entity.returning(self.tx.get_database_backend())));
                entity.decode_all(&self.tx.query_all(&insert).await?)?
            }
            Err(rows) => insert_and_select(self.relation, rows, self.tx).await?,
        };
        if models.len() != decimals.len() {
            return Err(DbErr::RecordNotInserted.into());
        }
        for (model, decimals) in models.into_iter().zip(decimals) {
            decimals.check_not_rounded(&model)?;
            self.stored.push(entity.after_save(model, self.after, true).await?);
            self.after.check_usable().await?;
        }
        Ok(())
    }
}

/// Inserts `rows` and reads them back with a `SELECT`, because MySQL has no `RETURNING`.
async fn insert_and_select(
    relation: &Relation,
    rows: Vec<ActiveRow>,
    tx: ConnectionRef<'_>,
) -> Result<Vec<UntypedRow>, DbErr> {
    let Relation { columns, entity, statements, .. } = relation;
    let foreign_key = relation.foreign_key_columns();
    let keys = values_of(&rows, &columns.key);
    let mut parents = values_of(&rows, &foreign_key).unwrap_or_default();
    parents.dedup();
    let first_id = tx.execute(&statements.insert(rows)?).await?.last_insert_id();
    let Some(keys) = keys else {
        // The generated keys ascend from `first_id`, but concurrent inserts can take keys between them. Those rows
        // belong to other parents, so the filter on the foreign key excludes them.
        let (&[column], 1..) = (columns.key.as_slice(), first_id) else { return Err(DbErr::UnpackInsertId) };
        let column = *columns.names.get(column).ok_or(DbErr::UnpackInsertId)?;
        let mut query = statements.select(statements.is_in(&foreign_key, parents));
        query
            .and_where(sea_orm::ExprTrait::gte(Expr::col((columns.table, column)), first_id))
            .order_by((columns.table, column), Order::Asc);
        return entity.decode_all(&tx.query_all(&query).await?);
    };
    let by_keys = |keys| statements.select(statements.is_in(&columns.key, keys));
    let stored = entity.decode_all(&tx.query_all(&by_keys(keys.clone())).await?)?;
    let mut found = HashMap::new();
    for model in stored {
        found.insert(columns.key.iter().map(|&column| model.get(column)).collect::<Vec<_>>(), model);
    }
    let mut models = Vec::new();
    for values in keys {
        models.extend(match found.remove(&values) {
            Some(model) => Some(model),
            // The column has changed the key, for example by dropping nanoseconds.
            None => tx.query_one(by_keys(vec![values]).limit(1)).await?.map(|row| entity.decode(&row)).transpose()?,
        });
    }
    Ok(models)
}

fn values_of(rows: &[ActiveRow], columns: &[usize]) -> Option<Vec<Vec<Value>>> {
    rows.iter().map(|row| columns.iter().map(|&column| row.value(column).into_value()).collect()).collect()
}

fn size_of_row(relation: &Relation, row: &ActiveRow) -> usize {
    let size = |value| match value {
        Value::String(Some(text)) => text.len(),
        Value::Bytes(Some(bytes)) => bytes.len(),
        Value::Json(Some(json)) => json.to_string().len(),
        _ => 8,
    };
    relation.columns.indices().filter_map(|column| row.value(column).into_value()).map(size).sum()
}
