//! The calls to SeaORM that need an entity's type.
//!
//! An application compiles this file once for each entity, so its functions only convert their arguments and call
//! SeaORM. Everything else works on [`UntypedRow`] and [`ActiveRow`].

use std::{any::Any, fmt::Debug, marker::PhantomData};

use futures_util::future::BoxFuture;
use sea_orm::{
    ActiveModelBehavior, ActiveModelTrait, ActiveValue, ColumnTrait as _, DbBackend, DbErr, EntityName as _,
    EntityTrait, FromQueryResult as _, IntoActiveModel, Iterable as _, PrimaryKeyTrait, QueryResult, QueryTrait as _,
    TryFromU64 as _, TryIntoModel, Value,
    sea_query::{Expr, FromValueTuple as _, IntoValueTuple as _, SelectStatement, TableRef, ValueTuple},
};

use super::{hook_connection::HookConnection, untyped::UntypedRow};
use crate::db::TableId;

type ColumnOf<R> = <<R as ActiveModelTrait>::Entity as EntityTrait>::Column;
type ModelOf<R> = <<R as ActiveModelTrait>::Entity as EntityTrait>::Model;
type RowKey<R> = <<<R as ActiveModelTrait>::Entity as EntityTrait>::PrimaryKey as PrimaryKeyTrait>::ValueType;
type DbFuture<'a, T> = BoxFuture<'a, Result<T, DbErr>>;

/// Returns the entity of the active model `R`.
pub(super) fn entity_of<R>() -> &'static dyn AnyEntity
where
    R: ActiveModelBehavior + TryIntoModel<ModelOf<R>> + PartialEq + Send + Sync + 'static,
    ModelOf<R>: IntoActiveModel<R> + Sync,
{
    &EntityOf::<R>(PhantomData)
}

/// Any entity. Columns are identified by their index in the entity's `Column`.
pub(super) trait AnyEntity: Debug + Send + Sync {
    fn table(&self) -> TableId;
    fn select_by_key(&self, key: ValueTuple) -> SelectStatement;
    fn select_all(&self) -> SelectStatement;
    fn table_ref(&self) -> TableRef;
    /// Converts or casts `value` as a write of `column` would.
    fn save_as(&self, column: usize, value: Expr) -> Expr;
    /// Converts MySQL's last insert ID to a key, if the key's type allows that.
    fn key_from_id(&self, id: u64) -> Option<ValueTuple>;
    /// Returns the expressions of a `RETURNING` clause whose rows [`decode`](Self::decode) can read.
    fn returning(&self, backend: DbBackend) -> Vec<Expr>;
    fn decode(&self, row: &QueryResult) -> Result<UntypedRow, DbErr>;
    /// Returns `row` with every column `Unchanged`.
    fn to_active(&self, row: &UntypedRow) -> Result<ActiveRow, DbErr>;
    fn after_save<'a>(
        &self,
        row: UntypedRow,
        hooks: &'a HookConnection<'_>,
        is_insert: bool,
    ) -> DbFuture<'a, UntypedRow>;
}

impl dyn AnyEntity {
    pub(super) fn decode_all(&self, rows: &[QueryResult]) -> Result<Vec<UntypedRow>, DbErr> {
        rows.iter().map(|row| self.decode(row)).collect()
    }
}

#[derive(derive_more::Debug)]
#[debug("Entity")]
struct EntityOf<R>(PhantomData<R>);

impl<R> AnyEntity for EntityOf<R>
where
    R: ActiveModelBehavior + TryIntoModel<ModelOf<R>> + PartialEq + Send + Sync + 'static,
    ModelOf<R>: IntoActiveModel<R> + Sync,
{
    fn table(&self) -> TableId {
        TableId::of(&R::Entity::default())
    }

    fn select_by_key(&self, key: ValueTuple) -> SelectStatement {
        R::Entity::find_by_id(RowKey::<R>::from_value_tuple(key)).into_query()
    }

    fn select_all(&self) -> SelectStatement {
        R::Entity::find().into_query()
    }

    fn table_ref(&self) -> TableRef {
        R::Entity::default().table_ref()
    }

    fn save_as(&self, column: usize, value: Expr) -> Expr {
        match ColumnOf::<R>::iter().nth(column) {
            Some(column) => column.save_as(value),
            None => value,
        }
    }

    fn key_from_id(&self, id: u64) -> Option<ValueTuple> {
        Some(RowKey::<R>::try_from_u64(id).ok()?.into_value_tuple())
    }

    fn returning(&self, backend: DbBackend) -> Vec<Expr> {
        let mut columns = Vec::new();
        for column in ColumnOf::<R>::iter() {
            columns.push(column.select_as(column.into_returning_expr(backend)));
        }
        columns
    }

    fn decode(&self, row: &QueryResult) -> Result<UntypedRow, DbErr> {
        Ok(UntypedRow::new(ModelOf::<R>::from_query_result(row, "")?))
    }

    fn to_active(&self, row: &UntypedRow) -> Result<ActiveRow, DbErr> {
        Ok(Box::<R>::new(row.model::<ModelOf<R>>()?.clone().into_active_model()))
    }

    fn after_save<'a>(
        &self,
        row: UntypedRow,
        hooks: &'a HookConnection<'_>,
        is_insert: bool,
    ) -> DbFuture<'a, UntypedRow> {
        Box::pin(async move {
            let model = row.model::<ModelOf<R>>()?.clone();
            Ok(UntypedRow::new(R::after_save(model, hooks, is_insert).await?))
        })
    }
}

/// An active model of any entity.
pub(super) type ActiveRow = Box<dyn AnyActiveModel>;

/// A method of `ActiveModelBehavior` that takes and returns the active model.
#[derive(Clone, Copy)]
pub(super) enum Hook {
    BeforeSave { is_insert: bool },
    BeforeDelete,
    AfterDelete,
}

pub(super) trait AnyActiveModel: Any + Send + Sync {
    fn duplicate(&self) -> ActiveRow;
    /// Compares the fields with their own `PartialEq`.
    fn is_equal(&self, other: &ActiveRow) -> bool;
    fn into_model(self: Box<Self>) -> Result<UntypedRow, DbErr>;
    fn key(&self) -> Option<ValueTuple>;
    fn value(&self, column: usize) -> ActiveValue<Value>;
    fn assign(&mut self, column: usize, value: Value) -> Result<(), DbErr>;
    /// Makes the column `Set`, with its current value.
    fn mark_changed(&mut self, column: usize);
    fn omit(&mut self, column: usize);
    fn run_hook<'a>(self: Box<Self>, hook: Hook, hooks: &'a HookConnection<'_>) -> DbFuture<'a, ActiveRow>;
}

impl<R> AnyActiveModel for R
where
    R: ActiveModelBehavior + TryIntoModel<ModelOf<R>> + PartialEq + Send + Sync + 'static,
    ModelOf<R>: IntoActiveModel<R> + Sync,
{
    fn duplicate(&self) -> ActiveRow {
        Box::new(self.clone())
    }

    fn is_equal(&self, other: &ActiveRow) -> bool {
        <dyn Any>::downcast_ref(&**other) == Some(self)
    }

    fn into_model(self: Box<Self>) -> Result<UntypedRow, DbErr> {
        <R as TryIntoModel<ModelOf<R>>>::try_into_model(*self).map(UntypedRow::new)
    }

    fn key(&self) -> Option<ValueTuple> {
        self.get_primary_key_value()
    }

    fn value(&self, column: usize) -> ActiveValue<Value> {
        let Some(column) = ColumnOf::<R>::iter().nth(column) else { return ActiveValue::NotSet };
        self.get(column)
    }

    fn assign(&mut self, column: usize, value: Value) -> Result<(), DbErr> {
        let Some(column) = ColumnOf::<R>::iter().nth(column) else { return Ok(()) };
        self.try_set(column, value)
    }

    fn mark_changed(&mut self, column: usize) {
        if let Some(column) = ColumnOf::<R>::iter().nth(column) {
            self.reset(column);
        }
    }

    fn omit(&mut self, column: usize) {
        if let Some(column) = ColumnOf::<R>::iter().nth(column) {
            self.not_set(column);
        }
    }

    fn run_hook<'a>(self: Box<Self>, hook: Hook, hooks: &'a HookConnection<'_>) -> DbFuture<'a, ActiveRow> {
        Box::pin(async move {
            let call = match hook {
                Hook::BeforeSave { is_insert } => R::before_save(*self, hooks, is_insert),
                Hook::BeforeDelete => R::before_delete(*self, hooks),
                Hook::AfterDelete => R::after_delete(*self, hooks),
            };
            Ok(Box::new(call.await?) as ActiveRow)
        })
    }
}
