//! A transaction that knows how it was used, and whether it is still open: it is what hooks are given.

#![allow(clippy::missing_errors_doc, reason = "called by generated code only; the generated methods say it")]

use std::{
    future::Future,
    sync::atomic::{AtomicBool, Ordering},
};

use async_trait::async_trait;
use sea_orm::{ConnectionTrait, DatabaseTransaction, DbBackend, DbErr, ExecResult, QueryResult, Statement};

use super::row::{Hooked, WriteError};
use crate::{db::Open, store::dialect::PROBE};

/// What is written through it is noted, and refused once the transaction is over.
#[derive(Debug)]
pub struct Watched<'t> {
    tx: &'t DatabaseTransaction,
    /// By a query as well: it may be an `INSERT … RETURNING`.
    used: AtomicBool,
    open: Open,
    /// A statement has failed, or may have.
    failed: AtomicBool,
}

impl<'t> Watched<'t> {
    /// Nothing has happened in it yet.
    pub fn new(tx: &'t DatabaseTransaction) -> Self {
        Self { tx, used: AtomicBool::new(false), open: Open::default(), failed: AtomicBool::new(false) }
    }

    pub(super) fn used(&self) -> Hooked {
        Hooked(self.used.load(Ordering::Acquire))
    }

    async fn tx(&self) -> Result<&'t DatabaseTransaction, DbErr> {
        if self.open.look_back(self.tx).await {
            self.failed.store(true, Ordering::Release);
        }
        if self.open.is_gone() {
            let problem = "a statement of a hook failed, and the database has ended the transaction: return the error";
            return Err(DbErr::Custom(problem.into()));
        }
        Ok(self.tx)
    }

    async fn seen<T>(&self, statement: impl Future<Output = Result<T, DbErr>> + Send) -> Result<T, DbErr> {
        self.used.store(true, Ordering::Release);
        let outcome = self.open.during(statement).await;
        if outcome.is_err() {
            self.failed.store(true, Ordering::Release);
            self.open.look(self.tx).await;
        }
        outcome
    }

    /// A hook may have kept the error of a statement to itself. `PostgreSQL` answers COMMIT with success then and stores nothing,
    /// and the others may have ended the transaction.
    pub async fn is_whole(&self) -> Result<(), WriteError> {
        let tx = self.tx().await?;
        if self.failed.load(Ordering::Acquire) && self.get_database_backend() == DbBackend::Postgres {
            tx.execute_unprepared(PROBE).await?;
        }
        Ok(())
    }
}

#[async_trait]
impl ConnectionTrait for Watched<'_> {
    fn get_database_backend(&self) -> DbBackend {
        self.tx.get_database_backend()
    }
    async fn execute_raw(&self, statement: Statement) -> Result<ExecResult, DbErr> {
        self.seen(self.tx().await?.execute_raw(statement)).await
    }
    async fn execute_unprepared(&self, sql: &str) -> Result<ExecResult, DbErr> {
        self.seen(self.tx().await?.execute_unprepared(sql)).await
    }
    async fn query_one_raw(&self, statement: Statement) -> Result<Option<QueryResult>, DbErr> {
        self.seen(self.tx().await?.query_one_raw(statement)).await
    }
    async fn query_all_raw(&self, statement: Statement) -> Result<Vec<QueryResult>, DbErr> {
        self.seen(self.tx().await?.query_all_raw(statement)).await
    }
    fn support_returning(&self) -> bool {
        self.tx.support_returning()
    }
}
