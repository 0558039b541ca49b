//! Loads roots by primary key.
#![allow(clippy::missing_errors_doc, reason = "documented on the generated methods")]

use async_trait::async_trait;
use sea_orm::{
    ConnectionTrait, DbBackend, DbErr, EntityTrait, ExecResult, PrimaryKeyTrait, QueryResult, QuerySelect as _, Select,
    Statement,
    sea_query::{FromValueTuple as _, IntoValueTuple as _},
};

use super::{
    connection::{OutboxConnection, OutboxTransaction, sealed::ConnectionKind},
    error::LoadError,
    hook_connection::bypass_snapshot,
    key, locks,
    root::Aggregate,
};
use crate::{db::ConnectionRef, event::is_shared_sequence, store::outbox::append::lock_shared_sequence};

type KeyOf<A> = <<<A as Aggregate>::Entity as EntityTrait>::PrimaryKey as PrimaryKeyTrait>::ValueType;

/// Reads the row on `db`, then its children on `children`.
///
/// The order matters: the row's lock or version must be older than the children that it protects.
async fn read<A, C, D>(query: Select<A::Entity>, db: &C, children: &D) -> Result<Option<A>, LoadError>
where
    A: Aggregate,
    C: ConnectionTrait,
    D: ConnectionTrait,
{
    let failed = |source: DbErr| LoadError::Db { aggregate: A::NAME, source };
    let Some(model) = query.one(db).await.map_err(failed)? else { return Ok(None) };
    A::__load(model, children).await.map_err(failed)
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
    lock_shared_sequence(tx, A::SEQUENCE_NAME).await.map_err(|source| LoadError::Db { aggregate: A::NAME, source })?;
    // SQLite has no row locks. A `Tx` begins with `BEGIN IMMEDIATE`, which already excludes other writers.
    let query = A::Entity::find_by_id(KeyOf::<A>::from_value_tuple(id)).lock_exclusive();
    let found: Option<A> = read(query, tx, &LatestRows(tx)).await?;
    // PostgreSQL does not lock a missing row.
    if found.is_some() || is_shared_sequence(A::SEQUENCE_NAME) || tx.get_database_backend() != DbBackend::Postgres {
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
    let query = A::Entity::find_by_id(id);
    match db.connection_kind() {
        ConnectionKind::Pool(pool) => {
            let pool = ConnectionRef::pool(pool);
            read(query, &pool, &pool).await
        }
        ConnectionKind::Transaction(_) | ConnectionKind::NotCancelSafe(_) | ConnectionKind::Tx(_) => {
            read(query, db, db).await
        }
    }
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

/// A connection on which SeaORM's entity loader, which has no option for locks, reads the children of a locked row.
///
/// At MySQL's default isolation level, a locking read returns the latest row, but a plain read uses the transaction's
/// snapshot. The root would otherwise get outdated children.
struct LatestRows<'c, C>(&'c C);

#[async_trait]
impl<C: ConnectionTrait> ConnectionTrait for LatestRows<'_, C> {
    fn get_database_backend(&self) -> DbBackend {
        self.0.get_database_backend()
    }
    async fn execute_raw(&self, statement: Statement) -> Result<ExecResult, DbErr> {
        self.0.execute_raw(statement).await
    }
    async fn execute_unprepared(&self, sql: &str) -> Result<ExecResult, DbErr> {
        self.0.execute_unprepared(sql).await
    }
    async fn query_one_raw(&self, statement: Statement) -> Result<Option<QueryResult>, DbErr> {
        self.0.query_one_raw(bypass_snapshot(statement)).await
    }
    async fn query_all_raw(&self, statement: Statement) -> Result<Vec<QueryResult>, DbErr> {
        self.0.query_all_raw(bypass_snapshot(statement)).await
    }
}
