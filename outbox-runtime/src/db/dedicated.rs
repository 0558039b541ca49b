//! Small pools for relays, the feed, heartbeats and notifiers, so that application load cannot delay them.
//!
//! These connections are optional, because the server or the role may have none to spare. Whenever a pool has no idle
//! connection, sqlx opens another and retries until its timeout, even if one becomes idle meanwhile. Statements
//! therefore leave the opening to a background task, and a [`PoolSelector`] finds a pool that can serve them. Until a
//! connection is open, `begin`, `ConnectionRef` and `db/autocommit.rs` send them to the application's pool.
//!
//! The application's pool has the same weakness, so the task leaves it enough of the role's connections.
#![cfg_attr(not(any(feature = "postgres", feature = "mysql")), allow(unused, reason = "SQLite shares its pool"))]

use std::{
    sync::{
        Arc, Mutex, PoisonError, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, join},
};
use sea_orm::{
    ConnAcquireErr, DatabaseConnection, DatabaseConnectionType, DbErr, QueryResult, RuntimeErr,
    sqlx::{self, Connection, Database, Pool},
};
use tokio::{
    sync::{Notify, OnceCell, watch},
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use super::{
    classify::is_at_mysql_limit,
    context::{PoolContext, PoolRef},
    pool::{PoolInfo, Usage},
};
use crate::{backoff::Backoff, telemetry::without_logging};

/// Enough for a read, a completion and a renewal at the same time.
const MAX_CONNECTIONS: u32 = 3;
/// Without a limit, sqlx would keep a connection's slot until its cancelled statement finishes.
const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// Idle time after which a connection is checked before use. Must be below the `wait_timeout` set on MySQL.
const CHECK_AFTER_IDLE: Duration = Duration::from_secs(8);
/// How often to copy the application pool's connect options, which change when credentials rotate.
const OPTIONS_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Limits an attempt to open a connection. sqlx also opens one for a statement, if the connection that the statement
/// was about to get turns out to be lost.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a statement prefers a dedicated connection to a spare one of the application. sqlx releases connections in
/// the background, so one is often about to become idle. After a failover, the application's may also be dead.
const GRACE_PERIOD: Duration = Duration::from_millis(50);
/// How long a statement waits for the connection of a [single](RelayPool::single) pool. Another statement may be blocked
/// there, which must not delay a heartbeat. A shorter wait would keep further connections open in an idle process.
const OVERFLOW_DELAY: Duration = Duration::from_millis(200);
/// sqlx closes a connection of the larger pool after one to two such periods without use.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Limits how long a session may stay idle in a transaction or wait for a row lock, in seconds.
///
/// MySQL has no idle timeout specific to transactions. Its `wait_timeout` also closes idle pooled connections.
#[cfg(feature = "mysql")]
const MYSQL_SESSION_TIMEOUTS: &str =
    "SET /*M! idle_transaction_timeout=10, */ /*!80000 wait_timeout=10, */ innodb_lock_wait_timeout=3";

/// Returns the number of connections that the session's role may have, if it is limited.
#[cfg(feature = "postgres")]
const POSTGRES_LIMIT: &str = "SELECT least(nullif(rolconnlimit, -1), nullif(datconnlimit, -1))::bigint
    FROM pg_roles, pg_database WHERE rolname = session_user AND datname = current_database() AND NOT rolsuper";
#[cfg(feature = "mysql")]
const MYSQL_LIMIT: &str = "SELECT CAST(@@max_user_connections AS SIGNED) FROM DUAL WHERE @@max_user_connections > 0";

type Options<DB> = <<DB as Database>::Connection as Connection>::Options;
type Ping<DB> = fn(&mut <DB as Database>::Connection) -> BoxFuture<'_, Result<(), sqlx::Error>>;
/// Runs a fixed query directly on one of sqlx's connections.
pub(super) type RawQuery<DB> =
    fn(&mut <DB as Database>::Connection) -> BoxFuture<'_, Result<Vec<<DB as Database>::Row>, sqlx::Error>>;

/// Selects the pool for one statement or transaction. Changes nothing unless `db` is a dedicated pool.
pub(super) struct PoolSelector<'a> {
    db: &'a DatabaseConnection,
    context: Arc<PoolContext>,
    dedicated: Option<Arc<Dedicated>>,
    started_at: Instant,
}

impl<'a> PoolSelector<'a> {
    pub(super) fn new(db: &'a DatabaseConnection) -> Self {
        let context = PoolContext::of(db);
        let dedicated = context.get::<Dedicated>();
        Self { db, context, dedicated, started_at: Instant::now() }
    }

    /// Returns the pool that the caller has asked for.
    pub(super) fn requested(&self) -> PoolRef<'_> {
        PoolRef { db: self.db, context: &self.context, is_dedicated: self.dedicated.is_some() }
    }

    /// Returns the pool that the requested one was derived from, or else the requested one.
    pub(super) fn application(&self) -> PoolRef<'_> {
        self.dedicated.as_deref().map_or_else(|| self.requested(), Dedicated::application)
    }

    /// Returns the dedicated pool or the application's, which the caller must use immediately.
    ///
    /// Waits while both are busy, and fails after the `acquire_timeout` of the application's pool.
    pub(super) async fn select(&self) -> Result<PoolRef<'_>, DbErr> {
        let Some(first) = &self.dedicated else { return Ok(self.requested()) };
        loop {
            let total = self.started_at.elapsed();
            let (dedicated, pool, waited) = match &first.overflow {
                Some(next) if total >= OVERFLOW_DELAY && first.is_occupied() => {
                    let pool = PoolRef { db: &next.pool, context: &next.context, is_dedicated: true };
                    (next, pool, total.saturating_sub(OVERFLOW_DELAY))
                }
                _ => (first, self.requested(), total),
            };
            let snapshot = dedicated.snapshot();
            if snapshot.own.is_closed {
                return Ok(pool);
            }
            if snapshot.own.idle == 0 {
                if total > PoolInfo::of(&dedicated.parent.db).acquire_timeout {
                    return Err(DbErr::ConnectionAcquire(ConnAcquireErr::Timeout));
                }
                dedicated.wanted.notify_one();
            }
            match snapshot.choose(waited) {
                Some(Choice::Dedicated) => return Ok(pool),
                Some(Choice::Application) => return Ok(first.application()),
                // sqlx does not report when a connection becomes idle.
                None => sleep((total / 8).clamp(Duration::from_millis(1), GRACE_PERIOD)).await,
            }
        }
    }

    /// Returns whether `pool` provided no connection and the caller must select again. No statement was sent in that
    /// case.
    ///
    /// sqlx retries at a connection limit only on PostgreSQL. On MySQL, this call waits before the retry instead, until
    /// the `acquire_timeout` of the application's pool.
    pub(super) async fn must_repeat(&self, pool: PoolRef<'_>, error: &DbErr) -> bool {
        if pool.is_dedicated {
            return matches!(
                error,
                DbErr::ConnectionAcquire(ConnAcquireErr::Timeout) | DbErr::Conn(RuntimeErr::SqlxError(_))
            );
        }
        let waited = self.started_at.elapsed();
        let is_refused = matches!(error, DbErr::Conn(_)) && is_at_mysql_limit(error);
        if !is_refused || waited >= PoolInfo::of(pool.db).acquire_timeout {
            return false;
        }
        sleep((waited / 4).clamp(Duration::from_millis(5), Duration::from_millis(500))).await;
        true
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Choice {
    Dedicated,
    Application,
}

struct Snapshot {
    /// Excludes the connection that is being opened.
    own: Usage,
    application: Usage,
    is_refused: bool,
}

impl Snapshot {
    /// Returns `None` if the statement must wait for either pool.
    ///
    /// A statement cannot leave the queue of the application's pool, so it joins that only as a last resort.
    fn choose(&self, waited: Duration) -> Option<Choice> {
        let Self { own, application, is_refused } = *self;
        if own.idle > 0 {
            return Some(Choice::Dedicated);
        }
        if own.size == own.max {
            // sqlx's queue is faster than polling, but replaces a lost connection. A pool of one would be in that state
            // after every loss.
            return (own.max > 1).then_some(Choice::Dedicated);
        }
        let has_waited = waited >= GRACE_PERIOD;
        let uses_application = if own.size == 0 && is_refused {
            application.idle > 0 || has_waited
        } else {
            application.has_spare() && has_waited
        };
        uses_application.then_some(Choice::Application)
    }
}

/// The part of the application pool's context that lists its dedicated pools, which own it.
#[derive(Debug)]
struct ParentPool {
    db: DatabaseConnection,
    context: Arc<PoolContext>,
    children: Mutex<Vec<Weak<Dedicated>>>,
}

impl ParentPool {
    fn of(db: DatabaseConnection) -> Arc<Self> {
        let context = PoolContext::of(&db);
        context.get_or_create(|| Self { db, context: Arc::clone(&context), children: Mutex::default() })
    }

    /// Returns the size of the application's pool when it is full, plus the connections of all its dedicated pools.
    fn reserved(&self) -> usize {
        let children = self.children.lock().unwrap_or_else(PoisonError::into_inner);
        let open = children.iter().filter_map(Weak::upgrade).map(|child| Usage::of(&child.pool).size);
        PoolInfo::of(&self.db).size + open.sum::<usize>()
    }
}

/// The part of a dedicated pool's context that its statements share with the task that opens its connections.
///
/// Only that task and running statements may own it. If the task's runtime stops, the pool thus becomes an ordinary one,
/// in which sqlx opens the connections.
#[derive(Debug)]
pub(super) struct Dedicated {
    pool: DatabaseConnection,
    context: Arc<PoolContext>,
    parent: Arc<ParentPool>,
    /// The pool for the statements that have waited for [`OVERFLOW_DELAY`].
    overflow: Option<Arc<Dedicated>>,
    /// Signals that a statement has found no idle connection.
    wanted: Notify,
    is_opening: AtomicBool,
    /// Whether the last attempt to open a connection failed, or was not made because of the role's limit.
    is_refused: AtomicBool,
}

impl Dedicated {
    /// Marks a new pool as dedicated until the result is dropped.
    fn register(pool: DatabaseConnection, parent: &Arc<ParentPool>, overflow: Option<Arc<Self>>) -> Arc<Self> {
        let context = PoolContext::of(&pool);
        let dedicated = context.get_or_create(|| Self {
            pool,
            context: Arc::clone(&context),
            parent: Arc::clone(parent),
            overflow,
            wanted: Notify::new(),
            is_opening: AtomicBool::new(false),
            is_refused: AtomicBool::new(false),
        });
        let mut children = parent.children.lock().unwrap_or_else(PoisonError::into_inner);
        children.retain(|child| child.strong_count() > 0);
        children.push(Arc::downgrade(&dedicated));
        dedicated
    }

    /// Returns `None` unless `db` is a dedicated pool.
    pub(super) fn of(db: &DatabaseConnection) -> Option<Arc<Self>> {
        PoolContext::of(db).get()
    }

    /// Returns the pool that this one was derived from.
    pub(super) fn application(&self) -> PoolRef<'_> {
        PoolRef { db: &self.parent.db, context: &self.parent.context, is_dedicated: false }
    }

    /// Starts opening a connection before the first statement.
    pub(super) fn open_early(&self) {
        self.wanted.notify_one();
    }

    /// Returns whether the pool has finished opening a connection.
    pub(super) fn has_connection(&self) -> bool {
        self.snapshot().own.size > 0
    }

    fn snapshot(&self) -> Snapshot {
        let opening = usize::from(self.is_opening.load(Ordering::Acquire));
        let own = Usage::of(&self.pool);
        Snapshot {
            own: Usage { size: own.size.saturating_sub(opening), ..own },
            application: Usage::of(&self.parent.db),
            is_refused: self.is_refused.load(Ordering::Acquire),
        }
    }

    /// Returns whether the pool has a connection, and another statement is using it.
    fn is_occupied(&self) -> bool {
        let own = self.snapshot().own;
        own.size > 0 && own.idle == 0
    }

    /// Opens a connection of `pool` whenever one is wanted. Never returns.
    async fn open_on_demand<DB: Database>(&self, pool: &Pool<DB>, limit: &RoleLimit<DB>)
    where
        QueryResult: From<DB::Row>,
    {
        let mut backoff = None;
        loop {
            self.wanted.notified().await;
            let limit = limit.get().await;
            let own = Usage::of(&self.pool);
            if own.idle > 0 || own.size == own.max {
                continue;
            }
            let result = if limit.is_some_and(|limit| self.parent.reserved() >= limit) {
                Err("the role's connection limit leaves no room in addition to the pool".to_owned())
            } else {
                self.is_opening.store(true, Ordering::Release);
                let result = pool.acquire().await;
                self.is_opening.store(false, Ordering::Release);
                result.map(drop).map_err(|error| error.to_string())
            };
            self.is_refused.store(result.is_err(), Ordering::Release);
            let Err(reason) = result else {
                if backoff.take().is_some() {
                    tracing::info!("opened a dedicated connection again");
                }
                // The statements that waited for this connection have asked for more, and sqlx is still releasing it.
                sleep(GRACE_PERIOD).await;
                self.wanted.notified().now_or_never();
                continue;
            };
            let delays = backoff.get_or_insert_with(|| {
                tracing::warn!(%reason, "cannot open a dedicated connection; using the application's pool meanwhile");
                Backoff::new(Duration::from_millis(100), Duration::from_secs(1))
            });
            sleep(delays.next()).await;
        }
    }
}

/// The role's connection limit, which is read on first use.
struct RoleLimit<DB: Database> {
    application: Pool<DB>,
    query: RawQuery<DB>,
    value: OnceCell<Option<usize>>,
}

impl<DB: Database> RoleLimit<DB>
where
    QueryResult: From<DB::Row>,
{
    /// Returns `None` if there is no limit, or if the query has failed. The next call then repeats it.
    async fn get(&self) -> Option<usize> {
        let read = || {
            let (acquire, query) = (self.application.acquire(), self.query);
            // The query must not be cancelled with its caller. See `deadline::applies_to`.
            let task = crate::task::spawn(without_logging(async move {
                let mut connection = timeout(ACQUIRE_TIMEOUT, acquire).await.ok()?.ok()?;
                let Ok(rows) = timeout(PING_TIMEOUT, query(&mut connection)).await else {
                    connection.close_on_drop();
                    return None;
                };
                let row = rows.ok()?.pop().map(QueryResult::from);
                Some(row.and_then(|row| usize::try_from(row.try_get_by_index::<i64>(0).ok()?).ok()))
            }));
            async move { task.await.ok().flatten().ok_or(()) }
        };
        *self.value.get_or_try_init(read).await.ok()?
    }
}

pub(crate) struct RelayPool {
    pub(crate) db: DatabaseConnection,
    /// A dedicated pool of one connection for idle times, which overflows into `db`. `None` if the application's pool is
    /// used.
    pub(crate) single: Option<DatabaseConnection>,
    /// A dedicated pool closes when all clones of this are dropped, or when the application's pool closes.
    pub(crate) in_use: watch::Receiver<()>,
    /// Finishes once the dedicated pool has closed. `None` if the application's pool is used.
    #[cfg_attr(not(feature = "relay"), allow(dead_code, reason = "used by relays and notifiers"))]
    pub(crate) closed: Option<JoinHandle<()>>,
}

impl RelayPool {
    /// Creates a dedicated pool with the options of `db`.
    ///
    /// Uses `db` itself if it is no larger, since the server may have no connections to spare. Also uses it on SQLite,
    /// where another pool could open a different in-memory database.
    #[cfg_attr(not(feature = "relay"), allow(dead_code, reason = "used by relays"))]
    pub(crate) fn new(db: &DatabaseConnection) -> Self {
        Self::named(db, "outbox relay")
    }

    fn shared(db: &DatabaseConnection) -> Self {
        Self { db: db.clone(), single: None, in_use: watch::channel(()).1, closed: None }
    }

    /// Like [`new`](Self::new), but sets the `application_name` of its PostgreSQL sessions.
    pub(super) fn named(db: &DatabaseConnection, name: &'static str) -> Self {
        let is_larger = u32::try_from(PoolInfo::of(db).size).is_ok_and(|size| size > MAX_CONNECTIONS);
        if is_larger { Self::separate(db, name) } else { Self::shared(db) }
    }

    /// Like [`named`](Self::named), but also creates a dedicated pool if `db` is small.
    #[cfg_attr(not(feature = "postgres"), allow(unused_variables, reason = "only PostgreSQL names its sessions"))]
    #[allow(clippy::match_single_binding, reason = "the variants depend on SeaORM's features")]
    pub(crate) fn separate(db: &DatabaseConnection, name: &'static str) -> Self {
        match &db.inner {
            #[cfg(feature = "postgres")]
            DatabaseConnectionType::SqlxPostgresPoolConnection(_) => Self::dedicated(
                db.get_postgres_connection_pool(),
                move |options: sqlx::postgres::PgConnectOptions| options.application_name(name),
                |connection| Box::pin(connection.ping()),
                |connection| sqlx::Executor::fetch_all(connection, POSTGRES_LIMIT),
                sea_orm::SqlxPostgresConnector::from_sqlx_postgres_pool,
            ),
            #[cfg(feature = "mysql")]
            DatabaseConnectionType::SqlxMySqlPoolConnection(_) => Self::dedicated(
                db.get_mysql_connection_pool(),
                |options| options,
                |connection| {
                    Box::pin(async move { sqlx::Executor::execute(connection, MYSQL_SESSION_TIMEOUTS).await.map(drop) })
                },
                |connection| sqlx::Executor::fetch_all(connection, MYSQL_LIMIT),
                sea_orm::SqlxMySqlConnector::from_sqlx_mysql_pool,
            ),
            _ => Self::shared(db),
        }
    }

    fn dedicated<DB: Database>(
        parent: &Pool<DB>,
        customize: impl Fn(Options<DB>) -> Options<DB> + Send + Sync + 'static,
        ping: Ping<DB>,
        read_limit: RawQuery<DB>,
        wrap: fn(Pool<DB>) -> DatabaseConnection,
    ) -> Self
    where
        QueryResult: From<DB::Row>,
    {
        let mut options = parent.connect_options();
        let pool_options = parent
            .options()
            .clone()
            .min_connections(0)
            .acquire_timeout(ACQUIRE_TIMEOUT)
            // Ping on release instead, where the round trip does not add to an event's latency.
            .test_before_acquire(false)
            .after_release(move |connection, _| {
                Box::pin(async move {
                    let reply = timeout(PING_TIMEOUT, without_logging(ping(connection))).await;
                    // Unlike an error, `false` closes the connection gracefully. See `deadline::applies_to`.
                    reply.map(|reply| reply.is_ok()).map_err(|_| sqlx::Error::PoolTimedOut)
                })
            })
            .before_acquire(move |connection, metadata| {
                Box::pin(async move {
                    if metadata.idle_for < CHECK_AFTER_IDLE {
                        return Ok(true);
                    }
                    let reply = timeout(PING_TIMEOUT, ping(connection)).await;
                    reply.map(|reply| reply.is_ok()).map_err(|_| sqlx::Error::PoolTimedOut)
                })
            });
        let usual = pool_options.clone().max_connections(MAX_CONNECTIONS).idle_timeout(IDLE_TIMEOUT);
        let pools = [usual, pool_options.max_connections(1)]
            .map(|pool| pool.connect_lazy_with(customize(options.as_ref().clone())));
        let (users, in_use) = watch::channel(());
        let [db, single] = pools.clone().map(wrap);
        let parent = parent.clone();
        let application = ParentPool::of(wrap(parent.clone()));
        let for_usual = Dedicated::register(db.clone(), &application, None);
        let for_single = Dedicated::register(single.clone(), &application, Some(Arc::clone(&for_usual)));
        let registrations = [for_usual, for_single];
        let limit = RoleLimit { application: parent.clone(), query: read_limit, value: OnceCell::new() };
        let closed = crate::task::spawn(async move {
            let ([usual, single], [for_usual, for_single]) = (&pools, &registrations);
            let open = join(for_usual.open_on_demand(usual, &limit), for_single.open_on_demand(single, &limit));
            let follow_options = async {
                loop {
                    sleep(OPTIONS_REFRESH_INTERVAL).await;
                    let previous = std::mem::replace(&mut options, parent.connect_options());
                    if !Arc::ptr_eq(&options, &previous) {
                        for pool in &pools {
                            pool.set_connect_options(customize(options.as_ref().clone()));
                        }
                    }
                }
            };
            tokio::select! {
                () = parent.close_event() => {}
                () = users.closed() => {}
                ((), ()) = without_logging(open) => {}
                () = follow_options => {}
            }
            join(usual.close(), single.close()).await;
            drop(registrations);
        });
        Self { db, single: Some(single), in_use, closed: Some(closed) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statement_joins_a_busy_application_pool_only_as_a_last_resort() {
        let spare = Usage { max: 10, size: 4, idle: 2, is_closed: false };
        // This connection belongs to a task that is about to wake.
        let exhausted = Usage { size: 10, idle: 1, ..spare };
        let choose = |size, application, is_refused| {
            let snapshot = Snapshot { own: Usage { max: 3, size, idle: 0, is_closed: false }, application, is_refused };
            [Duration::ZERO, GRACE_PERIOD].map(|waited| snapshot.choose(waited))
        };
        assert_eq!(choose(0, spare, true), [Some(Choice::Application), Some(Choice::Application)]);
        assert_eq!(choose(0, spare, false), [None, Some(Choice::Application)]);
        assert_eq!(choose(1, spare, true), [None, Some(Choice::Application)]);
        assert_eq!(choose(3, spare, false), [Some(Choice::Dedicated), Some(Choice::Dedicated)]);
        assert_eq!(choose(0, exhausted, false), [None, None]);
        assert_eq!(choose(1, exhausted, true), [None, None]);
        assert_eq!(choose(0, Usage { idle: 0, ..exhausted }, true), [None, Some(Choice::Application)]);
    }
}
