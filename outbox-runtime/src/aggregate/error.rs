//! Errors from loading and saving aggregate roots.

use std::{any::Any, convert::Infallible, error::Error, fmt, iter::successors, sync::Arc};

use sea_orm::DbErr;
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
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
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
    /// A statement, deferred constraint or entity hook failed, or the database was unreachable.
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
    /// The row to update or delete does not exist.
    #[error("aggregate `{aggregate}` not found: its row was deleted or never inserted")]
    #[non_exhaustive]
    NotFound {
        /// The aggregate's name.
        aggregate: &'static str,
    },
    /// The row or its children changed after they were read, or the version differs from `expect_version`.
    /// `transact` retries on this error, except after `expect_version` or if the previous attempt expected the same
    /// rows.
    #[error("aggregate `{aggregate}` has changed since it was read; load it again, or report the conflict")]
    #[doc(alias("optimistic locking", "optimistic concurrency"))]
    #[non_exhaustive]
    Conflict {
        /// The aggregate's name.
        aggregate: &'static str,
    },
    /// Since the root was loaded, the same transaction has saved another root of its row, or a statement has changed a
    /// column that this save would overwrite. `transact` does not retry, because it would fail again.
    #[error(
        "cannot save aggregate `{aggregate}`: {}; make all changes on one root, or load it again after the other change",
        other_change(.column.as_deref())
    )]
    #[non_exhaustive]
    Superseded {
        /// The aggregate's name.
        aggregate: &'static str,
        /// The column that a statement has changed, as `table.column`.
        column: Option<String>,
    },
    /// The version column was assigned or would overflow.
    #[error(
        "version column of aggregate `{aggregate}` was assigned or would overflow; call `expect_version` instead of \
         assigning it, or use a wider integer type"
    )]
    #[non_exhaustive]
    Version {
        /// The aggregate's name.
        aggregate: &'static str,
    },
    /// A value of the root or a child has more decimal places than its column, so the row would differ from an event.
    #[error("cannot save aggregate `{aggregate}`: `{column}` has more than {scale} decimal places; round it first")]
    #[non_exhaustive]
    Scale {
        /// The aggregate's name.
        aggregate: &'static str,
        /// The column's name.
        column: &'static str,
        /// The number of decimal places that it stores.
        scale: u32,
    },
    /// The relation to a child is not supported, or the children do not fit it.
    #[error("cannot save children `{table}` of aggregate `{aggregate}`: {problem}")]
    #[non_exhaustive]
    Children {
        /// The aggregate's name.
        aggregate: &'static str,
        /// The children's table.
        table: &'static str,
        /// The cause.
        problem: &'static str,
    },
    /// A child was removed from one parent and added to another, which would delete and insert its row. The rows that
    /// refer to it would be lost, so the transaction cannot commit.
    ///
    /// A child can be reparented within one aggregate, unless its primary key includes its foreign key.
    #[error(
        "cannot save aggregate `{aggregate}`: reparenting a row of `{table}` would delete it and the rows that refer \
         to it; update its foreign key with SeaORM instead of changing the lists, or make it an aggregate of its own"
    )]
    #[non_exhaustive]
    ChildReparented {
        /// The aggregate's name.
        aggregate: &'static str,
        /// The child's table.
        table: &'static str,
    },
    /// The [placeholder](crate::aggregate::Generated) of a value that the database generates was copied to a place
    /// where the save does not replace it.
    #[error(
        "cannot save aggregate `{aggregate}`: {place} contains the placeholder of a generated value; take it from the \
         argument of `emit_with` or `schedule_timer_with`, save its row first, use `now()` for a time, or write a \
         constant default in Rust; list a column in `generated` only if the application never chooses its first value"
    )]
    #[non_exhaustive]
    Placeholder {
        /// The aggregate's name.
        aggregate: &'static str,
        /// Describes the event, header, timer or column.
        place: String,
    },
    /// A new root or child has a value for a column in `generated(…)`. Only keys may be supplied.
    ///
    /// A supplied zero cannot be told from a placeholder, so a column that the application ever sets in a new row must
    /// not be listed.
    #[error(
        "cannot insert aggregate `{aggregate}`: `{table}.{column}` is listed in `generated`, but has a value; if the \
         application chooses it, remove the column from that list and always set it; otherwise use \
         `Generated::generated()`, `None` or an empty value; to import rows, insert an `ActiveModel` and call `append`"
    )]
    #[non_exhaustive]
    Generated {
        /// The aggregate's name.
        aggregate: &'static str,
        /// The table of the root or child.
        table: &'static str,
        /// The column's name.
        column: &'static str,
    },
    /// The root's last save was rolled back or is not known to have committed. Load the root again.
    #[error("aggregate `{aggregate}` was already saved in a transaction that may have rolled back; reload it")]
    #[non_exhaustive]
    Spent {
        /// The aggregate's name.
        aggregate: &'static str,
    },
    /// The [`Tx`](crate::Tx) has an open savepoint. Rolling it back would undo the save while the root still appeared
    /// saved. Save on the savepoint, or end it first.
    #[error(
        "cannot save aggregate `{aggregate}` on a transaction with an open savepoint; save on the savepoint, or end \
         it first"
    )]
    #[non_exhaustive]
    SavepointOpen {
        /// The aggregate's name.
        aggregate: &'static str,
    },
    /// The save used a plain `DatabaseTransaction` on MySQL or MariaDB, where a cancellation could commit only part of
    /// it. No statement was sent. See also [`NotCancelSafe`](crate::aggregate::NotCancelSafe).
    #[error(
        "cannot save aggregate `{aggregate}` on a plain `DatabaseTransaction`, which is not cancel safe on MySQL and \
         MariaDB; use `transact`"
    )]
    #[non_exhaustive]
    PlainTransaction {
        /// The aggregate's name.
        aggregate: &'static str,
    },
    /// A handler or the reset of a [`Projection`](crate::Projection) tried to emit an event, change a timer or erase an
    /// aggregate, which every rebuild would repeat. Nothing was written.
    ///
    /// A projection can save and delete roots without events or timer changes. Its deletes do not cancel timers.
    #[error("cannot emit events, change timers or erase aggregate `{aggregate}` in a projection; use a consumer")]
    #[non_exhaustive]
    InProjection {
        /// The aggregate's name.
        aggregate: &'static str,
    },
    /// The root was deleted.
    #[error("cannot save aggregate `{aggregate}` after it was deleted")]
    #[non_exhaustive]
    Deleted {
        /// The aggregate's name.
        aggregate: &'static str,
    },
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
    /// A timer's name is empty, too long or contains a control character.
    #[error("invalid timer name {name:?}: use 1 to 128 characters, without control characters")]
    #[non_exhaustive]
    TimerName {
        /// The name.
        name: String,
    },
    /// The aggregate's sequence [continues in another outbox](crate::admin::copy_sequence).
    #[error("cannot append to aggregate `{aggregate}`: it has moved to another shard; repeat the change there")]
    #[non_exhaustive]
    Moved {
        /// The aggregate's name.
        aggregate: &'static str,
    },
    /// The aggregate is declared with `tenant`, but the operation ran outside
    /// [`with_tenant`](crate::aggregate::with_tenant). Nothing was written.
    #[error(
        "cannot use aggregate `{aggregate}` without a tenant; use `with_tenant`, or `--tenant` on the command line"
    )]
    #[non_exhaustive]
    TenantRequired {
        /// The aggregate's name.
        aggregate: &'static str,
    },
    /// The primary key cannot be encoded as an aggregate ID, was changed, is an auto-increment key of 0, or belongs to
    /// two loaded roots in one [`save_all`](crate::aggregate::save_all).
    #[error("cannot use the primary key of aggregate `{aggregate}` as an aggregate ID: {problem}")]
    #[non_exhaustive]
    Key {
        /// The aggregate's name.
        aggregate: &'static str,
        /// The reason the key is invalid.
        problem: String,
    },
    /// Two aggregates have the same `name` but different original names, so `append` would start a second sequence.
    #[error("cannot append to aggregate `{aggregate}`: `{other}` has the same `name`; give both the same `formerly`")]
    #[non_exhaustive]
    AmbiguousName {
        /// The aggregate's name.
        aggregate: &'static str,
        /// The Rust path of the other aggregate.
        other: &'static str,
    },
    /// [`erase`](crate::aggregate::Append::erase) cannot determine or clear the sensitive fields of an event or of its
    /// replacement. Nothing was erased.
    #[error("cannot erase event `{event_type}` version {schema_version} ({event_id}): {problem}")]
    #[non_exhaustive]
    NotErasable {
        /// The event's ID.
        event_id: Uuid,
        /// The event's type.
        event_type: String,
        /// The event's schema version.
        schema_version: u16,
        /// The cause and its remedy.
        problem: String,
    },
    /// [`erase`](crate::aggregate::Append::erase) has found events of the same ID from before the aggregate was
    /// declared with `tenant`. They could belong to any tenant, so nothing was erased. Use
    /// `outbox erase` with `--no-tenant` to erase them, or with `--tenant` and `--partial` to keep them.
    #[error(
        "cannot erase aggregate `{aggregate}`: its ID also has events without a tenant; if they are this tenant's, \
         first run `outbox erase {aggregate} ID --no-tenant --reason TEXT`; to keep them, pass `--tenant` and \
         `--partial` instead"
    )]
    #[non_exhaustive]
    EventsWithoutTenant {
        /// The aggregate's name.
        aggregate: &'static str,
    },
    /// [`erase`](crate::aggregate::Append::erase) ran above `READ COMMITTED` on PostgreSQL, where it would miss rows
    /// that are newer than the transaction's snapshot. Nothing was erased.
    #[error("cannot erase aggregate `{aggregate}` above READ COMMITTED; set `TxPolicy::isolation` in `transact_with`")]
    #[non_exhaustive]
    ErasureIsolation {
        /// The aggregate's name.
        aggregate: &'static str,
    },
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

fn other_change(column: Option<&str>) -> String {
    match column {
        Some(column) => format!("it would overwrite `{column}`, which another statement has changed since the load"),
        None => "this transaction has since changed it through `modify` or another root".to_owned(),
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
    /// The [`Tx`](crate::Tx) has an open savepoint. Rolling it back would release the row lock, so a later `save` could
    /// overwrite concurrent changes. Load on the savepoint, or end it first.
    #[error(
        "cannot lock aggregate `{aggregate}` on a transaction with an open savepoint; load it on the savepoint, or \
         end the savepoint first"
    )]
    #[non_exhaustive]
    SavepointOpen {
        /// The aggregate's name.
        aggregate: &'static str,
    },
    /// The relation to a child is not supported, or the children do not fit it.
    #[error("cannot load children `{table}` of aggregate `{aggregate}`: {problem}")]
    #[non_exhaustive]
    Children {
        /// The aggregate's name.
        aggregate: &'static str,
        /// The children's table.
        table: &'static str,
        /// The cause.
        problem: &'static str,
    },
    /// `history` was called for an aggregate in a shared sequence, whose events are not indexed by aggregate.
    #[error("cannot read the history of aggregate `{aggregate}`, which is in a shared sequence; use a projection")]
    #[non_exhaustive]
    SharedSequence {
        /// The aggregate's name.
        aggregate: &'static str,
    },
    /// `history` was called without a tenant for an aggregate that is declared with `tenant`.
    #[error("cannot read the history of aggregate `{aggregate}` without a tenant; wrap the call in `with_tenant`")]
    #[non_exhaustive]
    TenantRequired {
        /// The aggregate's name.
        aggregate: &'static str,
    },
    /// The key that was passed to `history` cannot be encoded, or a header of the scope, such as the tenant, is invalid.
    #[error("cannot read the history of aggregate `{aggregate}`: {problem}")]
    #[non_exhaustive]
    Key {
        /// The aggregate's name.
        aggregate: &'static str,
        /// The cause.
        problem: String,
    },
    /// The transaction of a `read` or of `transact` could not begin or commit.
    #[error(transparent)]
    Tx(#[from] TxError),
    /// A query failed, the database was unreachable, or a row of the log is corrupt.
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
    /// The method returned an error. Nothing was saved.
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
    /// A column to write has changed since the load.
    Overwrite {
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
