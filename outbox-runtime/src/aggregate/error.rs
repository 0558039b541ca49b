//! Errors from loading and saving aggregate roots.

use sea_orm::DbErr;
use uuid::Uuid;

use crate::{
    db::{PERMISSION_HINT, TxError, is_permission_denied, may_be_missing_table},
    event::PayloadError,
};

/// An error returned by `save`, `save_all` or `delete`.
///
/// Unless documented otherwise, the root keeps its changes and events, with the same event IDs, and can be saved again.
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// # use outbox_runtime::SaveError;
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
    /// A statement or entity hook failed, or the database was unreachable.
    #[error("the database refused to store aggregate `{aggregate}`{}", hint(.source))]
    Db {
        /// The aggregate's name.
        aggregate: &'static str,
        /// The underlying error.
        #[source]
        source: DbErr,
    },
    /// The transaction could not begin or commit.
    ///
    /// After a failed `COMMIT` the outcome is unknown. Saving again returns [`SaveError::AlreadyCommitted`] if the
    /// commit succeeded and its events are still in the log. With [`Retention::None`](crate::Retention::None), they
    /// remain only until they are published.
    #[error(transparent)]
    Tx(#[from] TxError),
    /// An event's payload is invalid. Remove the event with `retract(event_id)` and emit a valid one.
    #[error("event `{event_type}` ({event_id}) cannot be stored")]
    Payload {
        /// The event's type.
        event_type: &'static str,
        /// The event's ID.
        event_id: Uuid,
        /// The reason the payload is invalid.
        #[source]
        source: PayloadError,
    },
    /// The row to update or delete does not exist.
    #[error(
        "aggregate `{aggregate}` has no row with this key: it was deleted, or never inserted (use \
         `{root}::new` for a new one)"
    )]
    NotFound {
        /// The aggregate's name.
        aggregate: &'static str,
        /// The name of the aggregate's root type.
        root: &'static str,
    },
    /// Another transaction changed the row after it was read. `transact` retries on this error.
    #[error(
        "aggregate `{aggregate}` was changed by another transaction since it was read: load it again, or use `transact`"
    )]
    Conflict {
        /// The aggregate's name.
        aggregate: &'static str,
    },
    /// The version column is not set or would overflow.
    #[error(
        "the version column of aggregate `{aggregate}` is not set or at its end: build the root from a row that was \
         read"
    )]
    Version {
        /// The aggregate's name.
        aggregate: &'static str,
    },
    /// The root's last save was rolled back or is not known to have committed. Load the root again.
    #[error(
        "aggregate `{aggregate}` was already saved in a transaction that may have rolled back: rebuild it from the row"
    )]
    Spent {
        /// The aggregate's name.
        aggregate: &'static str,
    },
    /// The [`Tx`](crate::Tx) has an open savepoint. Rolling it back would undo the save while the root still appeared
    /// saved. Save on the savepoint, or end it first.
    #[error(
        "aggregate `{aggregate}` cannot be saved on a transaction while a savepoint of it is open: save on the \
         savepoint, or end it first"
    )]
    SavepointOpen {
        /// The aggregate's name.
        aggregate: &'static str,
    },
    /// The root was deleted.
    #[error("aggregate `{aggregate}` was deleted: nothing more can be saved on it")]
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
    #[error("the events of aggregate `{aggregate}` are stored already (`{event_id}`): rebuild the root from the row")]
    AlreadyCommitted {
        /// The aggregate's name.
        aggregate: &'static str,
        /// The ID of the first event in the save.
        event_id: Uuid,
    },
    /// `delete` cannot store an event from `emit_with`, which requires the saved row.
    #[error("`{event_type}` was emitted by `emit_with`, which needs the saved row: use `emit` before `delete`")]
    NoRow {
        /// The event's type.
        event_type: &'static str,
    },
    /// The primary key cannot be encoded as an aggregate ID.
    #[error("the primary key of aggregate `{aggregate}` cannot be an aggregate id: {problem}")]
    Key {
        /// The aggregate's name.
        aggregate: &'static str,
        /// The reason the key is invalid.
        problem: String,
    },
}

/// Suggests a remedy. Acquire timeouts are common on SQLite, where SeaORM's pool defaults to one connection.
fn hint(error: &DbErr) -> &'static str {
    if matches!(error, DbErr::ConnectionAcquire(_)) {
        ": no connection came free; a `save(&db)` inside an open transaction needs a second one, so pass the \
         transaction instead"
    } else if may_be_missing_table(error) {
        "; if the outbox tables are missing: add `outbox_runtime::migrations()` to your `Migrator` and run it"
    } else if is_permission_denied(error) {
        PERMISSION_HINT
    } else {
        ""
    }
}

/// An error returned by a root's `load` or `find`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LoadError {
    /// No row has the given primary key.
    #[error("aggregate `{aggregate}` has no row with this key")]
    NotFound {
        /// The aggregate's name.
        aggregate: &'static str,
    },
    /// The [`Tx`](crate::Tx) has an open savepoint. Rolling it back would release the row lock, so a later `save` could
    /// overwrite concurrent changes. Load on the savepoint, or end it first.
    #[error(
        "aggregate `{aggregate}` cannot be locked in a transaction while a savepoint of it is open: load it on the \
         savepoint, or end that first"
    )]
    SavepointOpen {
        /// The aggregate's name.
        aggregate: &'static str,
    },
    /// The query failed, or the database was unreachable.
    #[error("aggregate `{aggregate}` could not be read")]
    Db {
        /// The aggregate's name.
        aggregate: &'static str,
        /// The underlying error.
        #[source]
        source: DbErr,
    },
}
