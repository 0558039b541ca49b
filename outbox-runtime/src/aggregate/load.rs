//! Loads roots with their children, by primary key or by query.
#![allow(clippy::missing_errors_doc, reason = "documented on the generated methods")]

use std::collections::HashSet;

use sea_orm::{
    ConnectionTrait, DbBackend, DbErr, EntityName as _, EntityTrait, ModelTrait as _, PrimaryKeyTrait, QuerySelect,
    Select,
    sea_query::{FromValueTuple as _, IntoValueTuple as _, LockType, ValueTuple},
};

use super::{
    connection::{OutboxConnection, OutboxTransaction, as_tx, sealed::ConnectionKind},
    error::LoadError,
    key, locks,
    record::Record,
    root::{Aggregate, Loaded, adopt},
    row::{WriteError, update_lock},
};
use crate::{
    db::{ConnectionRef, Tx, begin, read_only_snapshot},
    event::is_shared_sequence,
    store::outbox::append::lock_shared_sequence,
};

/// The primary key of the aggregate `A`. A composite key is a tuple.
pub type KeyOf<A> = <<<A as Aggregate>::Entity as EntityTrait>::PrimaryKey as PrimaryKeyTrait>::ValueType;

/// Implements the generated `load` method.
pub async fn load<A: Aggregate, C: OutboxTransaction>(tx: &C, id: KeyOf<A>) -> Result<A, LoadError> {
    required(find::<A, C>(tx, id).await?)
}

/// Implements the generated `load_exclusive` method.
pub async fn load_exclusive<A: Aggregate, C: OutboxTransaction>(tx: &C, id: KeyOf<A>) -> Result<A, LoadError> {
    required(Box::pin(lock_with::<A, C>(tx, Lookup::key(id.into_value_tuple()), LockType::Update)).await?.pop())
}

/// Implements the generated `find` method.
pub async fn find<A: Aggregate, C: OutboxTransaction>(tx: &C, id: KeyOf<A>) -> Result<Option<A>, LoadError> {
    Ok(read_locked::<A, C>(tx, Lookup::key(id.into_value_tuple())).await?.pop())
}

/// Implements the generated `find_one` method.
pub async fn find_one<A: Aggregate, C: OutboxTransaction>(
    tx: &C,
    query: Select<A::Entity>,
) -> Result<Option<A>, LoadError> {
    Ok(find_all::<A, C>(tx, query.limit(1)).await?.pop())
}

/// Implements the generated `find_all` method.
pub async fn find_all<A: Aggregate, C: OutboxTransaction>(
    tx: &C,
    query: Select<A::Entity>,
) -> Result<Vec<A>, LoadError> {
    read_locked::<A, C>(tx, Lookup::matching(query)).await
}

/// Implements the generated `read` method.
pub async fn read<A: Aggregate, C: OutboxConnection>(db: &C, id: KeyOf<A>) -> Result<A, LoadError> {
    required(Box::pin(read_unlocked::<A, C>(db, Lookup::key(id.into_value_tuple()))).await?.pop())
}

/// Implements the generated `read_one` method.
pub async fn read_one<A: Aggregate, C: OutboxConnection>(
    db: &C,
    query: Select<A::Entity>,
) -> Result<Option<A>, LoadError> {
    Ok(read_all::<A, C>(db, query.limit(1)).await?.pop())
}

/// Implements the generated `read_all` method.
pub async fn read_all<A: Aggregate, C: OutboxConnection>(
    db: &C,
    query: Select<A::Entity>,
) -> Result<Vec<A>, LoadError> {
    Box::pin(read_unlocked::<A, C>(db, Lookup::matching(query))).await
}

pub(super) fn required<A: Aggregate>(root: Option<A>) -> Result<A, LoadError> {
    root.ok_or(LoadError::NotFound { aggregate: A::NAME })
}

/// The rows to load.
pub(super) struct Lookup<A: Aggregate> {
    query: Select<A::Entity>,
    /// Known only for a lookup by key.
    aggregate_id: Option<String>,
}

impl<A: Aggregate> Lookup<A> {
    pub(super) fn key(id: ValueTuple) -> Self {
        let aggregate_id = key::encode(A::NAME, id.clone()).ok();
        Self { query: A::Entity::find_by_id(KeyOf::<A>::from_value_tuple(id)).limit(1), aggregate_id }
    }

    /// Breaks ties by key, so that concurrent loads lock their rows in the same order.
    pub(super) fn matching(query: Select<A::Entity>) -> Self {
        Self { query: query.order_by_id_asc(), aggregate_id: None }
    }
}

async fn read_unlocked<A: Aggregate, C: OutboxConnection>(db: &C, lookup: Lookup<A>) -> Result<Vec<A>, LoadError> {
    let mut roots = match db.connection_kind() {
        ConnectionKind::Pool(pool) if A::__table().is_childless() => {
            select::<A, _>(&ConnectionRef::pool(pool), lookup.query).await?
        }
        ConnectionKind::Pool(pool) => {
            let snapshot = begin(pool, read_only_snapshot(pool)).await?.in_session_schema();
            let roots = select::<A, _>(&snapshot, lookup.query).await?;
            // Monitoring counts rollbacks as failures.
            snapshot.commit().await.map_err(failed::<A>)?;
            roots
        }
        _ => select::<A, C>(db, lookup.query).await?,
    };
    for root in &mut roots {
        root.__parts_mut().1.mark_unlocked_read(as_tx(db));
    }
    Ok(roots)
}

async fn select<A: Aggregate, C: ConnectionTrait>(db: &C, query: Select<A::Entity>) -> Result<Vec<A>, LoadError> {
    let models = query.all(db).await.map_err(failed::<A>)?;
    assemble::<A, C>(models, db, false, None).await
}

/// Reads roots, and locks their rows against updates until the transaction ends.
pub(super) async fn read_locked<A: Aggregate, C: OutboxConnection>(
    db: &C,
    lookup: Lookup<A>,
) -> Result<Vec<A>, LoadError> {
    Box::pin(lock_with::<A, C>(db, lookup, update_lock(db))).await
}

async fn lock_with<A: Aggregate, C: OutboxConnection>(
    db: &C,
    lookup: Lookup<A>,
    lock: LockType,
) -> Result<Vec<A>, LoadError> {
    let Lookup { mut query, aggregate_id } = lookup;
    let tx = as_tx(db);
    if tx.is_some_and(Tx::has_open_savepoint) {
        return Err(LoadError::SavepointOpen { aggregate: A::NAME });
    }
    let is_shared = is_shared_sequence(A::SEQUENCE_NAME);
    // The lock of a shared sequence does not depend on the ID.
    let known_lock = aggregate_id.as_deref().or(is_shared.then_some(""));
    if known_lock.is_some_and(|id| locks::would_wait_forever(db, A::SEQUENCE_NAME, || id.to_owned())) {
        return Err(LoadError::OutsideTransaction { aggregate: A::NAME });
    }
    lock_shared_sequence(db, A::SEQUENCE_NAME).await.map_err(failed::<A>)?;
    let is_postgres = db.get_database_backend() == DbBackend::Postgres;
    // PostgreSQL refuses to lock all tables of an outer join. SQLite has no row locks, but a `Tx` begins with
    // `BEGIN IMMEDIATE`, which already excludes other writers.
    let table = (is_postgres && aggregate_id.is_none()).then(|| A::Entity::default().table_name());
    QuerySelect::query(&mut query).lock_with_tables(lock, table);
    let models = query.all(db).await.map_err(failed::<A>)?;
    for model in &models {
        locks::record(db, A::SEQUENCE_NAME, &key::encode(A::NAME, model.get_primary_key_value()).unwrap_or_default());
    }
    // PostgreSQL does not lock a missing row.
    if let Some(id) = known_lock.filter(|_| models.is_empty() && (is_shared || !is_postgres)) {
        locks::record(db, A::SEQUENCE_NAME, id);
    }
    assemble::<A, C>(models, db, true, tx).await
}

/// Reads the children of `models`. The order matters: a row's lock or version must be older than its children.
async fn assemble<A: Aggregate, C: ConnectionTrait>(
    mut models: Vec<A::Model>,
    db: &C,
    is_locked: bool,
    locked_in: Option<&Tx>,
) -> Result<Vec<A>, LoadError> {
    if models.len() > 1 {
        // A join can repeat a row.
        let mut keys = HashSet::new();
        models.retain(|model| keys.insert(model.get_primary_key_value()));
    }
    let rows = models.iter().cloned().map(Record::new).collect();
    let nodes = A::__table().load(rows, db, is_locked).await.map_err(|error| match error {
        WriteError::Db(source) => failed::<A>(source),
        WriteError::Children { table, problem } => LoadError::Children { aggregate: A::NAME, table, problem },
        // Only writes return the other variants.
        other => failed::<A>(DbErr::Custom(format!("{other:?}"))),
    })?;
    Ok(models.into_iter().zip(nodes).map(|(model, node)| adopt(Loaded { model, node }, locked_in)).collect())
}

fn failed<A: Aggregate>(source: DbErr) -> LoadError {
    LoadError::Db { aggregate: A::NAME, source }
}
