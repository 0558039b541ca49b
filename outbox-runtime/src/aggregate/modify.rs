//! Implements `modify` and `load_or_create`, the methods that `#[aggregate]` generates to lock, load and save a *root*:
//! the struct with an aggregate's rows and unsaved events.
//!
//! `Order::modify(&db, id, |order| order.pay())` locks and loads the order, calls the closure, and saves the order. The
//! closure is called the *method*, and an error that it returns is a *rejection*, which saves nothing.
//!
//! Generic code is compiled again for each of its types, so `modify` sheds them in steps:
//!
//! 1. [`modify`] boxes the closure.
//! 2. [`modify_typed`] hides the types of the root and the result in a [`Call`], and takes both out of it at the end.
//! 3. [`modify_any`] does the work, and is not generic.
#![allow(clippy::missing_errors_doc, reason = "documented on the generated methods")]

use std::{convert::Infallible, sync::Arc};

use futures_util::future::BoxFuture;
use sea_orm::{
    DatabaseConnection, DbErr, QuerySelect as _, Select, SqlErr, TransactionSession as _,
    sea_query::{IntoValueTuple as _, ValueTuple},
};

use super::{
    ConnectionKind, OutboxConnection,
    bulk::{connection::RowConnection, seat::Seat},
    change::Operation,
    children::relation::Table,
    error::{LoadError, ModifyError, SaveError},
    group,
    load::{KeyOf, Lookup},
    outgoing::Outgoing,
    root::{Aggregate, AnyRoot, adopt},
    save::{Save, SaveFuture, Saved, delete_root, save_root},
    save_transaction::check_cancel_safe,
    state::Loaded,
    transact::{Attempts, FromTxError, TxPolicy},
};
use crate::db::{ConnectionRef, Enclosing, Tx, TxError, drop_uncalled};

/// The return type of a method that is passed to a root's `modify` or `modify_each`: `()` or `Result<T, E>`.
#[diagnostic::on_unimplemented(
    message = "the method of `modify` cannot return `{Self}`; end it with a semicolon, or return a `Result`",
    label = "expected `()` or `Result<T, E>`",
    note = "to ignore the value, end the closure with a semicolon: `|root| {{ root.emit(event); }}`",
    note = "to receive it as `Saved::returned`, return `anyhow::Ok(value)`; read a new child's ID from the saved root instead",
    note = "to await something, use `load` and `save` in `transact`"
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

type ModifyFuture<'a, T, E> = BoxFuture<'a, Result<T, ModifyError<E>>>;
type Method<'a, A, T, E> = Box<dyn FnMut(&mut A) -> Result<T, E> + Send + 'a>;

/// Implements the generated `modify` method. This is compiled for each call site, so it only hides the closure's type.
pub fn modify<'a, A, C, F, O>(db: &'a C, id: KeyOf<A>, method: F) -> ModifyFuture<'a, Saved<A, O::Value>, O::Error>
where
    A: Aggregate,
    C: OutboxConnection,
    F: FnOnce(&mut A) -> O + Clone + Send + 'a,
    O: MethodResult + 'a,
{
    let method: Method<'a, A, O::Value, O::Error> = Box::new(move |root| method.clone()(root).into_result());
    modify_typed(db.connection_kind(), id.into_value_tuple(), Operation::Save, method)
}

/// Like [`modify`] without a method, but deletes the root.
pub(super) fn delete_by_key<A: Aggregate>(
    db: ConnectionKind<'_>,
    id: ValueTuple,
) -> ModifyFuture<'_, Saved<A>, Infallible> {
    modify_typed(db, id, Operation::Delete, Box::new(|_| Ok(())))
}

fn modify_typed<'a, A: Aggregate, T: Send + 'a, E: Send + 'a>(
    db: ConnectionKind<'a>,
    id: ValueTuple,
    operation: Operation,
    method: Method<'a, A, T, E>,
) -> ModifyFuture<'a, Saved<A, T>, E> {
    let mut call = Call { method, latest: None };
    Box::pin(async move {
        let saved = modify_any(db, A::__table(), id, operation, &mut call).await;
        match (saved, call.latest) {
            (Ok(saved), Some((root, Ok(returned)))) => Ok(saved.with(root, returned)),
            (Err(ModifyError::Load(error)), _) => Err(ModifyError::Load(error)),
            (Err(ModifyError::Save(error)), _) => Err(ModifyError::Save(error)),
            (_, Some((_, Err(rejection)))) => Err(ModifyError::Rejected(rejection)),
            // Unreachable, because a save or a rejection follows a call with that result.
            _ => Err(ModifyError::Load(LoadError::NotFound { aggregate: A::NAME })),
        }
    })
}

/// The method of a `modify`, with the root and the result of its latest attempt.
struct Call<'a, A, T, E> {
    method: Method<'a, A, T, E>,
    latest: Option<(A, Result<T, E>)>,
}

/// A [`Call`] without its types.
trait AnyCall: Send {
    /// Calls the method on a new root. Returns the root to save, or `None` after a rejection.
    fn run(&mut self, loaded: Loaded) -> Result<Option<&mut dyn AnyRoot>, LoadError>;

    /// Drops the root and the result of a failed attempt. They may hold a permit that another caller is waiting for.
    fn reset(&mut self);
}

impl<A: Aggregate, T: Send, E: Send> AnyCall for Call<'_, A, T, E> {
    fn run(&mut self, loaded: Loaded) -> Result<Option<&mut dyn AnyRoot>, LoadError> {
        let mut root = adopt(loaded)?;
        let result = (self.method)(&mut root);
        match self.latest.insert((root, result)) {
            (root, Ok(_)) => Ok(Some(root)),
            (root, Err(_)) => {
                // Unsaved events would fail the caller's transaction, and the caller has no root to discard.
                root.state_mut().clear();
                Ok(None)
            }
        }
    }

    fn reset(&mut self) {
        self.latest = None;
    }
}

/// Makes one attempt in the caller's transaction, or several on a pool. The root and the method's value or rejection
/// stay in `call`, so the result has `()` in their place.
fn modify_any<'a>(
    db: ConnectionKind<'a>,
    table: &'static Table,
    id: ValueTuple,
    operation: Operation,
    call: &'a mut dyn AnyCall,
) -> ModifyFuture<'a, Saved<()>, ()> {
    let ConnectionKind::Pool(pool) = db else {
        return Box::pin(modify_once(db, Lookup::key(table, id), operation, call));
    };
    let grouped = (operation == Operation::Save).then(|| group::Call::start(db, table, &|| Some(id.clone())));
    let Some(grouped) = grouped.flatten() else { return modify_with_retries(pool, table, id, operation, call) };
    Box::pin(async move {
        if grouped.should_share() {
            let seat = Seat::default();
            let work = Box::pin(modify_in_group(pool, &seat, table, id.clone(), call));
            match grouped.share(&seat, work).await.map_err(SaveError::Tx)? {
                Some((Some(save), receipt)) => return Ok(save.finish_in_group(receipt, pool)?),
                Some((None, _)) => return Err(ModifyError::Rejected(())),
                None => {}
            }
            call.reset();
        }
        grouped.alone(modify_with_retries(pool, table, id, operation, call)).await
    })
}

/// Locks and loads the root, calls the method, and writes the rows. Returns `None` after any failure.
///
/// A rejection has no save. It still waits for the commit, because the method may have seen another call's change.
async fn modify_in_group<'a>(
    pool: &DatabaseConnection,
    seat: &Seat,
    table: &'static Table,
    id: ValueTuple,
    call: &'a mut dyn AnyCall,
) -> Option<(Option<Save<'a>>, Outgoing)> {
    let rows = RowConnection::seated(seat, ConnectionRef::pool(pool));
    let row = rows.lock(table.writer().ok()?, Some(id), Vec::new()).await.ok()?;
    let node = rows.read_children(table, row, true).await.ok()?;
    let enclosing = Arc::new(Enclosing::new(pool));
    let loaded = Loaded::in_group(table, node, enclosing.unsaved());
    let Some(root) = enclosing.scope(async move { call.run(loaded) }).await.ok()? else {
        return Some((None, Outgoing::default()));
    };
    root.state_mut().unblock_commit();
    let (save, outgoing) = enclosing.scope(Save::for_group(root, pool, true)?.write_in_group(rows)).await?;
    enclosing.unsaved().check().ok()?;
    Some((Some(save), outgoing))
}

/// Runs each attempt in a new transaction, and retries like `transact`.
fn modify_with_retries<'a>(
    pool: &'a DatabaseConnection,
    table: &'static Table,
    id: ValueTuple,
    operation: Operation,
    call: &'a mut dyn AnyCall,
) -> ModifyFuture<'a, Saved<()>, ()> {
    Box::pin(async move {
        let mut attempts = Attempts::new(pool, TxPolicy::default());
        loop {
            let tx = attempts.start().await.map_err(SaveError::Tx)?;
            // The caller has passed a pool, so an earlier call may have removed a child that this one adds.
            tx.writes().child_keys().is_incomplete = true;
            let lookup = Lookup::key(table, id.clone());
            let result = tx.enclosing().scope(modify_once(ConnectionKind::Tx(&tx), lookup, operation, call)).await;
            if attempts.finish(tx, result.is_ok()).await.map_err(SaveError::Tx)?.is_break() {
                return result;
            }
            call.reset();
        }
    })
}

/// Locks and loads the root, calls the method, and saves or deletes the root.
async fn modify_once(
    tx: ConnectionKind<'_>,
    lookup: Lookup,
    operation: Operation,
    call: &mut dyn AnyCall,
) -> Result<Saved<()>, ModifyError<()>> {
    let aggregate = lookup.table.aggregate;
    // The save would check this too late, because cancelling the load can already hang the connection.
    check_cancel_safe(aggregate, tx)?;
    let loaded = lookup.lock(tx).await?.pop().ok_or(LoadError::NotFound { aggregate })?;
    let root = call.run(loaded)?.ok_or(ModifyError::Rejected(()))?;
    let result = match operation {
        Operation::Save => save_root(root, tx).await,
        Operation::Delete => delete_root(root, tx).await,
    };
    if matches!(result, Err(SaveError::Conflict { .. })) {
        // As after a rejection, the caller can continue its transaction after a failed `expect_version`.
        root.state_mut().clear();
    }
    Ok(result.inspect_err(|_| call.reset())?)
}

/// Implements the generated `load_or_create` method: locks the first root that `query` selects, or else saves the
/// result of `create`.
pub async fn load_or_create<A, F>(tx: &Tx, query: Select<A::Entity>, create: F) -> Result<A, SaveError>
where
    A: Aggregate,
    F: FnOnce() -> A + Send,
{
    let lookup = Lookup::matching::<A>(query.limit(1));
    if let Some(root) = lookup.clone().lock(ConnectionKind::Tx(tx)).await?.pop() {
        drop_uncalled(create);
        return Ok(adopt(root)?);
    }
    Ok(adopt(insert_and_load(Box::new(create()), lookup, tx).await?)?)
}

/// Saves `root` unless another transaction has just stored its row, and loads the row that `lookup` then selects.
fn insert_and_load(root: Box<dyn AnyRoot>, lookup: Lookup, tx: &Tx) -> SaveFuture<'_, Loaded> {
    Box::pin(async move {
        let aggregate = lookup.table.aggregate;
        let violation = try_insert(root, tx).await?;
        // A root that was saved on a savepoint cannot be saved again, so the new row is loaded too.
        if let Some(root) = lookup.lock(ConnectionKind::Tx(tx)).await?.pop() {
            return Ok(root);
        }
        if let Some(source) = violation {
            // The other row may be newer than this transaction's snapshot. The text is constant, so `transact`
            // retries an unrelated violation only once.
            tx.record_version_conflict(format!("{aggregate} load_or_create"));
            return Err(SaveError::Db { aggregate, source });
        }
        // If the row could commit, every call would add another one.
        tx.mark_lost();
        let problem = "the row that `load_or_create` created does not match its query".into();
        Err(SaveError::Key { aggregate, problem })
    })
}

/// Saves `root` on a savepoint. Returns the unique violation that prevented this, if any.
async fn try_insert(mut root: Box<dyn AnyRoot>, tx: &Tx) -> Result<Option<DbErr>, SaveError> {
    let aggregate = root.state().table().aggregate;
    let savepoint = tx.savepoint().await.map_err(|source| SaveError::Db { aggregate, source })?;
    let Err(error) = save_root(&mut *root, ConnectionKind::Tx(&savepoint)).await else {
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
