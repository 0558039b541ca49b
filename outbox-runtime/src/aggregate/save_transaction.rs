//! Makes a save atomic, either in a new transaction or within the caller's.

use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbBackend, DbErr};
use uuid::Uuid;

use super::{
    ConnectionKind,
    children::relation::Table,
    error::{SaveError, WriteError},
    pending::PendingEvent,
    state::CommitStatus,
};
use crate::{
    db::{
        AtomicSection, ConnectionRef, TransactionGuard, TxError, begin, default_options,
        failover::reconnect_if_read_only,
    },
    fault::{FaultPoint, reach},
    notify::signal,
    store::outbox::{append::NewEvent, log::event_exists, producer::is_moved_error},
};

/// The IDs of the events that a save appends.
pub(super) struct EventIds {
    ids: Vec<Uuid>,
    /// Whether every root has an event. Only then can the log prove that the whole save has committed.
    covers_all_roots: bool,
    /// Whether a change event may follow, whose existence and ID only the write decides.
    has_changes: bool,
}

impl EventIds {
    pub(super) fn appended(events: &[NewEvent]) -> Self {
        Self { ids: events.iter().map(|event| event.event_id).collect(), covers_all_roots: true, has_changes: false }
    }

    /// Collects the IDs from the pending events of each root.
    pub(super) fn of<'a>(mut roots: impl Iterator<Item = &'a [PendingEvent]> + Clone) -> Self {
        Self {
            ids: roots.clone().flatten().map(PendingEvent::event_id).collect(),
            covers_all_roots: !roots.any(<[_]>::is_empty),
            has_changes: false,
        }
    }

    pub(super) fn with_changes(self, table: &Table) -> Self {
        Self { has_changes: table.is_tracked(), ..self }
    }

    fn may_append(&self) -> bool {
        self.has_changes || !self.ids.is_empty()
    }
}

/// A save error together with its effect on the transaction.
pub(super) struct SaveFailure {
    error: SaveError,
    may_have_written: bool,
    /// The save's first event, if the append failed because an event ID already exists.
    duplicate: Option<Uuid>,
    transaction_lost: bool,
    /// A change that another transaction may have made. `transact` retries until it sees the same one again.
    possible_race: Option<String>,
}

impl SaveFailure {
    /// Converts an error from writing a row. `wrote` is set if the same save has already written other rows.
    pub(super) fn from_write(aggregate: &'static str, error: WriteError, wrote: bool) -> Self {
        let (error, may_have_written) = match error {
            WriteError::NotFound { hook_ran_sql } => (SaveError::NotFound { aggregate }, wrote || hook_ran_sql),
            WriteError::Conflict { hook_ran_sql } => (SaveError::Conflict { aggregate }, wrote || hook_ran_sql),
            WriteError::Changed { place, is_child } => {
                let change = format!("another statement has changed `{place}` since the load");
                let failure = Self::from(SaveError::superseded(aggregate, &change));
                return Self { may_have_written: wrote, possible_race: is_child.then_some(place), ..failure };
            }
            WriteError::Default { column } => (
                SaveError::Refused(format!(
                    "cannot insert aggregate `{aggregate}`: `{column}` has a `DEFAULT`, but its type has no \
                     `generated()`; remove it from `generated` and set it in Rust, or insert an `ActiveModel` and call \
                     `append`"
                )),
                wrote,
            ),
            WriteError::Version => (SaveError::version(aggregate), wrote),
            WriteError::Children { table, problem } => (SaveError::children(aggregate, table, problem), true),
            WriteError::Scale { column, scale } => (
                SaveError::Invalid(format!(
                    "cannot save aggregate `{aggregate}`: `{column}` has more than {scale} decimal places; round it \
                     first"
                )),
                true,
            ),
            WriteError::KeyChanged => (SaveError::Key { aggregate, problem: "a hook changed the key".into() }, true),
            // The error may come from a hook that ran after the row was written.
            WriteError::Db(source) => (SaveError::Db { aggregate, source }, true),
        };
        Self { may_have_written, ..Self::from(error) }
    }

    pub(super) fn from_append(aggregate: &'static str, source: DbErr, duplicate: Option<Uuid>) -> Self {
        if is_moved_error(&source) {
            return Self::from(SaveError::Moved { aggregate });
        }
        Self { duplicate, ..Self::from(SaveError::Db { aggregate, source }) }
    }

    /// Returns the error for a joined transaction. A failed transaction cannot query the log, so only the error from
    /// the append can reveal an earlier commit.
    pub(super) fn into_joined_error(self, aggregate: &'static str) -> SaveError {
        match self.duplicate {
            Some(event_id) => SaveError::AlreadyCommitted { aggregate, event_id },
            None => self.error,
        }
    }
}

impl From<SaveError> for SaveFailure {
    fn from(error: SaveError) -> Self {
        Self { error, may_have_written: true, duplicate: None, transaction_lost: false, possible_race: None }
    }
}

/// Fails if `db` is a plain transaction on MySQL.
pub(super) fn check_cancel_safe(aggregate: &'static str, db: ConnectionKind<'_>) -> Result<(), SaveError> {
    match db {
        ConnectionKind::Transaction(tx) if tx.get_database_backend() == DbBackend::MySql => {
            Err(SaveError::Refused(format!(
                "cannot save aggregate `{aggregate}` on a plain `DatabaseTransaction`, which is not cancel safe on \
                MySQL and MariaDB; use `transact`"
            )))
        }
        _ => Ok(()),
    }
}

/// Runs `work` atomically on `db` and arranges for relays to be woken if it appends events.
pub(super) async fn run<T, F>(
    aggregate: &'static str,
    db: ConnectionKind<'_>,
    events: EventIds,
    work: F,
) -> Result<(T, CommitStatus), SaveError>
where
    F: for<'t> AsyncFnOnce(ConnectionRef<'t>) -> Result<T, SaveFailure> + Send,
{
    check_cancel_safe(aggregate, db)?;
    match db {
        ConnectionKind::Pool(db) => run_in_new_transaction(aggregate, db, &events, work).await,
        ConnectionKind::Transaction(tx) | ConnectionKind::NotCancelSafe(tx) => {
            let section = AtomicSection::begin_unguarded(tx).await;
            let value =
                run_joined(aggregate, section, work).await.map_err(|failure| failure.into_joined_error(aggregate))?;
            if events.may_append() {
                signal::hinted();
            }
            Ok((value, CommitStatus::Unknown))
        }
        // The caller of `append` may already have written the row. A root's save is refused earlier.
        ConnectionKind::Tx(tx) if tx.has_open_savepoint() => {
            tx.mark_lost();
            Err(SaveError::savepoint_open(aggregate))
        }
        ConnectionKind::Tx(tx) => {
            // Taken before the first await, because the caller of `append` may already have written the row.
            let guard = tx.begin_save();
            let inner = match tx.raw().await {
                Ok(inner) => inner,
                Err(source) => {
                    guard.finish();
                    return Err(SaveError::Db { aggregate, source });
                }
            };
            let section = AtomicSection::begin(inner).await;
            let result = run_joined(aggregate, section, work).await;
            guard.finish();
            match result {
                Ok(value) => {
                    #[cfg(feature = "testing")]
                    super::races::watch(tx);
                    if events.may_append() {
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
                    if let Some(place) = &failure.possible_race {
                        tx.record_version_conflict(place.clone());
                    }
                    if let SaveError::Db { source, .. } = &failure.error {
                        tx.record_error(source);
                    }
                    Err(failure.into_joined_error(aggregate))
                }
            }
        }
    }
}

async fn run_in_new_transaction<T, F>(
    aggregate: &'static str,
    db: &DatabaseConnection,
    events: &EventIds,
    work: F,
) -> Result<(T, CommitStatus), SaveError>
where
    F: for<'t> AsyncFnOnce(ConnectionRef<'t>) -> Result<T, SaveFailure> + Send,
{
    let tx = begin(db, default_options(db)).await?.in_session_schema();
    let result = work(ConnectionRef::transaction(&tx)).await;
    #[cfg(feature = "testing")]
    super::races::end_transaction();
    match result {
        Ok(value) => {
            if !events.may_append() {
                commit(aggregate, tx).await?;
                return Ok((value, CommitStatus::Committed));
            }
            reach(FaultPoint::BeforeCommit).await.map_err(TxError::Commit)?;
            commit(aggregate, tx).await?;
            reach(FaultPoint::AfterCommit).await.map_err(TxError::Commit)?;
            signal::committed();
            Ok((value, CommitStatus::Committed))
        }
        Err(SaveFailure { error, .. }) => {
            tx.abort().await;
            if let SaveError::Db { source, .. } = &error {
                reconnect_if_read_only(db, source);
            }
            Err(detect_earlier_commit(aggregate, error, events, db).await)
        }
    }
}

/// Commits, and reports a deferred constraint like an immediate one.
async fn commit(aggregate: &'static str, tx: TransactionGuard) -> Result<(), SaveError> {
    tx.commit().await.map_err(|error| match TxError::from_commit(error) {
        TxError::Rejected(source) => SaveError::Db { aggregate, source },
        error => error.into(),
    })
}

/// Runs `work` in an open transaction, so that a caller that ignores its error cannot commit a partial save.
async fn run_joined<T, F>(
    aggregate: &'static str,
    section: Result<AtomicSection<'_>, DbErr>,
    work: F,
) -> Result<T, SaveFailure>
where
    F: for<'t> AsyncFnOnce(ConnectionRef<'t>) -> Result<T, SaveFailure> + Send,
{
    let lost = |source: DbErr| SaveFailure {
        transaction_lost: true,
        ..SaveFailure::from(SaveError::Db { aggregate, source })
    };
    let section = section.map_err(lost)?;
    // On cancellation, this future releases the connection before `section` is dropped.
    let result = work(section.connection()).await;
    match result {
        Ok(value) => {
            section.end(false).await.map_err(lost)?;
            Ok(value)
        }
        Err(mut failure) => {
            if let Err(error) = section.end(failure.may_have_written).await {
                tracing::debug!(%error, "failed to roll back the savepoint of a failed save");
                failure.transaction_lost = true;
            }
            Err(failure)
        }
    }
}

/// Replaces `error` with [`SaveError::AlreadyCommitted`] if an earlier attempt committed the whole save.
async fn detect_earlier_commit(
    aggregate: &'static str,
    error: SaveError,
    events: &EventIds,
    db: &DatabaseConnection,
) -> SaveError {
    let (true, Some(first), SaveError::Db { .. } | SaveError::NotFound { .. } | SaveError::Conflict { .. }) =
        (events.covers_all_roots, events.ids.first(), &error)
    else {
        return error;
    };
    // A mock would answer the lookup with an unrelated row.
    if db.is_mock_connection() {
        return error;
    }
    for event_id in &events.ids {
        match event_exists(db, *event_id).await {
            Ok(true) => {}
            // The original error is more useful than an error from this lookup.
            Ok(false) | Err(_) => return error,
        }
    }
    SaveError::AlreadyCommitted { aggregate, event_id: *first }
}
