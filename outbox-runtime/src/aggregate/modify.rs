//! Operations that combine a locking load with a save.
#![allow(clippy::missing_errors_doc, reason = "documented on the generated methods")]

use std::convert::Infallible;

use futures_util::future::BoxFuture;
use sea_orm::{
    DatabaseConnection, DbErr, QuerySelect as _, Select, SqlErr, TransactionSession as _,
    sea_query::{IntoValueTuple as _, ValueTuple},
};

use super::{
    error::{LoadError, SaveError},
    load::{KeyOf, Lookup, read_locked},
    root::Aggregate,
    save::{Save, Saved, save},
    transact::{FromTxError, TxPolicy, transact},
};
use crate::db::{Tx, TxError};

/// The return type of a method that is passed to a root's `modify`: `()` or `Result<(), E>`.
#[diagnostic::on_unimplemented(
    message = "a method that is passed to `modify` cannot return `{Self}`",
    label = "expected `()` or `Result<(), E>`",
    note = "read values from the root that `modify` returns, or use `transact`"
)]
pub trait MethodResult {
    /// The error in [`ModifyError::Rejected`].
    type Error: Send;

    /// Returns the method's error, if any.
    fn into_result(self) -> Result<(), Self::Error>;
}

impl MethodResult for () {
    type Error = Infallible;

    fn into_result(self) -> Result<(), Infallible> {
        Ok(())
    }
}

impl<E: Send> MethodResult for Result<(), E> {
    type Error = E;

    fn into_result(self) -> Self {
        self
    }
}

/// An error returned by a root's `modify`. Displays the message of the error that it contains.
///
/// [`find_cause`](crate::aggregate::find_cause) finds the error of the load or save, but not that of the method.
///
/// ```
/// use outbox_runtime::aggregate::{LoadError, ModifyError, SaveError};
///
/// fn http_status<E>(error: &ModifyError<E>) -> u16 {
///     match error {
///         ModifyError::Rejected(_) => 422,
///         ModifyError::Load(LoadError::NotFound { .. }) => 404,
///         ModifyError::Save(SaveError::Conflict { .. }) => 412,
///         ModifyError::Load(_) | ModifyError::Save(_) => 500,
///     }
/// }
/// # assert_eq!(http_status(&ModifyError::Rejected("too late")), 422);
/// ```
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub enum ModifyError<E> {
    /// The method returned an error. Nothing was saved.
    // Not a source, because the bound `E: Error` would exclude `BoxError`.
    Rejected(E),
    /// The root does not exist or could not be loaded.
    Load(#[source] LoadError),
    /// The save failed, or the transaction could not begin or commit. After [`TxError::Commit`] the outcome is unknown.
    Save(#[source] SaveError),
}

impl<E> FromTxError for ModifyError<E> {
    fn from_tx_error(error: TxError) -> Self {
        Self::Save(SaveError::Tx(error))
    }
}

/// Implements the generated `modify` method.
pub async fn modify<A, K, F, O>(db: &DatabaseConnection, id: K, method: F) -> Result<Saved<A>, ModifyError<O::Error>>
where
    A: Aggregate,
    K: Into<KeyOf<A>> + Send,
    F: FnOnce(&mut A) -> O + Clone + Send,
    O: MethodResult,
{
    let id: KeyOf<A> = id.into();
    // Each attempt needs a copy, but a key need not be `Clone`.
    let id = id.into_value_tuple();
    let attempt = async move |tx: &Tx| modify_in::<A, F, O>(tx, id, method).await;
    Box::pin(transact(db, TxPolicy::default(), attempt)).await
}

fn modify_in<'t, A, F, O>(
    tx: &'t Tx,
    id: ValueTuple,
    method: F,
) -> BoxFuture<'t, Result<Saved<A>, ModifyError<O::Error>>>
where
    A: Aggregate,
    F: FnOnce(&mut A) -> O + Send + 't,
    O: MethodResult,
{
    Box::pin(async move {
        // A versioned root is locked too. Its children could otherwise be newer than its row, and a rejection is not
        // followed by a version check.
        let found = read_locked::<A, Tx>(tx, Lookup::key(id)).await.map_err(ModifyError::Load)?.pop();
        let Some(mut root) = found else { return Err(ModifyError::Load(LoadError::NotFound { aggregate: A::NAME })) };
        if let Err(error) = method(&mut root).into_result() {
            root.__parts_mut().1.clear();
            return Err(ModifyError::Rejected(error));
        }
        let Saved { aggregate_id, events, cancelled_timers, .. } =
            save(&mut root, tx).await.map_err(ModifyError::Save)?;
        Ok(Saved { model: root, aggregate_id, events, cancelled_timers })
    })
}

/// Implements the generated `find_or_create` method.
pub async fn find_or_create<A, S, F>(tx: &Tx, query: Select<A::Entity>, create: F) -> Result<A, SaveError>
where
    A: Aggregate,
    S: Save<Root = A>,
    F: FnOnce() -> S + Send,
{
    let query = query.limit(1);
    if let Some(root) = Box::pin(read_locked::<A, Tx>(tx, Lookup::matching(query.clone()))).await?.pop() {
        return Ok(root);
    }
    let violation = Box::pin(try_insert(A::NAME, create(), tx)).await?;
    // A root that was saved on a savepoint cannot be saved again, so the new row is loaded too.
    if let Some(root) = Box::pin(read_locked::<A, Tx>(tx, Lookup::matching(query))).await?.pop() {
        return Ok(root);
    }
    if let Some(source) = violation {
        // The other row may be newer than this transaction's snapshot. The text is constant, so `transact` retries an
        // unrelated violation only once.
        tx.record_version_conflict(format!("{} find_or_create", A::NAME));
        return Err(SaveError::Db { aggregate: A::NAME, source });
    }
    // If the row could commit, every call would add another one.
    tx.mark_lost();
    let problem = "the row that `find_or_create` created does not match its query".into();
    Err(SaveError::Key { aggregate: A::NAME, problem })
}

/// Saves `root` on a savepoint. Returns the unique violation that prevented this, if any.
async fn try_insert<S: Save>(aggregate: &'static str, mut root: S, tx: &Tx) -> Result<Option<DbErr>, SaveError> {
    let savepoint = tx.savepoint().await.map_err(|source| SaveError::Db { aggregate, source })?;
    let Err(error) = save(&mut root, &savepoint).await else {
        savepoint.commit().await.map_err(|source| SaveError::Db { aggregate, source })?;
        return Ok(None);
    };
    let rollback = savepoint.rollback().await;
    match error {
        SaveError::Db { source, .. } if matches!(source.sql_err(), Some(SqlErr::UniqueConstraintViolation(_))) => {
            rollback.map_err(|source| SaveError::Db { aggregate, source })?;
            Ok(Some(source))
        }
        // This error also explains a failed rollback: on MySQL, a deadlock removes the savepoint.
        error => Err(error),
    }
}
