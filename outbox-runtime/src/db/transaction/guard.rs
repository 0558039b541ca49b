//! A transaction of ours, from its beginning to its end.

use std::{
    ops::Deref,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use async_trait::async_trait;
use futures_util::{FutureExt as _, future::BoxFuture};
use sea_orm::{
    ConnectionTrait, DatabaseConnection, DatabaseTransaction, DbBackend, DbErr, ExecResult, QueryResult,
    SqliteTransactionMode, Statement, TransactionOptions, TransactionTrait as _,
};
use tokio::runtime::Handle;

use crate::{
    db::{TxError, autocommit},
    store::{
        dialect,
        dialect::{Dialect, LEVEL},
    },
};

/// Ends by [`commit`](Self::commit) or [`rollback`](Self::rollback); dropped, it is rolled back.
#[derive(Debug)]
pub(crate) struct TransactionGuard {
    /// The only one if this is a savepoint.
    tx: Arc<DatabaseTransaction>,
    // Behind the other, so that it is dropped after it.
    root: Arc<Root>,
}

/// A transaction with all savepoints in it: it ends when the last of them does, since they are of one connection.
///
/// On `SQLite` the driver counts what is open, and takes for ended only what it has ended without an error. But `SQLite` ends a
/// transaction by itself, when its disk is full for instance: the driver's ROLLBACK fails then, and from there on each new
/// transaction on that connection is a savepoint in one that nobody commits. So those are ended by statements of ours, after which
/// the driver is given something to end.
#[derive(Debug)]
struct Root {
    tx: Option<Arc<DatabaseTransaction>>,
    is_counted: bool,
}

impl Root {
    fn take(mut self) -> Result<(DatabaseTransaction, bool), DbErr> {
        let tx = self.tx.take().and_then(Arc::into_inner);
        Ok((tx.ok_or_else(|| DbErr::Custom("the transaction is still in use".into()))?, self.is_counted))
    }
}

impl Drop for Root {
    fn drop(&mut self) {
        if self.is_counted
            && let Some(tx) = self.tx.take().and_then(Arc::into_inner)
            && let Ok(runtime) = Handle::try_current()
        {
            let mut undone = Box::pin(undo(tx));
            // At once, as far as that goes without waiting: others may want to write before this runtime goes on.
            if (&mut undone).now_or_never().is_none() {
                runtime.spawn(undone);
            }
        }
    }
}

/// Opens a transaction. A `begin` that is dropped half-way can leave a pooled `PostgreSQL` connection inside a transaction that nobody
/// ends (sqlx issue 4385), so this one comes to its end in any case.
pub(crate) async fn begin(db: &DatabaseConnection, options: TransactionOptions) -> Result<TransactionGuard, TxError> {
    let mut options = options;
    if db.get_database_backend() == DbBackend::Sqlite && options.sqlite_transaction_mode.is_none() {
        // A deferred transaction that reads first cannot be upgraded once somebody else has written.
        options.sqlite_transaction_mode = Some(SqliteTransactionMode::Immediate);
    }
    let db = db.clone();
    let open = async move {
        if !autocommit::is_behind_pooler(&db) {
            return db.begin_with_options(options).await.map(TransactionGuard::new);
        }
        // The driver would prepare the statement that sets them.
        let characteristics = dialect::characteristics(options.isolation_level.take(), options.access_mode.take());
        let tx = db.begin_with_options(options).await?;
        tx.execute_unprepared(&characteristics).await?;
        Ok(TransactionGuard::new(tx))
    };
    to_its_end(open).await.map_err(TxError::Begin)
}

impl TransactionGuard {
    fn new(tx: DatabaseTransaction) -> Self {
        let (is_counted, tx) = (tx.get_database_backend() == DbBackend::Sqlite, Arc::new(tx));
        Self { root: Arc::new(Root { tx: Some(Arc::clone(&tx)), is_counted }), tx }
    }

    /// A savepoint in this one.
    pub(crate) fn savepoint(&self, tx: DatabaseTransaction) -> Self {
        Self { tx: Arc::new(tx), root: Arc::clone(&self.root) }
    }

    pub(crate) async fn commit(self) -> Result<(), DbErr> {
        let Self { tx, root } = self;
        if let Some(savepoint) = Arc::into_inner(tx) {
            return savepoint.commit().await;
        }
        let root = Arc::into_inner(root).ok_or_else(|| DbErr::Custom("a savepoint is open".into()))?;
        let (tx, is_counted) = root.take()?;
        if !is_counted {
            return tx.commit().await;
        }
        to_its_end(async move {
            let committed = tx.execute_unprepared("COMMIT").await.map(drop);
            if committed.is_ok() {
                aside(level(tx)).await;
            } else {
                undo(tx).await;
            }
            committed
        })
        .await
    }

    /// Where a savepoint is left over, this waits for its end.
    pub(crate) async fn rollback(self) -> Result<(), DbErr> {
        let Self { tx, root } = self;
        if let Some(savepoint) = Arc::into_inner(tx) {
            return savepoint.rollback().await;
        }
        let Some(root) = Arc::into_inner(root) else { return Ok(()) };
        let (tx, is_counted) = root.take()?;
        if !is_counted {
            return tx.rollback().await;
        }
        to_its_end(async move {
            undo(tx).await;
            Ok(())
        })
        .await
    }
}

/// Rolls back on `SQLite`, whatever is left.
async fn undo(tx: DatabaseTransaction) {
    // Refused where nothing is open.
    let _ = tx.execute_unprepared("ROLLBACK").await;
    // After a savepoint that was dropped while it was being opened the driver has undone one too many, and counts none. Then it says
    // BEGIN for the next one, which is refused within another.
    aside(async move {
        let _ = tx.execute_unprepared("BEGIN").await;
        level(tx).await;
    })
    .await;
}

/// Nothing is to stay open on this `SQLite` connection, and the driver counts one transaction, or none. Or more, if `SQLite` has ended some of the
/// user's own: then it ends a savepoint, which has to be there and to be the outermost, so that nothing stays open.
async fn level(tx: DatabaseTransaction) {
    if let Err(error) = end_counted(tx).await {
        crate::telemetry::detail!(%error, "the driver counts no transaction, or still one that is over");
    }
}

async fn end_counted(tx: DatabaseTransaction) -> Result<(), DbErr> {
    let mut counted = count(&tx).await?;
    if counted > 1 {
        tx.execute_unprepared("ROLLBACK").await?;
        // The driver undoes one too many when it is dropped while it opens one.
        for outer in (1..counted).rev() {
            tx.execute_unprepared(&format!("{LEVEL}{outer}")).await?;
            while let Some(opened) = tx.begin().now_or_never() {
                opened?.rollback().await?;
            }
            tx.execute_unprepared("ROLLBACK").await?;
        }
        counted = count(&tx).await?;
    }
    if counted > 1 {
        tx.execute_unprepared("ROLLBACK").await?;
        tx.execute_unprepared(&format!("{LEVEL}{}", counted - 1)).await?;
    }
    tx.commit().await
}

/// How many the driver counts, which is the number of its next savepoint. What that opens stays open.
async fn count(tx: &DatabaseTransaction) -> Result<u32, DbErr> {
    const MOST: u32 = 100_000;
    let savepoint = match tx.begin().await {
        Ok(savepoint) => savepoint,
        Err(error) => {
            tx.execute_unprepared("ROLLBACK").await?;
            return Err(error);
        }
    };
    let mut counted = 1;
    while let Err(error) =
        tx.execute_unprepared(&format!("/* how many are open? */ ROLLBACK TO {LEVEL}{counted}")).await
    {
        if counted == MOST {
            tx.execute_unprepared("ROLLBACK").await?;
            return Err(error);
        }
        counted += 1;
    }
    savepoint.rollback().await?;
    Ok(counted)
}

/// Whether the database has ended the transaction by itself after a failed statement: SQLite when its disk is full or a trigger says so,
/// `MariaDB` after a deadlock. What follows would commit by itself, so nothing may be let through. `PostgreSQL` never does.
///
/// On SQLite the driver is given something to end instead, savepoints included.
pub(crate) async fn is_gone(tx: &DatabaseTransaction) -> bool {
    let Some((probe, instead)) = Dialect::of(tx).ok().and_then(Dialect::open_probe) else { return false };
    if tx.execute_unprepared(probe).await.is_err() {
        // There is no transaction within a transaction: ours is open.
        return false;
    }
    if let Some(instead) = instead
        && let Err(error) = tx.execute_unprepared(instead).await
    {
        crate::telemetry::detail!(%error, "savepoints could not be made anew");
    }
    true
}

/// Only the next who is given the connection waits for it.
async fn aside(work: impl Future<Output = ()> + Send + 'static) {
    match Handle::try_current() {
        Ok(runtime) => drop(runtime.spawn(work)),
        Err(_) => work.await,
    }
}

/// Is not dropped half-way: then it goes on in a task of its own.
fn to_its_end<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> SpawnOnDrop<T> {
    SpawnOnDrop { work: Some(work.boxed()), runtime: Handle::try_current().ok() }
}

/// To run it in another task from the start would cost each transaction the change of tasks, there and back.
struct SpawnOnDrop<T: Send + 'static> {
    work: Option<BoxFuture<'static, T>>,
    runtime: Option<Handle>,
}

impl<T: Send + 'static> Future for SpawnOnDrop<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        // Taken out, so that it is not gone on with after a panic.
        let Some(mut work) = self.work.take() else { return Poll::Pending };
        let polled = work.as_mut().poll(context);
        if polled.is_pending() {
            self.work = Some(work);
        }
        polled
    }
}

impl<T: Send + 'static> Drop for SpawnOnDrop<T> {
    fn drop(&mut self) {
        if let (Some(work), Some(runtime)) = (self.work.take(), &self.runtime) {
            runtime.spawn(work);
        }
    }
}

impl Deref for TransactionGuard {
    type Target = DatabaseTransaction;
    fn deref(&self) -> &DatabaseTransaction {
        &self.tx
    }
}

#[async_trait]
impl ConnectionTrait for TransactionGuard {
    fn get_database_backend(&self) -> DbBackend {
        self.tx.get_database_backend()
    }
    async fn execute_raw(&self, statement: Statement) -> Result<ExecResult, DbErr> {
        self.tx.execute_raw(statement).await
    }
    async fn execute_unprepared(&self, sql: &str) -> Result<ExecResult, DbErr> {
        self.tx.execute_unprepared(sql).await
    }
    async fn query_one_raw(&self, statement: Statement) -> Result<Option<QueryResult>, DbErr> {
        self.tx.query_one_raw(statement).await
    }
    async fn query_all_raw(&self, statement: Statement) -> Result<Vec<QueryResult>, DbErr> {
        self.tx.query_all_raw(statement).await
    }
    fn support_returning(&self) -> bool {
        self.tx.support_returning()
    }
}
