//! Loads roots by primary key.
#![allow(clippy::missing_errors_doc, reason = "documented on the generated methods")]

use sea_orm::{
    DbBackend, EntityTrait, PrimaryKeyTrait, QuerySelect as _, Select,
    sea_query::{FromValueTuple as _, IntoValueTuple as _},
};

use super::{
    connection::{OutboxConnection, OutboxTransaction, sealed::ConnectionKind},
    error::LoadError,
    key, locks,
    root::Aggregate,
};
use crate::{db::ConnectionRef, event::is_stream, store::outbox::append::lock_stream};

type KeyOf<A> = <<<A as Aggregate>::Entity as EntityTrait>::PrimaryKey as PrimaryKeyTrait>::ValueType;

async fn read<A: Aggregate, C: OutboxConnection>(db: &C, query: Select<A::Entity>) -> Result<Option<A>, LoadError> {
    let found = match db.connection_kind() {
        ConnectionKind::Pool(pool) => query.one(&ConnectionRef::pool(pool)).await,
        ConnectionKind::Transaction(_) | ConnectionKind::NotCancelSafe(_) | ConnectionKind::Tx(_) => {
            query.one(db).await
        }
    };
    let found = found.map_err(|source| LoadError::Db { aggregate: A::NAME, source })?;
    Ok(found.map(A::from))
}

fn required<A: Aggregate>(found: Option<A>) -> Result<A, LoadError> {
    found.ok_or(LoadError::NotFound { aggregate: A::NAME })
}

/// Reads and locks the row until the transaction ends.
pub async fn find_locked<A, C, K>(tx: &C, id: K) -> Result<Option<A>, LoadError>
where
    A: Aggregate,
    C: OutboxTransaction,
    K: Into<KeyOf<A>> + Send,
{
    if matches!(tx.connection_kind(), ConnectionKind::Tx(tx) if tx.has_open_savepoint()) {
        return Err(LoadError::SavepointOpen { aggregate: A::NAME });
    }
    let id: KeyOf<A> = id.into();
    let id = id.into_value_tuple();
    let aggregate_id = key::encode(A::NAME, id.clone()).unwrap_or_default();
    if locks::would_wait_forever(tx, A::SEQUENCE_NAME, || aggregate_id.clone()) {
        return Err(LoadError::OutsideTransaction { aggregate: A::NAME });
    }
    lock_stream(tx, A::SEQUENCE_NAME).await.map_err(|source| LoadError::Db { aggregate: A::NAME, source })?;
    // SQLite has no row locks. A `Tx` begins with `BEGIN IMMEDIATE`, which already excludes other writers.
    let found = read(tx, A::Entity::find_by_id(KeyOf::<A>::from_value_tuple(id)).lock_exclusive()).await?;
    // PostgreSQL does not lock a missing row.
    if found.is_some() || is_stream(A::SEQUENCE_NAME) || tx.get_database_backend() != DbBackend::Postgres {
        locks::record(tx, A::SEQUENCE_NAME, &aggregate_id);
    }
    Ok(found)
}

/// Calls [`find_locked`] and fails if the row does not exist.
pub async fn load_locked<A, C, K>(tx: &C, id: K) -> Result<A, LoadError>
where
    A: Aggregate,
    C: OutboxTransaction,
    K: Into<KeyOf<A>> + Send,
{
    required(find_locked(tx, id).await?)
}

/// Reads the row without locking it. Used for versioned roots, which detect conflicts on `save`.
pub async fn find<A, C, K>(db: &C, id: K) -> Result<Option<A>, LoadError>
where
    A: Aggregate,
    C: OutboxConnection,
    K: Into<KeyOf<A>> + Send,
{
    read(db, A::Entity::find_by_id(id)).await
}

/// Calls [`find`] and fails if the row does not exist.
pub async fn load<A, C, K>(db: &C, id: K) -> Result<A, LoadError>
where
    A: Aggregate,
    C: OutboxConnection,
    K: Into<KeyOf<A>> + Send,
{
    required(find(db, id).await?)
}
