//! The state that all clones of one connection pool share.
//!
//! Applications pass plain SeaORM connections, which cannot carry any state of the library. A registry therefore maps
//! each pool's address to a [`PoolContext`]. A statement or transaction looks the context up when it starts, and passes
//! it down as a [`PoolRef`]. A long-lived component keeps the *parts* of the context that it needs, such as the quota.
//!
//! A context refers to its parts weakly, so it keeps no pool, connection or task alive. Parts are found by their types,
//! because some of them run statements and therefore depend on this module.
//!
//! A new pool can get the address of one that was dropped. **Every part must therefore own a clone of its pool.** The
//! context that a dropped pool leaves behind then has no parts, and is as good as a new one.

use std::{
    any::{Any, TypeId},
    collections::BTreeMap,
    convert::identity,
    sync::{Arc, PoisonError, RwLock, Weak},
};

use sea_orm::DatabaseConnection;

use super::{
    pool::{PoolInfo, connect_options},
    pooler::PoolerCache,
};

static CONTEXTS: RwLock<BTreeMap<usize, Arc<PoolContext>>> = RwLock::new(BTreeMap::new());

type WeakPart = (TypeId, Weak<dyn Any + Send + Sync>);

#[derive(Debug)]
pub(super) struct PoolContext {
    /// At most one of each type. No part is created or dropped while this is locked, so parts can use each other.
    parts: RwLock<Vec<WeakPart>>,
    pooler: PoolerCache,
    /// Shows that the pool still exists, which sqlx offers no weak handle for. Also expires when credentials rotate.
    connect_options: Weak<dyn Any + Send + Sync>,
}

impl PoolContext {
    /// Returns the context that all clones of `db` share.
    pub(super) fn of(db: &DatabaseConnection) -> Arc<Self> {
        let address = PoolInfo::of(db).address;
        if let Some(context) = CONTEXTS.read().unwrap_or_else(PoisonError::into_inner).get(&address) {
            return Arc::clone(context);
        }
        let new =
            Self { parts: RwLock::default(), pooler: PoolerCache::default(), connect_options: connect_options(db) };
        let mut contexts = CONTEXTS.write().unwrap_or_else(PoisonError::into_inner);
        contexts.retain(|_, context| Arc::strong_count(context) > 1 || context.is_needed());
        Arc::clone(contexts.entry(address).or_insert_with(|| Arc::new(new)))
    }

    /// Returns the part of this type, if it still has an owner.
    pub(super) fn get<T: Any + Send + Sync>(&self) -> Option<Arc<T>> {
        find(&self.parts.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Shares `part` until its last owner drops it. If there already is one of its type, returns that as the error.
    pub(super) fn try_insert<T: Any + Send + Sync>(&self, part: T) -> Result<Arc<T>, Arc<T>> {
        let part = Arc::new(part);
        let mut parts = self.parts.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(existing) = find(&parts) {
            return Err(existing);
        }
        parts.retain(|(_, other)| other.strong_count() > 0);
        let weak: Weak<T> = Arc::downgrade(&part);
        let weak: Weak<dyn Any + Send + Sync> = weak;
        parts.push((TypeId::of::<T>(), weak));
        Ok(part)
    }

    /// Returns the part of this type, or creates it. Concurrent callers may each run `create`, but get the same part.
    pub(super) fn get_or_create<T: Any + Send + Sync>(&self, create: impl FnOnce() -> T) -> Arc<T> {
        self.get().unwrap_or_else(|| self.try_insert(create()).unwrap_or_else(identity))
    }

    /// Returns whether the pool is known to exist.
    fn is_needed(&self) -> bool {
        let parts = self.parts.read().unwrap_or_else(PoisonError::into_inner);
        self.connect_options.strong_count() > 0 || parts.iter().any(|(_, part)| part.strong_count() > 0)
    }
}

fn find<T: Any + Send + Sync>(parts: &[WeakPart]) -> Option<Arc<T>> {
    let (_, part) = parts.iter().find(|(id, _)| *id == TypeId::of::<T>())?;
    part.upgrade()?.downcast::<T>().ok()
}

/// Returns the part of this type in the context of `db`, if it still has an owner.
pub(crate) fn find_part<T: Any + Send + Sync>(db: &DatabaseConnection) -> Option<Arc<T>> {
    PoolContext::of(db).get()
}

/// Like [`find_part`], but creates a missing part.
pub(crate) fn share_part<T: Any + Send + Sync>(db: &DatabaseConnection, create: impl FnOnce() -> T) -> Arc<T> {
    PoolContext::of(db).get_or_create(create)
}

/// A pool together with its context.
#[derive(Clone, Copy)]
pub(super) struct PoolRef<'a> {
    pub(super) db: &'a DatabaseConnection,
    pub(super) context: &'a PoolContext,
    /// Whether the library has created the pool for its own statements.
    pub(super) is_dedicated: bool,
}

impl PoolRef<'_> {
    pub(super) fn is_behind_pooler(self) -> bool {
        self.context.pooler.is_behind_pooler(self.db)
    }
}

/// Returns whether `db` is configured for a PostgreSQL pooler, that is, whether its statement cache is disabled.
pub fn is_behind_pooler(db: &DatabaseConnection) -> bool {
    PoolContext::of(db).pooler.is_behind_pooler(db)
}

#[cfg(test)]
#[cfg(feature = "sqlite")]
mod tests {
    use sea_orm::{
        SqlxSqliteConnector,
        sqlx::sqlite::{SqliteConnectOptions, SqlitePool},
    };

    use super::*;

    struct Numbered {
        number: u8,
        _pool: DatabaseConnection,
    }

    fn new_pool() -> DatabaseConnection {
        SqlxSqliteConnector::from_sqlx_sqlite_pool(SqlitePool::connect_lazy_with(SqliteConnectOptions::new()))
    }

    fn share(db: &DatabaseConnection, number: u8) -> Arc<Numbered> {
        PoolContext::of(db).get_or_create(|| Numbered { number, _pool: db.clone() })
    }

    #[tokio::test]
    async fn clones_of_a_pool_share_a_part_while_it_has_an_owner() {
        let db = new_pool();
        let (clone, first) = (db.clone(), share(&db, 1));
        assert_eq!((share(&clone, 2).number, share(&new_pool(), 3).number), (1, 3));
        drop(first);
        assert_eq!(share(&db, 4).number, 4);
    }

    #[tokio::test]
    async fn part_that_is_created_meanwhile_wins() {
        let db = new_pool();
        let mut winner = None;
        let part = PoolContext::of(&db).get_or_create(|| {
            winner = Some(share(&db, 1));
            Numbered { number: 2, _pool: db.clone() }
        });
        assert_eq!((part.number, winner.map(|winner| winner.number)), (1, Some(1)));
    }

    #[tokio::test]
    async fn context_does_not_keep_its_pool() {
        let db = new_pool();
        let (_context, options) = (PoolContext::of(&db), connect_options(&db));
        drop(share(&db, 1));
        assert_eq!(options.strong_count(), 1);
        drop(db);
        assert_eq!(options.strong_count(), 0);
    }

    #[tokio::test]
    async fn part_survives_new_credentials() {
        let db = new_pool();
        let _first = share(&db, 1);
        db.get_sqlite_connection_pool().set_connect_options(SqliteConnectOptions::new());
        // Registering another pool removes the contexts that are not needed.
        drop(PoolContext::of(&new_pool()));
        assert_eq!(share(&db, 2).number, 1);
    }
}
