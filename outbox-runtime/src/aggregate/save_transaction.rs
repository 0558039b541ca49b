//! Makes a save atomic, either in a new transaction or within the caller's.

use sea_orm::{ConnectionTrait as _, DatabaseConnection, DatabaseTransaction, DbErr};
use uuid::Uuid;

use super::{
    connection::{OutboxConnection, sealed::ConnectionKind},
    error::SaveError,
    pending::PendingEvent,
    root::{Aggregate, CommitStatus},
    row::WriteError,
};
use crate::{
    db::{Dialect, TxError, begin, default_options, detect_rollback},
    fault::{FaultPoint, reach},
    notify::signal,
    store::outbox::{append::dialect_of, log::event_exists},
};

const RELEASE_SAVEPOINT: &str = "RELEASE SAVEPOINT outbox_save";
const ROLLBACK_TO_SAVEPOINT: &str = "ROLLBACK TO SAVEPOINT outbox_save";
/// Always fails, which aborts a PostgreSQL transaction so that `COMMIT` stores nothing.
const ABORT_TRANSACTION: &str = "DO $$ BEGIN RAISE EXCEPTION 'aggregate was partially saved; roll back'; END $$";

/// The IDs of the events that a save appends.
pub(super) struct EventIds {
    ids: Vec<Uuid>,
    /// Whether every root has an event. Only then can the log prove that the whole save has committed.
    covers_all_roots: bool,
}

impl EventIds {
    pub(super) fn of<A: Aggregate>(roots: &[A]) -> Self {
        let pending = || roots.iter().map(|root| root.__parts().1.pending());
        Self {
            ids: pending().flatten().map(PendingEvent::event_id).collect(),
            covers_all_roots: !pending().any(<[_]>::is_empty),
        }
    }
}

/// A save error together with its effect on the transaction.
pub(super) struct SaveFailure {
    error: SaveError,
    may_have_written: bool,
    /// The save's first event, if the append failed because an event ID already exists.
    duplicate: Option<Uuid>,
    transaction_lost: bool,
}

impl SaveFailure {
    /// Converts an error from writing a row. `wrote` is set if the same save has already written other rows.
    pub(super) fn from_write<A: Aggregate>(error: WriteError, wrote: bool) -> Self {
        let aggregate = A::NAME;
        let (error, may_have_written) = match error {
            WriteError::NotFound { hook_ran_sql } => {
                (SaveError::NotFound { aggregate, root: A::__ROOT_NAME }, wrote || hook_ran_sql)
            }
            WriteError::Conflict { hook_ran_sql } => (SaveError::Conflict { aggregate }, wrote || hook_ran_sql),
            WriteError::Version => (SaveError::Version { aggregate }, wrote),
            // The error may come from a hook that ran after the row was written.
            WriteError::Db(source) => (SaveError::Db { aggregate, source }, true),
        };
        Self { may_have_written, ..Self::from(error) }
    }

    pub(super) fn from_append<A: Aggregate>(source: DbErr, duplicate: Option<Uuid>) -> Self {
        Self { duplicate, ..Self::from(SaveError::Db { aggregate: A::NAME, source }) }
    }

    /// Returns the error for a joined transaction. A failed transaction cannot query the log, so only the error from
    /// the append can reveal an earlier commit.
    fn into_joined_error<A: Aggregate>(self) -> SaveError {
        match self.duplicate {
            Some(event_id) => SaveError::AlreadyCommitted { aggregate: A::NAME, event_id },
            None => self.error,
        }
    }
}

impl From<SaveError> for SaveFailure {
    fn from(error: SaveError) -> Self {
        Self { error, may_have_written: true, duplicate: None, transaction_lost: false }
    }
}

/// Runs `work` atomically on `db` and arranges for relays to be woken if it appends events.
pub(super) async fn run<A, C, T, F>(db: &C, events: EventIds, work: F) -> Result<(T, CommitStatus), SaveError>
where
    A: Aggregate,
    C: OutboxConnection,
    F: for<'t> AsyncFnOnce(&'t DatabaseTransaction) -> Result<T, SaveFailure> + Send,
{
    match db.connection_kind() {
        ConnectionKind::Pool(db) => {
            let tx = begin(db, default_options(db)).await?;
            match work(&tx).await {
                Ok(value) => {
                    if events.ids.is_empty() {
                        tx.commit().await.map_err(TxError::Commit)?;
                        return Ok((value, CommitStatus::Committed));
                    }
                    reach(FaultPoint::BeforeCommit).await.map_err(TxError::Commit)?;
                    tx.commit().await.map_err(TxError::Commit)?;
                    reach(FaultPoint::AfterCommit).await.map_err(TxError::Commit)?;
                    signal::committed();
                    Ok((value, CommitStatus::Committed))
                }
                Err(SaveFailure { error, .. }) => {
                    tx.abort().await;
                    Err(detect_earlier_commit::<A>(error, &events, db).await)
                }
            }
        }
        ConnectionKind::Transaction(tx) => {
            let value = run_joined::<A, _, _>(tx, work).await.map_err(SaveFailure::into_joined_error::<A>)?;
            if !events.ids.is_empty() {
                signal::hinted();
            }
            Ok((value, CommitStatus::Unknown))
        }
        ConnectionKind::Tx(tx) => {
            let inner = tx.raw().await.map_err(|source| SaveError::Db { aggregate: A::NAME, source })?;
            let guard = tx.begin_save();
            let result = run_joined::<A, _, _>(inner, work).await;
            guard.finish();
            match result {
                Ok(value) => {
                    if !events.ids.is_empty() {
                        tx.on_commit(signal::committed);
                    }
                    Ok((value, CommitStatus::Pending(tx.scope().clone())))
                }
                Err(failure) => {
                    if failure.may_have_written {
                        // On PostgreSQL, `run_joined` has aborted the transaction even if no statement had failed.
                        tx.mark_failed();
                    }
                    if failure.transaction_lost {
                        tx.mark_lost();
                    }
                    match &failure.error {
                        SaveError::Db { source, .. } => tx.record_error(source),
                        SaveError::Conflict { .. } => tx.mark_transient(),
                        _ => {}
                    }
                    Err(failure.into_joined_error::<A>())
                }
            }
        }
    }
}

/// Runs `work` in an open transaction, so that a caller that ignores its error cannot commit a partial save.
///
/// MySQL and SQLite continue a transaction after a failed statement, so they roll back to a savepoint. On PostgreSQL
/// the whole transaction is aborted instead.
async fn run_joined<A, T, F>(tx: &DatabaseTransaction, work: F) -> Result<T, SaveFailure>
where
    A: Aggregate,
    F: for<'t> AsyncFnOnce(&'t DatabaseTransaction) -> Result<T, SaveFailure> + Send,
{
    let db_error = |source: DbErr| SaveFailure::from(SaveError::Db { aggregate: A::NAME, source });
    let savepoint = match dialect_of(tx).map_err(db_error)? {
        Dialect::Postgres => None,
        // A deadlock may already have ended the transaction. `SAVEPOINT` is then ignored, but `ROLLBACK TO` fails.
        Dialect::MySql => Some("SAVEPOINT outbox_save; ROLLBACK TO SAVEPOINT outbox_save"),
        Dialect::Sqlite => Some("SAVEPOINT outbox_save"),
    };
    if let Some(sql) = savepoint
        && let Err(error) = tx.execute_unprepared(sql).await
    {
        return Err(SaveFailure { transaction_lost: true, ..db_error(error) });
    }
    // `detect_rollback` is called below for its side effect, which lets sqlx end a rolled-back SQLite transaction.
    match work(tx).await {
        Ok(value) => {
            if savepoint.is_some()
                && let Err(error) = tx.execute_unprepared(RELEASE_SAVEPOINT).await
            {
                detect_rollback(tx).await;
                return Err(SaveFailure { transaction_lost: true, ..db_error(error) });
            }
            Ok(value)
        }
        Err(mut failure) => {
            if savepoint.is_some() {
                if let Err(error) = rollback_savepoint(tx).await {
                    tracing::debug!(%error, "failed to roll back the savepoint of a failed save");
                    failure.transaction_lost = true;
                    detect_rollback(tx).await;
                }
            } else if failure.may_have_written {
                let _ = tx.execute_unprepared(ABORT_TRANSACTION).await;
            }
            Err(failure)
        }
    }
}

/// Rolls back and releases the savepoint. Fails if the database has rolled back the whole transaction.
async fn rollback_savepoint(tx: &DatabaseTransaction) -> Result<(), DbErr> {
    tx.execute_unprepared(ROLLBACK_TO_SAVEPOINT).await?;
    tx.execute_unprepared(RELEASE_SAVEPOINT).await.map(drop)
}

/// Replaces `error` with [`SaveError::AlreadyCommitted`] if an earlier attempt committed the whole save.
async fn detect_earlier_commit<A: Aggregate>(
    error: SaveError,
    events: &EventIds,
    db: &DatabaseConnection,
) -> SaveError {
    let (true, Some(first), SaveError::Db { .. } | SaveError::NotFound { .. } | SaveError::Conflict { .. }) =
        (events.covers_all_roots, events.ids.first(), &error)
    else {
        return error;
    };
    for event_id in &events.ids {
        match event_exists(db, *event_id).await {
            Ok(true) => {}
            // The original error is more useful than an error from this lookup.
            Ok(false) | Err(_) => return error,
        }
    }
    SaveError::AlreadyCommitted { aggregate: A::NAME, event_id: *first }
}
