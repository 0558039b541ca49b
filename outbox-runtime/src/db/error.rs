//! Errors from database operations and transactions.

use std::{error::Error, iter::successors, sync::Arc};

use sea_orm::{ConnAcquireErr, DatabaseConnection, DbBackend, DbErr, RuntimeErr, SqlxError};

use super::classify::{
    database_error, is_connection_lost, is_invalid_data, is_outage, is_permission_denied,
    is_prepared_statement_conflict, is_raised_by_trigger, is_rolled_back, is_startup_parameter_refused, is_transient,
    may_lack_producer_id,
};
use crate::event::{BoxError, chain, excerpt, strip_value};

/// The remedy in every message about application code that uses the pool during a delivery.
pub(crate) const POOL_FUNCTION_HINT: &str = "to call a function that uses the pool from a consumer, make it safe to \
    repeat, and wrap it in `outside_transaction` in an `at_least_once` step of `effects` (see \"Calling existing \
    functions\" in the guide)";

/// Returns a suffix for an error message if the setup of the database caused `error`, and otherwise an empty string.
pub(crate) fn setup_hint(error: &DbErr) -> &'static str {
    if is_permission_denied(error) {
        ": the database role lacks a required privilege; see \"Database privileges\" in the guide"
    } else if is_prepared_statement_conflict(error) {
        ": a pooler in transaction mode mixed up prepared statements; set `max_prepared_statements` in PgBouncer 1.21 \
         or later, or add `statement-cache-capacity=0` to the database URL and run every query in a transaction"
    } else if may_lack_producer_id(error) {
        "; if `outbox_meta` is empty, as after a `TRUNCATE`, restore it or, in a test, call \
         `outbox_runtime::testing::reset`"
    } else if is_startup_parameter_refused(error) {
        ": the pooler refused a connection parameter; add `extra_float_digits` to PgBouncer's \
         `ignore_startup_parameters`, and set other parameters on the role or database"
    } else {
        ""
    }
}

/// Formats an error and its sources for the log. If the message of a database or of a column's decoder may quote a
/// value, returns only the kind of that error.
pub fn logged_error(error: &(dyn Error + 'static)) -> String {
    let mut causes = successors(Some(error), |&cause| cause.source());
    causes.find_map(|cause| describe_without_values(cause.downcast_ref()?)).unwrap_or_else(|| chain(error))
}

/// Returns `None` if the message of `error` quotes no value.
fn describe_without_values(error: &DbErr) -> Option<String> {
    if let Some(found) = database_error(error).filter(|_| is_invalid_data(error) || is_raised_by_trigger(error)) {
        let constraint = found.constraint().map(|name| format!(" in `{name}`")).unwrap_or_default();
        return Some(format!("database error {} ({:?}){constraint}", found.code().unwrap_or_default(), found.kind()));
    }
    let DbErr::Query(RuntimeErr::SqlxError(source)) = error else { return None };
    let SqlxError::ColumnDecode { index, .. } = &**source else { return None };
    Some(format!("column {index} does not decode"))
}

/// An error reading or writing the outbox or inbox tables.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// A statement failed, or the database was unreachable.
    #[error("database operation on the outbox or inbox tables failed{}", setup_hint(.0))]
    Db(#[from] DbErr),
    /// A transaction could not be opened or committed.
    #[error(transparent)]
    Tx(#[from] TxError),
    /// The tables are missing or uninitialized. MySQL and MariaDB also hide tables on which the role has no privilege.
    #[error(
        "outbox or inbox schema is missing or incomplete; call `outbox_runtime::migrate` or run `outbox migrate`, \
         or check the connection's schema and the role's privileges"
    )]
    NotMigrated,
    /// The tables are older than this build, or so much newer that it cannot use them.
    #[error(
        "{schema} schema revision is {found}, but this build uses revision {expected}; {}",
        schema_remedy(*.found, *.compatible, *.expected)
    )]
    #[non_exhaustive]
    SchemaVersion {
        /// The affected schema: `outbox` or `inbox`.
        schema: &'static str,
        /// The revision of the tables.
        found: i32,
        /// The oldest revision whose builds can use the tables.
        compatible: i32,
        /// The revision that this build uses.
        expected: i32,
    },
    /// The tables differ from those of their recorded revision, for example because a column is missing.
    #[error(
        "the {schema} tables do not match this build: {problem}; call `outbox_runtime::migrate` or run `outbox migrate`"
    )]
    #[non_exhaustive]
    Tables {
        /// The affected schema: `outbox` or `inbox`.
        schema: &'static str,
        /// The first differences.
        problem: String,
    },
    /// The Cargo feature for this database is disabled.
    #[error("database backend {0:?} is not enabled; enable its Cargo feature in outbox-runtime")]
    Backend(DbBackend),
    /// The operation did not complete within the given timeout. Check the database's load, locks and connectivity.
    #[error("database operation timed out after {0:?}")]
    TimedOut(std::time::Duration),
    /// A row that this process has written is not there. The transaction was rolled back. In `transact_once`, restore
    /// `search_path` or the selected database before returning. Let errors propagate, because a swallowed deadlock ends
    /// the transaction on MySQL. If a consumer's row in `outbox_consumer_registry` was deleted, restart the consumer.
    #[error(
        "an expected row of `{table}` is missing; application code must not end the transaction or leave another \
         `search_path` or database selected. If the row was deleted, restart this process"
    )]
    #[non_exhaustive]
    RowMissing {
        /// The name of the table.
        table: &'static str,
    },
    /// A database setting would make work stall or disappear without an error, or the rules for a
    /// staging copy forbid the work.
    #[error("{problem}; {remedy}")]
    #[non_exhaustive]
    Setting {
        /// The setting and its effect.
        problem: String,
        /// The suggested action.
        remedy: &'static str,
    },
    /// A row contains a value that is invalid for this version of the library. Check the named table for manual
    /// changes.
    #[error("invalid data in table `{table}`: {found}")]
    #[non_exhaustive]
    Corrupt {
        /// The name of the table.
        table: &'static str,
        /// A description of the invalid value.
        found: String,
    },
}

impl StoreError {
    /// Returns the underlying SeaORM error, if any.
    pub(crate) fn database_error(&self) -> Option<&DbErr> {
        match self {
            Self::Db(error) | Self::Tx(TxError::Begin(error) | TxError::Commit(error) | TxError::Rejected(error)) => {
                Some(error)
            }
            _ => None,
        }
    }

    pub(crate) fn is_connection_lost(&self) -> bool {
        self.database_error().is_some_and(is_connection_lost)
    }

    /// Returns whether the database role lacks a privilege.
    #[doc(hidden)]
    pub fn is_permission_denied(&self) -> bool {
        self.database_error().is_some_and(is_permission_denied)
    }

    /// Converts a permission error to `Ok(None)`.
    pub(crate) fn unless_denied<T>(result: Result<T, Self>) -> Result<Option<T>, Self> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(error) if error.is_permission_denied() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns whether the pool was closed, which is permanent.
    pub(crate) fn is_closed(&self) -> bool {
        matches!(self.database_error(), Some(DbErr::ConnectionAcquire(ConnAcquireErr::ConnectionClosed)))
    }

    /// Returns whether the cause is a closed pool, an outage or a conflict, and not the statement itself.
    pub(crate) fn is_temporary(&self, db: &DatabaseConnection) -> bool {
        let backend = db.get_database_backend();
        self.is_closed() || self.database_error().is_some_and(|error| is_outage(error) || is_transient(backend, error))
    }
}

fn schema_remedy(found: i32, compatible: i32, expected: i32) -> String {
    if found < expected {
        "run `outbox migrate`".to_owned()
    } else {
        format!("upgrade outbox-runtime to a release that uses at least revision {compatible}")
    }
}

/// An error beginning or committing a transaction.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TxError {
    /// No connection could be acquired, or `BEGIN` failed. Check the pool size, and whether this task already holds a
    /// connection.
    #[error("failed to begin a transaction{}", begin_hint(.0))]
    Begin(#[source] DbErr),
    /// The database rejected `COMMIT`, for example because of a deferred constraint. The transaction was rolled back.
    #[error("transaction rolled back: the database rejected COMMIT")]
    Rejected(#[source] DbErr),
    /// `COMMIT` failed for another reason, such as a lost connection. The transaction may or may not have committed.
    #[error("COMMIT failed; the outcome of the transaction is unknown")]
    Commit(#[source] DbErr),
    /// A statement failed, but the closure returned `Ok`. The transaction was rolled back.
    #[error(
        "transaction rolled back: a statement failed, but the closure returned `Ok`; return the error, or run the \
         statement in a savepoint (`tx.begin()`) and roll that back"
    )]
    Aborted,
    /// A `save` was cancelled, for example by a timeout, or a savepoint was left open. The transaction was rolled back.
    #[error(
        "transaction rolled back: a `save` was cancelled or a savepoint was left open; await every `save` and end \
         every savepoint before returning `Ok`"
    )]
    Unfinished,
    /// A root that was loaded, saved or dropped in the transaction has unsaved events or timer changes. The transaction
    /// was rolled back.
    #[error(
        "transaction rolled back: {} has unsaved events or timers; call `save(tx)` or `discard()` on it",
        describe_root(.aggregate, .aggregate_id.as_deref())
    )]
    #[non_exhaustive]
    Unsaved {
        /// The aggregate's name.
        aggregate: &'static str,
        /// The root's encoded primary key, or `None` if it has never been saved.
        aggregate_id: Option<String>,
    },
    /// A write or transaction was started on a pool inside a handler or `transact` closure of that pool. No statement
    /// was sent.
    ///
    /// Other pools and spawned tasks are not detected. Plain SeaORM calls fail only on the pool of `testing::database`.
    #[error(
        "cannot write on the pool inside a handler or `transact`, because the write would commit separately; pass `tx` \
         to `save` or `modify`, and do not start another `transact`; if the write must survive a rollback, make it \
         after `transact` has returned; {POOL_FUNCTION_HINT}"
    )]
    Nested,
    /// A write or transaction was started on a consumer's pool inside its effects closure. No statement was sent. If
    /// the write is safe to repeat, see [`outside_transaction`](crate::outside_transaction).
    #[error(
        "cannot write on the pool inside an effects closure, because a retry would repeat the write; return a value, \
         and write in the handler of `on_with_effects`; {POOL_FUNCTION_HINT}"
    )]
    InEffects,
    /// [`outside_transaction`](crate::outside_transaction) was used inside a handler or `transact` closure. Its
    /// future was not polled.
    #[error(
        "cannot use `outside_transaction` inside a handler or `transact`, because waiting for a second connection can \
         deadlock; write after `transact` has returned; {POOL_FUNCTION_HINT}"
    )]
    OutsideTransaction,
}

impl TxError {
    /// Classifies an error from `COMMIT`.
    pub(crate) fn from_commit(error: DbErr) -> Self {
        if is_rolled_back(&error) { Self::Rejected(error) } else { Self::Commit(error) }
    }

    /// Returns whether retrying the whole transaction may succeed.
    pub(crate) fn is_transient(&self, db: &DatabaseConnection) -> bool {
        match self {
            Self::Begin(error) | Self::Commit(error) | Self::Rejected(error) => {
                is_transient(db.get_database_backend(), error)
            }
            Self::Aborted
            | Self::Unfinished
            | Self::Unsaved { .. }
            | Self::Nested
            | Self::InEffects
            | Self::OutsideTransaction => false,
        }
    }
}

/// Returns the database's error unchanged after [`TxError::Begin`] and [`TxError::Rejected`]. Wraps the other variants,
/// so that [`find_cause`](crate::aggregate::find_cause) can tell a [`TxError::Commit`] from a rollback.
impl From<TxError> for DbErr {
    fn from(error: TxError) -> Self {
        match error {
            TxError::Begin(source) | TxError::Rejected(source) => source,
            error => wrap_in_db_err("TxError", error),
        }
    }
}

/// Wraps an error of the type named `from` in the only variant of [`DbErr`] that keeps the type of its source.
///
/// Frameworks often log only the message of a `DbErr`, so that message includes the error's own sources.
pub(crate) fn wrap_in_db_err(from: &'static str, error: impl Error + Send + Sync + 'static) -> DbErr {
    let source: Arc<dyn Error + Send + Sync> =
        if error.source().is_some() { Arc::new(WithReason::new(Box::new(error))) } else { Arc::new(error) };
    DbErr::TryIntoErr { from, into: "DbErr", source }
}

/// Displays an error together with its sources.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct WithReason {
    message: String,
    source: BoxError,
}

impl WithReason {
    fn new(source: BoxError) -> Self {
        // Errors about a payload are already redacted, but serde may quote any value of a stored response.
        let json = source.source().and_then(|cause| cause.downcast_ref::<serde_json::Error>());
        let message = match json.and_then(|json| strip_value(&json.to_string())) {
            Some(reason) => format!("{source}: {reason}"),
            None => chain(&*source),
        };
        Self { message, source }
    }
}

fn describe_root(aggregate: &str, id: Option<&str>) -> String {
    match id {
        Some(id) => format!("aggregate `{aggregate}` with ID `{id}`", id = excerpt(id)),
        None => format!("a new root of aggregate `{aggregate}`"),
    }
}

fn begin_hint(error: &DbErr) -> &'static str {
    if matches!(error, DbErr::ConnectionAcquire(_)) {
        ": no connection available; inside an open transaction, pass the transaction instead of the connection"
    } else if is_transient(DbBackend::Sqlite, error) {
        ": another transaction holds the database lock; inside an open transaction, pass the transaction instead of \
         the connection"
    } else {
        setup_hint(error)
    }
}
