//! The operations on a child's table that need its entity type.

use std::fmt::Debug;

use futures_util::future::BoxFuture;
use sea_orm::{
    DbBackend, DbErr, EntityTrait, FromQueryResult as _, IntoActiveModel, Iterable as _, QueryFilter as _, QueryResult,
    QueryTrait as _, Statement, Value, sea_query::Expr,
};

use super::insert::{insert_all, is_in};
use crate::{
    aggregate::{
        record::Record,
        row::{Write, WriteError, check_scale, delete_row, diff, new_row, write_row},
    },
    db::ConnectionRef,
};

pub(super) type RowFuture<'a, T = ()> = BoxFuture<'a, Result<T, WriteError>>;

/// Implemented by every entity. An update or delete is a conflict unless the row meets its `condition`.
pub(super) trait Statements: Debug + Send + Sync {
    /// Returns the condition that `columns` have one of the `tuples`.
    fn is_in(&self, columns: &[usize], tuples: Vec<Vec<Value>>) -> Expr;

    fn select(&self, condition: Expr, backend: DbBackend) -> Statement;

    fn decode(&self, rows: &[QueryResult]) -> Result<Vec<Record>, DbErr>;

    fn check_scale(&self, row: &Record, loaded: Option<&Record>) -> Result<(), WriteError>;

    /// Inserts each row without the columns next to it, and returns the stored rows in the same order.
    fn insert<'a>(
        &self,
        rows: Vec<(Record, &'a [usize])>,
        foreign_key: Vec<usize>,
        tx: ConnectionRef<'a>,
    ) -> RowFuture<'a, Vec<Record>>;

    fn update<'a>(
        &self,
        row: &'a Record,
        loaded: &'a Record,
        condition: Expr,
        tx: ConnectionRef<'a>,
    ) -> RowFuture<'a, Record>;

    fn update_without_hooks<'a>(
        &self,
        row: &'a Record,
        loaded: &'a Record,
        condition: Expr,
        tx: ConnectionRef<'a>,
    ) -> RowFuture<'a>;

    fn delete<'a>(&self, row: &'a Record, condition: Expr, tx: ConnectionRef<'a>) -> RowFuture<'a>;
}

impl<E> Statements for E
where
    E: EntityTrait<Model: IntoActiveModel<E::ActiveModel> + Sync, ActiveModel: Send + Sync>,
{
    fn is_in(&self, columns: &[usize], tuples: Vec<Vec<Value>>) -> Expr {
        is_in(&columns_at::<E>(columns), tuples)
    }

    fn select(&self, condition: Expr, backend: DbBackend) -> Statement {
        E::find().filter(condition).build(backend)
    }

    fn decode(&self, rows: &[QueryResult]) -> Result<Vec<Record>, DbErr> {
        rows.iter().map(|row| E::Model::from_query_result(row, "").map(Record::new)).collect()
    }

    fn check_scale(&self, row: &Record, loaded: Option<&Record>) -> Result<(), WriteError> {
        check_scale(&diff::<E::ActiveModel>(row.model()?, loaded.map(Record::model).transpose()?))
    }

    fn insert<'a>(
        &self,
        rows: Vec<(Record, &'a [usize])>,
        foreign_key: Vec<usize>,
        tx: ConnectionRef<'a>,
    ) -> RowFuture<'a, Vec<Record>> {
        let rows: Result<Vec<E::ActiveModel>, DbErr> =
            rows.into_iter().map(|(row, omitted)| Ok(new_row(row.model()?, omitted))).collect();
        Box::pin(async move {
            let models = insert_all(rows?, columns_at::<E>(&foreign_key), tx).await?;
            Ok(models.into_iter().map(Record::new).collect())
        })
    }

    fn update<'a>(
        &self,
        row: &'a Record,
        loaded: &'a Record,
        condition: Expr,
        tx: ConnectionRef<'a>,
    ) -> RowFuture<'a, Record> {
        Box::pin(async move {
            let row = diff::<E::ActiveModel>(row.model()?, Some(loaded.model()?));
            Ok(Record::new(write_row(row, Write::Update, Some(condition), tx).await?))
        })
    }

    fn update_without_hooks<'a>(
        &self,
        row: &'a Record,
        loaded: &'a Record,
        condition: Expr,
        tx: ConnectionRef<'a>,
    ) -> RowFuture<'a> {
        Box::pin(async move {
            let row = diff::<E::ActiveModel>(row.model()?, Some(loaded.model()?));
            match <E as EntityTrait>::update(row).validate()?.filter(condition).exec_without_returning(&tx).await {
                Err(DbErr::RecordNotUpdated) => Err(WriteError::Conflict { hook_ran_sql: false }),
                result => Ok(result.map(drop)?),
            }
        })
    }

    fn delete<'a>(&self, row: &'a Record, condition: Expr, tx: ConnectionRef<'a>) -> RowFuture<'a> {
        Box::pin(async move {
            let row = diff::<E::ActiveModel>(row.model()?, Some(row.model()?));
            delete_row(row, Some(condition), tx).await.map(drop)
        })
    }
}

fn columns_at<E: EntityTrait>(indices: &[usize]) -> Vec<E::Column> {
    indices.iter().filter_map(|&index| E::Column::iter().nth(index)).collect()
}
