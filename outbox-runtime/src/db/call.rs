//! Implements SeaORM's `ConnectionTrait` with one method, and without `async_trait`.
//!
//! The trait's methods have bounds on lifetimes, and the compiler cannot share its proofs between such functions. An
//! async block in one of them would prove again that all of sqlx is `Send`, which takes about half a second. They
//! therefore only forward to a function without such bounds.

use sea_orm::{DbBackend, ExecResult, QueryResult, Statement};

use super::executor::{Executor, Reply};

/// A statement, and the method that sends it. `T` is the method's result.
pub(crate) struct Call<T> {
    pub(crate) statement: Statement,
    pub(crate) is_prepared: bool,
    method: fn(&dyn Executor, Statement) -> Reply<'_, T>,
}

impl<T> Call<T> {
    pub(crate) fn send_to(self, db: &dyn Executor) -> Reply<'_, T> {
        (self.method)(db, self.statement)
    }
}

impl Call<ExecResult> {
    pub(crate) fn execute(statement: Statement) -> Self {
        Self { statement, is_prepared: true, method: |db, statement| db.execute_raw(statement) }
    }

    pub(crate) fn unprepared(sql: &str) -> Self {
        Self {
            // Only a prepared statement needs its backend.
            statement: Statement::from_string(DbBackend::Postgres, sql),
            is_prepared: false,
            method: |db, statement| Box::pin(async move { db.execute_unprepared(&statement.sql).await }),
        }
    }
}

impl Call<Option<QueryResult>> {
    pub(crate) fn query_one(statement: Statement) -> Self {
        Self { statement, is_prepared: true, method: |db, statement| db.query_one_raw(statement) }
    }
}

impl Call<Vec<QueryResult>> {
    pub(crate) fn query_all(statement: Statement) -> Self {
        Self { statement, is_prepared: true, method: |db, statement| db.query_all_raw(statement) }
    }
}

/// Defines the methods of `ConnectionTrait` that send SQL. Each passes a [`Call`] to the type's method `send`.
macro_rules! forward_to_send {
    () => {
        $crate::db::forward_to_send!(execute_raw, execute, sea_orm::ExecResult);
        $crate::db::forward_to_send!(query_one_raw, query_one, Option<sea_orm::QueryResult>);
        $crate::db::forward_to_send!(query_all_raw, query_all, Vec<sea_orm::QueryResult>);

        fn execute_unprepared<'s: 'f, 'q: 'f, 'f>(&'s self, sql: &'q str) -> $crate::db::Reply<'f, sea_orm::ExecResult>
        where
            Self: 'f,
        {
            self.send($crate::db::Call::unprepared(sql))
        }
    };
    ($method:ident, $call:ident, $output:ty) => {
        fn $method<'s: 'f, 'f>(&'s self, statement: sea_orm::Statement) -> $crate::db::Reply<'f, $output>
        where
            Self: 'f,
        {
            self.send($crate::db::Call::$call(statement))
        }
    };
}

pub(crate) use forward_to_send;
