//! The statements on several rows of a child's table, which need its entity type. A root does not compile them.

use std::{any::Any, fmt::Debug};

use sea_orm::{
    ColumnTrait, DbErr, EntityTrait, Iterable as _, QueryFilter as _, QueryTrait as _, Value,
    sea_query::{Expr, InsertStatement, SelectStatement},
};

use crate::aggregate::{entity::ActiveRow, untyped::other_entity};

/// Implemented by every entity.
pub(super) trait Statements: Debug + Send + Sync {
    /// Returns the condition that `columns` have one of the `tuples`.
    fn is_in(&self, columns: &[usize], tuples: Vec<Vec<Value>>) -> Expr;
    fn select(&self, condition: Expr) -> SelectStatement;
    fn insert(&self, rows: Vec<ActiveRow>) -> Result<InsertStatement, DbErr>;
}

impl<E: EntityTrait> Statements for E {
    fn is_in(&self, columns: &[usize], tuples: Vec<Vec<Value>>) -> Expr {
        let columns: Vec<_> = columns.iter().filter_map(|&index| E::Column::iter().nth(index)).collect();
        is_in(&columns, tuples)
    }

    fn select(&self, condition: Expr) -> SelectStatement {
        E::find().filter(condition).into_query()
    }

    fn insert(&self, rows: Vec<ActiveRow>) -> Result<InsertStatement, DbErr> {
        let mut typed = Vec::with_capacity(rows.len());
        for row in rows {
            let Ok(row) = <Box<dyn Any>>::downcast::<E::ActiveModel>(row) else { return Err(other_entity()) };
            typed.push(*row);
        }
        Ok(E::insert_many(typed).into_query())
    }
}

pub(in crate::aggregate) fn is_in<C: ColumnTrait>(columns: &[C], tuples: Vec<Vec<Value>>) -> Expr {
    let tuples = tuples
        .into_iter()
        .map(|values| Expr::tuple(columns.iter().zip(values).map(|(column, value)| column.save_as(Expr::val(value)))));
    sea_orm::ExprTrait::is_in(Expr::tuple(columns.iter().map(|column| Expr::col(column.as_column_ref()))), tuples)
}
