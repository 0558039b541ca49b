//! Writes an `ActiveModel` together with its change event.
//!
//! An active model may lack values, so it cannot become a root. It is passed to the hooks and the database as it is.

use futures_util::future::BoxFuture;
use sea_orm::{ConnectionTrait as _, sea_query::IntoValueTuple as _};
use tracing::Instrument as _;

use super::diff::Transition;
use crate::{
    aggregate::{
        ConnectionKind, OutboxConnection,
        children::relation::Table,
        entity::ActiveRow,
        error::{LoadError, ModifyError, SaveError, WriteError},
        key,
        load::KeyOf,
        modify::delete_by_key,
        root::Aggregate,
        row::RowWriter,
        save::{SaveFuture, append_events, build_changed, check_may_append, check_tenant},
        save_transaction::{self, EventIds, SaveFailure},
        untyped::{UntypedRow, integer, integer_like},
    },
    db::{ConnectionRef, Tx, check_not_nested},
    store::outbox::append::lock_shared_sequence,
    telemetry::span,
};

/// Writes an `ActiveModel`, and stores its [`Changed`](crate::aggregate::Changed) in the same transaction. Implemented by
/// [`aggregate`](macro@crate::aggregate) for a root with `changes(…)`.
///
/// Each method takes a pool or a transaction, like `save`. Its [`SaveError`] converts to a `DbErr`. An error or a
/// cancellation has the same effect on a transaction as that of a save.
///
/// To find the old values, `update` reads the row first. So does the `save` or `delete` of a root that was not loaded
/// just before in the same transaction. `modify` sends the same statements as with a handwritten event.
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/entity.rs"));
/// # entity!(tags, "tags", { pub id: i64, pub name: String, pub colour: String });
/// use outbox_runtime::prelude::*;
/// use sea_orm::{DatabaseConnection, DbErr, Set};
///
/// #[aggregate(name = "tag", changes(name, colour))]
/// struct Tag {
///     row: tags::Model,
/// }
///
/// async fn rename(db: &DatabaseConnection, id: i64, name: String) -> Result<tags::Model, DbErr> {
///     let row = tags::ActiveModel { id: Set(id), name: Set(name), ..Default::default() };
///     Ok(Tag::update(db, row).await?)
/// }
/// # fn main() {}
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` does not record its changes",
    note = "add `changes(…)` with the columns to record to its `#[aggregate(…)]`"
)]
pub trait Tracked: Aggregate {
    #[doc(hidden)]
    const __HAS_CHANGES: ();

    /// Inserts `row` like `ActiveModelTrait::insert`. Hooks run, and a column that is `NotSet` gets its default.
    ///
    /// # Errors
    ///
    /// Returns a [`SaveError`] if a statement or hook fails, or the key, tenant or a header is invalid.
    fn insert<C: OutboxConnection>(db: &C, row: Self::Row) -> BoxFuture<'_, Result<Self::Model, SaveError>> {
        into_model::<Self>(write(Self::__table(), Box::new(row), Write::Insert, db.connection_kind()))
    }

    /// Updates the `Set` columns of `row` like `ActiveModelTrait::update`. It first locks and reads the stored row, which
    /// has the old values.
    ///
    /// With `version = …`, the stored version is incremented. Unless the version of `row` is `NotSet`, it must equal the
    /// stored one.
    ///
    /// # Errors
    ///
    /// Returns [`SaveError::NotFound`] if the row does not exist, and [`SaveError::Conflict`] if it has another version.
    /// Otherwise fails like [`insert`](Self::insert).
    fn update<C: OutboxConnection>(db: &C, row: Self::Row) -> BoxFuture<'_, Result<Self::Model, SaveError>> {
        into_model::<Self>(write(Self::__table(), Box::new(row), Write::Update, db.connection_kind()))
    }

    /// Locks and loads the root, and calls its `delete`. That runs the hooks, deletes the children and cancels the timers.
    /// Returns `false` if the row does not exist.
    ///
    /// # Errors
    ///
    /// Returns a [`SaveError`] if the root cannot be loaded or deleted.
    fn delete_by_id<C: OutboxConnection>(db: &C, id: KeyOf<Self>) -> BoxFuture<'_, Result<bool, SaveError>> {
        let deleted = delete_by_key::<Self>(db.connection_kind(), id.into_value_tuple());
        Box::pin(async move {
            match deleted.await {
                Ok(_) => Ok(true),
                Err(ModifyError::Load(LoadError::NotFound { .. })) => Ok(false),
                Err(error) => Err(error.into()),
            }
        })
    }
}

fn into_model<A: Aggregate>(written: SaveFuture<'_, UntypedRow>) -> SaveFuture<'_, A::Model> {
    Box::pin(async move {
        written.await?.model::<A::Model>().cloned().map_err(|source| SaveError::Db { aggregate: A::NAME, source })
    })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Write {
    Insert,
    Update,
}

/// The result of [`write_on`].
struct Written {
    /// The row that `after_save` has returned.
    row: UntypedRow,
    aggregate_id: String,
    #[cfg_attr(not(feature = "testing"), allow(dead_code, reason = "only tests look for missing events"))]
    transition: Transition,
}

fn write<'a>(
    table: &'static Table,
    row: ActiveRow,
    write: Write,
    db: ConnectionKind<'a>,
) -> SaveFuture<'a, UntypedRow> {
    Box::pin(async move {
        let aggregate = table.aggregate;
        let joined = db.as_tx();
        if let ConnectionKind::Pool(pool) = db {
            check_not_nested(pool)?;
        }
        check_may_append(db, aggregate)?;
        check_tenant(aggregate)?;
        if joined.is_some_and(Tx::has_open_savepoint) {
            return Err(SaveError::savepoint_open(aggregate));
        }
        if write == Write::Update && row.key().is_none() {
            return Err(SaveError::Key {
                aggregate,
                problem: "the key of the `ActiveModel` is `NotSet`; set it".into(),
            });
        }
        #[cfg(feature = "testing")]
        let given = row.duplicate();
        let is_mock = joined.map_or_else(|| db.is_mock_connection(), Tx::is_mock);
        let work = async move |tx: ConnectionRef<'_>| write_on(table, row, write, is_mock, joined, tx).await;
        let saved = save_transaction::run(aggregate, db, EventIds::appended(&[]).with_changes(table), work);
        let (written, _) = saved.instrument(span::save(aggregate, 1)).await?;
        #[cfg(feature = "testing")]
        crate::aggregate::missing_events::record_active_model(
            db,
            table,
            &written.aggregate_id,
            &given,
            &written.transition,
        );
        if let Some(tx) = joined {
            // A root that has loaded the row is no longer current.
            tx.writes().record_write((table.entity.table(), written.aggregate_id));
        }
        Ok(written.row)
    })
}

/// Boxed, so that the caller's future is provably `Send` for every lifetime of `tx`.
fn write_on<'t>(
    table: &'static Table,
    mut row: ActiveRow,
    write: Write,
    is_mock: bool,
    joined: Option<&'t Tx>,
    tx: ConnectionRef<'t>,
) -> BoxFuture<'t, Result<Written, SaveFailure>> {
    Box::pin(async move {
        let &Table { aggregate, sequence_name, entity, .. } = table;
        let failure = |error| SaveFailure::from_write(aggregate, error, false);
        let writer = RowWriter::new(table.parts().map_err(failure)?.0, entity).allow_rounding();
        lock_shared_sequence(&tx, sequence_name).await.map_err(|source| SaveError::Db { aggregate, source })?;
        let has_triggers = entity.table().has_triggers(tx.get_database_backend(), false).filter(|_| !is_mock);
        let (before, outcome) = match write {
            Write::Insert => (None, writer.insert(row, has_triggers, tx).await),
            Write::Update => {
                let before = writer.lock(row.key(), None, tx).await.map_err(failure)?;
                advance_version(table, &mut row, &before).map_err(failure)?;
                (Some(before), writer.update(row, None, has_triggers, tx).await)
            }
        };
        let mut outcome = outcome.map_err(failure)?;
        if outcome.has_side_effects && !is_mock {
            let read = writer.read_back(outcome, before.is_none(), tx).await;
            outcome = read.map_err(|error| SaveFailure::from_write(aggregate, error, true))?;
        }
        let aggregate_id = key::encode(aggregate, outcome.stored.key())?;
        let transition = Transition { before, after: Some(outcome.stored) };
        let event = build_changed(table, &transition, &aggregate_id, joined)?;
        append_events(aggregate, tx, event.as_slice()).await?;
        Ok(Written { row: outcome.row, aggregate_id, transition })
    })
}

/// Checks the version that `row` states, if any, and assigns the one that follows the `stored` version.
fn advance_version(table: &Table, row: &mut ActiveRow, stored: &UntypedRow) -> Result<(), WriteError> {
    let Some(column) = table.version else { return Ok(()) };
    let current = stored.get(column);
    if row.value(column).into_value().is_some_and(|expected| expected != current) {
        return Err(WriteError::Conflict { hook_ran_sql: false });
    }
    let next = integer(&current).and_then(|number| integer_like(&current, number + 1));
    Ok(row.assign(column, next.ok_or(WriteError::Version)?)?)
}
