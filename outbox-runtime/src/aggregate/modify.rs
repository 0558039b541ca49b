//! Operations that combine a locking load with a save.
#![allow(clippy::missing_errors_doc, reason = "documented on the generated methods")]

use std::convert::Infallible;

use futures_util::future::BoxFuture;
use sea_orm::{
    DbErr, QuerySelect as _, Select, SqlErr, TransactionSession as _,
    sea_query::{IntoValueTuple as _, ValueTuple},
};

use super::{
    connection::{OutboxConnection, sealed::ConnectionKind},
    error::{ModifyError, SaveError},
    load::{KeyOf, Lookup, read_locked, required},
    root::Aggregate,
    save::{Saved, save},
    transact::{FromTxError, TxPolicy, transact},
};
use crate::db::{Tx, TxError};

/// The return type of a method that is passed to a root's `modify` or `modify_each`: `()` or `Result<T, E>`.
#[diagnostic::on_unimplemented(
    message = "the method of `modify` cannot return `{Self}`; end it with a semicolon, or return a `Result`",
    label = "expected `()` or `Result<T, E>`",
    note = "to ignore the value, end the closure with a semicolon: `|root| {{ root.emit(event); }}`",
    note = "to receive it as `Saved::returned`, return `anyhow::Ok(value)`",
    note = "to await something, use `load` and `save` in a transaction"
)]
pub trait MethodResult {
    /// The value in [`Saved::returned`].
    type Value: Send;
    /// The error in [`ModifyError::Rejected`].
    type Error: Send;

    /// Returns the method's value or error.
    fn into_result(self) -> Result<Self::Value, Self::Error>;
}

impl MethodResult for () {
    type Value = ();
    type Error = Infallible;

    fn into_result(self) -> Result<(), Infallible> {
        Ok(())
    }
}

impl<T: Send, E: Send> MethodResult for Result<T, E> {
    type Value = T;
    type Error = E;

    fn into_result(self) -> Self {
        self
    }
}

impl<E> FromTxError for ModifyError<E> {
    fn from_tx_error(error: TxError) -> Self {
        Self::Save(SaveError::Tx(error))
    }
}

type ModifyResult<A, O> = Result<Saved<A, <O as MethodResult>::Value>, ModifyError<<O as MethodResult>::Error>>;

/// Implements the generated `modify` method.
pub async fn modify<A, C, F, O>(db: &C, id: KeyOf<A>, method: F) -> ModifyResult<A, O>
where
    A: Aggregate,
    C: OutboxConnection,
    F: FnOnce(&mut A) -> O + Clone + Send,
    O: MethodResult,
{
    // Each attempt needs a copy, but a key need not be `Clone`.
    let id = id.into_value_tuple();
    let ConnectionKind::Pool(pool) = db.connection_kind() else { return modify_in::<A, C, F, O>(db, id, method).await };
    let attempt = async move |tx: &Tx| modify_in::<A, Tx, F, O>(tx, id, method).await;
    Box::pin(transact(pool, TxPolicy::default(), attempt)).await
}

fn modify_in<'t, A, C, F, O>(tx: &'t C, id: ValueTuple, method: F) -> BoxFuture<'t, ModifyResult<A, O>>
where
    A: Aggregate,
    C: OutboxConnection,
    F: FnOnce(&mut A) -> O + Send + 't,
    O: MethodResult,
{
    Box::pin(async move {
        let mut root = required(read_locked::<A, C>(tx, Lookup::key(id)).await?.pop())?;
        let result = method(&mut root).into_result();
        // The caller can continue after a rejection or a failed `expect_version`, but has no root to discard.
        let returned = result.inspect_err(|_| root.__parts_mut().1.clear()).map_err(ModifyError::Rejected)?;
        let result = save(&mut root, tx).await;
        if matches!(result, Err(SaveError::Conflict { .. })) {
            root.__parts_mut().1.clear();
        }
        let Saved { aggregate_id, events, cancelled_timers, .. } = result?;
        Ok(Saved { model: root, aggregate_id, events, cancelled_timers, returned })
    })
}

/// Implements the generated `find_or_create` method.
pub async fn find_or_create<A, F>(tx: &Tx, query: Select<A::Entity>, create: F) -> Result<A, SaveError>
where
    A: Aggregate,
    F: FnOnce() -> A + Send,
{
    let query = query.limit(1);
    if let Some(root) = read_locked::<A, Tx>(tx, Lookup::matching(query.clone())).await?.pop() {
        return Ok(root);
    }
    let violation = Box::pin(try_insert(create(), tx)).await?;
    // A root that was saved on a savepoint cannot be saved again, so the new row is loaded too.
    if let Some(root) = read_locked::<A, Tx>(tx, Lookup::matching(query)).await?.pop() {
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
async fn try_insert<A: Aggregate>(mut root: A, tx: &Tx) -> Result<Option<DbErr>, SaveError> {
    let aggregate = A::NAME;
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
