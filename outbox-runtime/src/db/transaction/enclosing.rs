//! The transactions and effects closures that are awaiting the current future.
//!
//! A write on a second connection would commit even if such a transaction rolls back or is retried. It could also wait
//! forever for that transaction's locks, or for a pool whose connections all belong to such transactions.
//!
//! A write on the pool inside a handler or `transact` therefore fails. The detection is task-local, so it misses
//! spawned tasks, as well as plain SeaORM calls and other pools. The write also fails in an effects closure, because a
//! retry would repeat it. That closure holds no connection, so there `outside_transaction` allows the write. That is
//! how a consumer calls an existing function.

use std::sync::Arc;

use sea_orm::DatabaseConnection;
use tokio::task::futures::TaskLocalFuture;

use super::unsaved::Unsaved;
use crate::db::{error::TxError, pool::PoolInfo};

tokio::task_local! {
    /// Outermost first. Each belongs to another pool.
    static ENCLOSING: Vec<Arc<Enclosing>>;
    /// The pool of the consumer whose effects closure is running.
    static EFFECTS_POOL: Option<PoolInfo>;
}

/// The part of a transaction that code can reach without its `Tx`.
#[derive(Debug)]
pub(crate) struct Enclosing {
    pool: PoolInfo,
    unsaved: Arc<Unsaved>,
}

impl Enclosing {
    pub(crate) fn new(db: &DatabaseConnection) -> Self {
        Self { pool: PoolInfo::of(db), unsaved: Arc::default() }
    }

    /// Returns the innermost transaction that is awaiting the current future.
    pub(crate) fn current() -> Option<Arc<Self>> {
        ENCLOSING.try_with(|enclosing| enclosing.last().cloned()).ok().flatten()
    }

    pub(crate) fn unsaved(&self) -> &Arc<Unsaved> {
        &self.unsaved
    }

    /// Records that this transaction cannot end before `future` does.
    pub(crate) fn scope<F: Future>(self: &Arc<Self>, future: F) -> TaskLocalFuture<Vec<Arc<Self>>, F> {
        let mut enclosing = ENCLOSING.try_with(Vec::clone).unwrap_or_default();
        enclosing.push(Arc::clone(self));
        ENCLOSING.scope(enclosing, future)
    }
}

/// Lets `future` save aggregates and run [`transact`](crate::transact) on the pool inside an effects closure, which
/// otherwise fails with [`TxError::InEffects`].
///
/// Use it to call an existing function that owns a pool. **Its writes commit separately from the delivery, and are
/// repeated if the step runs again**, so the function must be safe to repeat.
///
/// The consumer does not count the function's connections. Limit its
/// [`concurrency`](crate::consumer::ConsumerBuilder::concurrency), so that concurrent calls cannot exhaust the pool.
///
/// # Errors
///
/// Returns the error of `future`, converted to [`anyhow::Error`]. Inside a handler or `transact` closure, returns
/// [`TxError::OutsideTransaction`] without polling `future`. To keep a write after a rollback, make it after `transact`
/// has returned.
///
/// # Examples
///
/// ```
/// # use doc_fixtures::{Order, OrderEvent, order};
/// # struct Invoices;
/// # impl Invoices { async fn create_if_missing(&self, _: i64) -> Result<(), sea_orm::DbErr> { Ok(()) } }
/// use outbox_runtime::prelude::*;
///
/// async fn invoice(invoices: &Invoices, order_id: i64, effects: Effects) -> anyhow::Result<()> {
///     let create = outside_transaction(invoices.create_if_missing(order_id));
///     effects.at_least_once("invoice", async || Ok(create.await?)).await?;
///     Ok(())
/// }
/// # fn main() {}
/// ```
pub fn outside_transaction<T, E: Into<anyhow::Error>>(
    future: impl Future<Output = Result<T, E>>,
) -> impl Future<Output = anyhow::Result<T>> {
    // Without the box, the result would be twice as large as `future`.
    let future = Box::pin(future);
    async move {
        if Enclosing::current().is_some() {
            return Err(TxError::OutsideTransaction.into());
        }
        EFFECTS_POOL.scope(None, future).await.map_err(Into::into)
    }
}

/// Drops a closure that was not needed, so that the roots that it owns do not prevent the commit.
pub(crate) fn drop_uncalled<F>(closure: F) {
    ENCLOSING.sync_scope(Vec::new(), || drop(closure));
}

/// Runs effects closures. They have no transaction, but a retry would repeat their writes on `db` too.
pub(crate) fn in_effects<F: Future>(db: &DatabaseConnection, future: F) -> impl Future<Output = F::Output> + use<F> {
    EFFECTS_POOL.scope(Some(PoolInfo::of(db)), future)
}

/// Fails inside a transaction of `db`, and inside an effects closure unless [`outside_transaction`] allows the write.
pub(crate) fn check_not_nested(db: &DatabaseConnection) -> Result<(), TxError> {
    if EFFECTS_POOL.try_with(|pool| *pool == Some(PoolInfo::of(db))).unwrap_or(false) {
        return Err(TxError::InEffects);
    }
    if is_in_transaction(&PoolInfo::of(db)) { Err(TxError::Nested) } else { Ok(()) }
}

/// Returns whether a transaction of `pool` is awaiting the current future.
pub(crate) fn is_in_transaction(pool: &PoolInfo) -> bool {
    ENCLOSING.try_with(|enclosing| enclosing.iter().any(|transaction| transaction.pool == *pool)).unwrap_or(false)
}

/// Exempts a query of the library from the check of a test's pool. A save has already called [`check_not_nested`].
#[cfg(feature = "testing")]
pub(crate) fn own_query<F: Future>(query: F) -> TaskLocalFuture<Vec<Arc<Enclosing>>, F> {
    ENCLOSING.scope(Vec::new(), query)
}

#[cfg(not(feature = "testing"))]
pub(crate) fn own_query<F: Future>(query: F) -> F {
    query
}
