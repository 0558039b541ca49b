//! Errors from loading and saving aggregate roots.

use std::{any::Any, convert::Infallible, error::Error, fmt, iter::successors, sync::Arc};

use sea_orm::{DbErr, SqlErr};
use uuid::Uuid;

use crate::{
    db::{TxError, is_read_only, is_write_to_generated_column, may_be_missing_table, setup_hint, wrap_in_db_err},
    event::{BoxError, HeaderError, PayloadError},
};

/// An error returned by `save`, `save_all`, `delete` or [`append`](crate::aggregate::Append::append).
///
/// Unless documented otherwise, the root keeps its changes and events, with the same event IDs, and can be saved again.
///
/// ```
/// # use doc_fixtures::{Order, OrderEvent, order};
/// # use outbox_runtime::aggregate::SaveError;
/// async fn place(db: &sea_orm::DatabaseConnection) -> Result<(), SaveError> {
///     let mut order = Order::place(4_200);
///     match order.save(db).await {
///         // `AlreadyCommitted` means that an earlier attempt succeeded.
///         Ok(_) | Err(SaveError::AlreadyCommitted { .. }) => Ok(()),
///         Err(error) => Err(error),
///     }
/// }
/// # fn main() {}
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SaveError {
    /// A statement, deferred constraint or entity hook failed, or the database was unreachable. If the source reports a
    /// null `producer_id` after a test has truncated the tables, call `testing::reset`.
    #[error("failed to save aggregate `{aggregate}`{}{}", reason(.source), hint(.source))]
    #[non_exhaustive]
    Db {
        /// The aggregate's name.
        aggregate: &'static str,
        /// The underlying error.
        #[source]
        source: DbErr,
    },
    /// The transaction could not begin or commit.
    ///
    /// After [`TxError::Commit`] the outcome is unknown. Saving again returns [`SaveError::AlreadyCommitted`] if the
    /// commit succeeded and its events are still in the log.
    #[error(transparent)]
    Tx(#[from] TxError),
    /// A root could not be loaded. This variant lets a `transact` closure use `?` on both loads and saves.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// An event's payload is invalid. Remove the event with `retract(event_id)` and emit a valid one.
    #[error("invalid payload in event `{event_type}` ({event_id})")]
    #[non_exhaustive]
    Payload {
        /// The event's type.
        event_type: &'static str,
        /// The event's ID.
        event_id: Uuid,
        /// The reason the payload is invalid.
        #[source]
        source: PayloadError,
    },
    /// A header of an event or of the current scope is invalid. Unless only the scope around the save is at fault,
    /// remove the event with `retract(event_id)` and emit it again.
    #[error("invalid headers in event `{event_type}` ({event_id})")]
    #[non_exhaustive]
    Header {
        /// The event's type.
        event_type: &'static str,
        /// The event's ID.
        event_id: Uuid,
        /// The reason the headers are invalid.
        #[source]
        source: HeaderError,
    },
    /// The row to update or delete does not exist. A web service usually responds with HTTP 404.
    #[error("aggregate `{aggregate}` not found: its row was deleted or never inserted")]
    #[non_exhaustive]
    NotFound {
        /// The aggregate's name.
        aggregate: &'static str,
    },
    /// The row or its children changed after they were read, or the version differs from `expect_version`. `transact`
    /// retries on this error, except after `expect_version` or if the previous attempt expected the same rows. Load the
    /// root again, or respond with HTTP 409.
    #[error("aggregate `{aggregate}` has changed since it was read; load it again, or report the conflict")]
    #[doc(alias("optimistic locking", "optimistic concurrency"))]
    #[non_exhaustive]
    Conflict {
        /// The aggregate's name.
        aggregate: &'static str,
    },
    /// A value of this root cannot be stored: a number with too many decimal places, an assigned version or ignored
    /// field, children that do not fit their relation, a copied [placeholder](crate::aggregate::Generated), or a timer's
    /// name.
    #[error("{0}")]
    Invalid(String),
    /// The operation is not allowed here, which usually means that the calling code has to change. `transact` only
    /// retries it if another transaction may have changed a child.
    ///
    /// For example, the root was deleted, its last save may have rolled back, or the same transaction has changed its
    /// row in another way. The tenant may be wrong, or an erasure may be unable to clear an event. The message gives
    /// the reason and the remedy.
    #[error("{0}")]
    Refused(String),
    /// The events were already stored by an earlier attempt or by a clone of the root. Nothing was written twice. Load
    /// the root again.
    ///
    /// On a `DatabaseConnection`, this means that all events are stored; if only some are, the error is
    /// [`SaveError::Db`]. In a joined transaction, it means that at least one is stored. A [`Tx`](crate::Tx) then
    /// refuses to commit, and you must roll back a `DatabaseTransaction` yourself.
    #[error("events of aggregate `{aggregate}` are already stored (first event: {event_id}); reload the aggregate")]
    #[non_exhaustive]
    AlreadyCommitted {
        /// The aggregate's name.
        aggregate: &'static str,
        /// The ID of the first event in the save.
        event_id: Uuid,
    },
    /// The aggregate's sequence [continues in another outbox](crate::admin::copy_sequence).
    #[error("cannot append to aggregate `{aggregate}`: it has moved to another shard; repeat the change there")]
    #[non_exhaustive]
    Moved {
        /// The aggregate's name.
        aggregate: &'static str,
    },
    /// The primary key cannot be encoded as an aggregate ID, was changed, is 0, nil or empty instead of a placeholder,
    /// or belongs to two loaded roots in one [`save_all`](crate::aggregate::save_all). Use integer, text, UUID, enum,
    /// boolean, binary, date or time columns. For a generated key, use `generated()`.
    #[error("cannot use the primary key of aggregate `{aggregate}` as an aggregate ID: {problem}")]
    #[non_exhaustive]
    Key {
        /// The aggregate's name.
        aggregate: &'static str,
        /// The reason the key is invalid.
        problem: String,
    },
}

impl SaveError {
    pub(crate) fn superseded(aggregate: &str, change: &str) -> Self {
        Self::Refused(format!(
            "cannot save aggregate `{aggregate}`: {change}; make all changes on one root, or load it again after the \
             other change"
        ))
    }

    pub(crate) fn ignored(aggregate: &str, path: &str) -> Self {
        let (field, entry) = match path.strip_suffix('_').filter(|rest| rest.is_empty() || rest.ends_with('.')) {
            Some(parents) => ("a field that its model's `Debug` hides".to_owned(), format!("{parents}…")),
            None => (format!("`{path}`"), path.to_owned()),
        };
        Self::Invalid(format!(
            "cannot save aggregate `{aggregate}`: {field} has a value, but `#[sea_orm(ignore)]` keeps it from being \
             stored; remove `ignore`, and use `select_as` and `save_as` for a custom column type; if the value is \
             meant to be lost, add `silent({entry})` to `#[aggregate]`"
        ))
    }

    pub(crate) fn version(aggregate: &str) -> Self {
        Self::Invalid(format!(
            "version column of aggregate `{aggregate}` was assigned or would overflow; call `expect_version` instead \
             of assigning it, or use a wider integer type"
        ))
    }

    pub(crate) fn children(aggregate: &str, table: &str, problem: &str) -> Self {
        Self::Invalid(format!("cannot save children `{table}` of aggregate `{aggregate}`: {problem}"))
    }

    pub(crate) fn child_reparented(aggregate: &str, table: &str) -> Self {
        Self::Refused(format!(
            "cannot save aggregate `{aggregate}`: reparenting a row of `{table}` would delete it and the rows that \
             refer to it, and an earlier save may already have done so; to move the row, update its foreign key with \
             SeaORM instead of changing the lists; to copy it, give the copy a new key and the foreign key of its new \
             parent; see the recipes \"Reparenting a row between aggregates\" and \"Copying child rows\" in the guide"
        ))
    }

    pub(crate) fn placeholder(aggregate: &str, place: &str) -> Self {
        Self::Invalid(format!(
            "cannot save aggregate `{aggregate}`: {place} contains the placeholder of a generated value; take it from \
             the argument of `emit_with` or `schedule_timer_with`, save its row first, use `now()` for a time, or \
             write a constant default in Rust; list a column in `generated` only if the application never chooses its \
             first value"
        ))
    }

    pub(crate) fn savepoint_open(aggregate: &str) -> Self {
        Self::Refused(format!(
            "cannot save aggregate `{aggregate}` on a transaction with an open savepoint; save on the savepoint, or \
             end it first"
        ))
    }

    pub(crate) fn tenant(aggregate: &str, problem: &str) -> Self {
        Self::Refused(format!("cannot use aggregate `{aggregate}`: {problem}"))
    }
}

/// Returns the error of the database or hook unchanged, so that [`DbErr::sql_err`] works. A missing row becomes
/// [`DbErr::RecordNotUpdated`], as in SeaORM's `update`. Any other error is wrapped; see [`find_cause`].
impl From<SaveError> for DbErr {
    fn from(error: SaveError) -> Self {
        if matches!(&error, SaveError::Db { source, .. } if may_be_missing_table(source)) {
            // The message suggests a remedy, which the driver's error lacks.
            tracing::warn!(%error, "save failed");
        }
        match error {
            SaveError::Db { source, .. } => source,
            SaveError::Tx(error) => error.into(),
            SaveError::Load(error) => error.into(),
            SaveError::NotFound { .. } => Self::RecordNotUpdated,
            error => wrap_in_db_err("SaveError", error),
        }
    }
}

/// Returns the message of an error that may come from a hook. Omits the driver's messages, which can quote row data.
fn reason(error: &DbErr) -> String {
    match error {
        DbErr::ConnectionAcquire(_) | DbErr::Conn(_) | DbErr::Exec(_) | DbErr::Query(_) => String::new(),
        DbErr::Custom(message) => format!(": {message}"),
        error => format!(": {error}"),
    }
}

/// Suggests a remedy. Acquire timeouts are common on SQLite, where SeaORM's pool defaults to one connection.
fn hint(error: &DbErr) -> &'static str {
    if matches!(error, DbErr::ConnectionAcquire(_)) {
        ": no connection available; inside an open transaction, `save(&db)` needs a second connection, so pass the \
         transaction instead"
    } else if is_write_to_generated_column(error) {
        "; the database computes this column, so list it in `generated(…)` and do not assign to it"
    } else if matches!(error.sql_err(), Some(SqlErr::ForeignKeyConstraintViolation(_))) {
        ": a foreign key is violated; if a row refers to a child that is being deleted, clear that reference and save \
         first"
    } else if may_be_missing_table(error) {
        "; if the outbox tables are missing, call `outbox_runtime::migrate` at startup, or on PostgreSQL \
         add their schema to the connection's `search_path`"
    } else {
        setup_hint(error)
    }
}

/// An error returned by a root's `load` and `read` methods, or by `history`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LoadError {
    /// No row has the given primary key.
    #[error("aggregate `{aggregate}` not found")]
    #[non_exhaustive]
    NotFound {
        /// The aggregate's name.
        aggregate: &'static str,
    },
    /// The children do not fit their relation, or the key or tenant that was passed to `history` is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The [`Tx`](crate::Tx) has an open savepoint, whose rollback would release the row lock. Or `history` was called
    /// in the wrong tenant scope, or for an aggregate in a shared sequence.
    #[error("{0}")]
    Refused(String),
    /// The transaction of a `read` or of `transact` could not begin or commit.
    #[error(transparent)]
    Tx(#[from] TxError),
    /// A query failed, the database was unreachable, or a row of the log is corrupt. `history` needs a grant of its
    /// own, which the guide's chapter on database privileges lists.
    #[error("failed to load aggregate `{aggregate}`{}", load_hint(.source))]
    #[non_exhaustive]
    Db {
        /// The aggregate's name.
        aggregate: &'static str,
        /// The underlying error.
        #[source]
        source: DbErr,
    },
}

fn load_hint(error: &DbErr) -> &'static str {
    if is_read_only(error) {
        ": a read-only transaction or server cannot lock it; use `read` if you do not save it"
    } else {
        setup_hint(error)
    }
}

/// Returns the database's error unchanged. A missing row becomes [`DbErr::RecordNotFound`].
impl From<LoadError> for DbErr {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::Db { source, .. } => source,
            LoadError::Tx(error) => error.into(),
            LoadError::NotFound { .. } => Self::RecordNotFound(error.to_string()),
            error => wrap_in_db_err("LoadError", error),
        }
    }
}

/// An error returned by a root's `modify`.
///
/// A rejection displays as the method's error. The error of a load or save is the source. After `?` has converted this
/// into an [`anyhow::Error`], [`find_cause`] finds any of the three.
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
#[derive(Debug)]
pub enum ModifyError<E> {
    /// The method returned an error. Nothing was saved. A transaction that you passed remains usable.
    Rejected(E),
    /// The root does not exist or could not be loaded.
    Load(LoadError),
    /// The save failed, or the transaction could not begin or commit. After [`TxError::Commit`] the outcome is unknown.
    Save(SaveError),
}

impl<E: fmt::Display> fmt::Display for ModifyError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // Passing `f` on would make anyhow append its sources after `{:#}`, and a report would then repeat them.
            Self::Rejected(error) => write!(f, "{error}"),
            Self::Load(LoadError::NotFound { aggregate }) => write!(f, "the `{aggregate}` to modify does not exist"),
            Self::Save(SaveError::Conflict { aggregate }) => {
                write!(f, "the `{aggregate}` to modify has been changed by another request")
            }
            Self::Load(_) => f.write_str("cannot load the root to modify"),
            Self::Save(SaveError::Tx(TxError::Nested)) => f.write_str("`modify` was given the pool instead of `tx`"),
            Self::Save(_) => f.write_str("cannot store the modified root"),
        }
    }
}

impl<E: fmt::Debug + fmt::Display + 'static> Error for ModifyError<E> {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            // The bound `E: Error` would exclude these two types. Their sources carry marks such as `permanent`.
            Self::Rejected(error) => match <dyn Any>::downcast_ref::<anyhow::Error>(error) {
                Some(error) => error.source(),
                None => <dyn Any>::downcast_ref::<BoxError>(error)?.source(),
            },
            Self::Load(error) => Some(error),
            Self::Save(error) => Some(error),
        }
    }
}

impl<E> From<LoadError> for ModifyError<E> {
    fn from(error: LoadError) -> Self {
        Self::Load(error)
    }
}

impl<E> From<SaveError> for ModifyError<E> {
    fn from(error: SaveError) -> Self {
        Self::Save(error)
    }
}

impl From<ModifyError<Infallible>> for SaveError {
    fn from(error: ModifyError<Infallible>) -> Self {
        match error {
            ModifyError::Load(error) => error.into(),
            ModifyError::Save(error) => error,
        }
    }
}

impl From<ModifyError<Infallible>> for DbErr {
    fn from(error: ModifyError<Infallible>) -> Self {
        SaveError::from(error).into()
    }
}

/// An error writing or deleting the row.
///
/// A hook can return any [`DbErr`], including `RecordNotUpdated`, even after the row was written. Hook errors are
/// therefore always [`WriteError::Db`], never [`WriteError::NotFound`] or [`WriteError::Conflict`].
#[derive(Debug)]
pub(super) enum WriteError {
    /// A statement or hook failed. Data may have been written.
    Db(DbErr),
    /// The row does not exist.
    NotFound {
        /// Whether a hook ran a statement and may therefore have written data.
        hook_ran_sql: bool,
    },
    /// No row has the key and version with which the root was loaded.
    Conflict {
        /// Whether a hook ran a statement and may therefore have written data.
        hook_ran_sql: bool,
    },
    /// Another statement has changed the loaded rows, although no other root can have done so.
    Changed {
        /// The name of the table, and of the column unless rows were added or removed.
        place: String,
        /// The root's lock does not stop another transaction from changing a child, for example by a cascade.
        is_child: bool,
    },
    /// A column in `generated(…)` has a `DEFAULT`, but its type has no placeholder that differs from data.
    Default {
        /// The names of the table and the column.
        column: String,
    },
    /// The version column would overflow.
    Version,
    /// A hook changed the primary key of a stored row.
    KeyChanged,
    /// A value has more decimal places than its column.
    Scale {
        /// The column's name.
        column: &'static str,
        /// The number of decimal places that it stores.
        scale: u32,
    },
    /// The relation to a child is not supported, or the children do not fit it.
    Children {
        /// The children's table.
        table: &'static str,
        /// The cause.
        problem: &'static str,
    },
}

impl From<DbErr> for WriteError {
    fn from(error: DbErr) -> Self {
        Self::Db(error)
    }
}

/// Returns the first error of type `T` among `error` and its sources, even if it was converted into a [`DbErr`].
///
/// `error` can be the `DbErr` itself, or any error that has it as a source or wraps it transparently, as Loco's error
/// does. A transparent wrapper around `T` itself hides it, so match on such a wrapper directly.
/// The error of a method that was passed to `modify` is found too. For an [`anyhow::Error`], pass `&*error`.
///
/// ```
/// use outbox_runtime::{
///     TxError,
///     aggregate::{SaveError, find_cause},
/// };
///
/// fn http_status(error: &sea_orm::DbErr) -> u16 {
///     if let Some(SaveError::Conflict { .. }) = find_cause::<SaveError>(error) {
///         409
///     } else if let Some(TxError::Commit(_)) = find_cause::<TxError>(error) {
///         504 // The transaction may have committed.
///     } else {
///         500
///     }
/// }
/// # assert_eq!(http_status(&TxError::Commit(sea_orm::DbErr::RecordNotInserted).into()), 504);
/// ```
#[doc(alias("downcast", "is_conflict"))]
pub fn find_cause<'e, T: Error + 'static>(error: &'e (dyn Error + 'static)) -> Option<&'e T> {
    successors(Some(error), |&error| direct_cause(error)).find_map(|cause| match cause.downcast_ref() {
        Some(ModifyError::<T>::Rejected(rejection)) => Some(rejection),
        _ => cause.downcast_ref(),
    })
}

/// Like `source`, but does not skip the error inside an `Arc` or a transparent variant of our errors.
fn direct_cause<'e>(error: &'e (dyn Error + 'static)) -> Option<&'e (dyn Error + 'static)> {
    if let Some(shared) = error.downcast_ref::<Arc<dyn Error + Send + Sync>>() {
        return Some(&**shared);
    }
    if let Some(ModifyError::<anyhow::Error>::Rejected(inner)) = error.downcast_ref() {
        return Some(&**inner);
    }
    if let Some(ModifyError::<BoxError>::Rejected(inner)) = error.downcast_ref() {
        return Some(&**inner);
    }
    if let Some(LoadError::Tx(inner)) = error.downcast_ref() {
        return Some(inner);
    }
    match error.downcast_ref::<SaveError>() {
        Some(SaveError::Tx(inner)) => Some(inner),
        Some(SaveError::Load(inner)) => Some(inner),
        _ => error.source(),
    }
}
