//! Deadlines for operations on PostgreSQL and MySQL.
//!
//! A server that disappears without closing its connections never replies, and TCP takes 15 minutes or more to notice.
//!
//! Consumers and cleanup run inside `with_deadlines`, which limits every begin, statement, commit and rollback, except
//! in application code. A cancelled statement has a limit everywhere. A timeout discards the connection and closes the
//! idle ones. A client cannot tell a dead server from a lock wait, so the task's limit then doubles: slow work
//! completes, and few abandoned sessions accumulate.

use std::{cell::Cell, sync::LazyLock, time::Duration};

use futures_util::{FutureExt as _, future::BoxFuture};
use sea_orm::{DatabaseConnection, DbErr, RuntimeErr};
use tokio::{
    runtime::{Builder, Handle},
    time::{Instant, timeout},
};

use super::{
    context::PoolRef,
    pool::{close_idle_connections, is_server_pool},
    transaction::spawn_on_drop::SpawnOnDrop,
};

/// The initial limit of a background operation, and the time that a cancelled operation gets to finish.
const LIMIT: Duration = Duration::from_secs(20);

/// How long a raised limit applies, as a multiple of itself.
const RAISED_FOR: u32 = 20;

tokio::task_local! {
    static CURRENT: Option<Cell<Limit>>;
}

/// A limit that doubles after a timeout.
///
/// The statement may only have been slow or blocked, and continues on the server. With a fixed limit it would never
/// succeed, and its retries would use up the server's connections.
#[derive(Clone, Copy, Default)]
struct Limit {
    raised: Option<(Duration, Instant)>,
}

impl Limit {
    fn after_timeout(missed: Duration, now: Instant) -> Self {
        Self { raised: Some((missed * 2, now)) }
    }

    fn at(self, now: Instant) -> Duration {
        self.raised.filter(|&(limit, since)| now < since + limit * RAISED_FOR).map_or(LIMIT, |(limit, _)| limit)
    }
}

/// Limits each begin, statement, commit and rollback in `future`. Spawned tasks are not covered.
pub(crate) fn with_deadlines<F: Future>(future: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(Some(Cell::default()), future)
}

/// Exempts `future`, which must have its own timeout, from an enclosing [`with_deadlines`].
pub(crate) fn without_deadlines<F: Future>(future: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(None, future)
}

/// Returns whether operations on `pool` must use [`run`], which finishes a cancelled one in a background task.
///
/// sqlx's MySQL driver can lose track of the response to a cancelled statement, and the connection then hangs (sqlx
/// issue 563). On PostgreSQL, a cancelled statement that fails makes the pool discard its connection without notifying
/// the server, and over rustls that waits forever for a read. A dedicated pool closes such connections itself, so it
/// needs `run` only inside [`with_deadlines`].
pub(super) fn applies_to(pool: PoolRef<'_>) -> bool {
    is_server_pool(pool.db) && (!pool.is_dedicated || CURRENT.try_with(Option::is_some).unwrap_or(false))
}

/// Returns the error for a missed deadline. It counts as an outage, and leaves the result of a commit unknown.
pub(super) fn unresponsive() -> DbErr {
    DbErr::Conn(RuntimeErr::Internal("the database did not respond in time, so the connection was discarded".into()))
}

/// Drops `owner`, closes the connections that it owns and frees their places in the pool, without waiting for I/O.
///
/// sqlx releases a connection in a task that pings it without a timeout, and SeaORM cannot detach one. A runtime that
/// has shut down drops that task at once, together with the socket.
pub(super) fn discard<T>(owner: T) {
    static STOPPED: LazyLock<Option<Handle>> = LazyLock::new(|| {
        let runtime = Builder::new_current_thread().build().ok()?;
        let handle = runtime.handle().clone();
        runtime.shutdown_background();
        Some(handle)
    });
    let _entered = STOPPED.as_ref().map(Handle::enter);
    drop(owner);
}

/// Awaits an operation on `db` until the current deadline, if any. If cancelled, continues it with [`finish`].
pub(super) async fn run<T: Send + 'static>(
    db: &DatabaseConnection,
    future: BoxFuture<'static, Result<T, DbErr>>,
) -> Result<T, DbErr> {
    let limit = CURRENT.try_with(|current| current.as_ref().map(|limit| limit.get().at(Instant::now())));
    let mut running = Running { db, operation: SpawnOnDrop::from_boxed(future) };
    let Ok(Some(limit)) = limit else { return (&mut running.operation).await };
    if let Ok(result) = timeout(limit, &mut running.operation).await {
        return result;
    }
    discard(running.operation.take());
    // These may be dead too, and each would cost another timeout.
    close_idle_connections(db);
    let raised = Limit::after_timeout(limit, Instant::now());
    let _ = CURRENT.try_with(|current| current.as_ref().map(|limit| limit.replace(raised)));
    Err(unresponsive())
}

/// Awaits an operation whose caller has gone, and discards it after [`LIMIT`].
pub(super) async fn finish(db: DatabaseConnection, mut future: BoxFuture<'static, ()>) {
    if timeout(LIMIT, &mut future).await.is_err() {
        tracing::warn!(limit = ?LIMIT, "cancelled database operation did not finish; discarding its connection");
        discard(future);
        close_idle_connections(&db);
    }
}

/// Limits the task that `operation` spawns when it is dropped.
struct Running<'a, T: Send + 'static> {
    db: &'a DatabaseConnection,
    operation: SpawnOnDrop<T>,
}

impl<T: Send + 'static> Drop for Running<'_, T> {
    fn drop(&mut self) {
        if let Some(future) = self.operation.take() {
            self.operation.spawn(finish(self.db.clone(), future.map(drop).boxed()));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn limit_doubles_after_a_timeout_and_later_returns() {
        let now = Instant::now();
        let once = Limit::after_timeout(Limit::default().at(now), now);
        let twice = Limit::after_timeout(once.at(now), now);
        let limits = [once.at(now), twice.at(now), twice.at(now + Duration::from_hours(1))];
        assert_eq!(limits, [LIMIT * 2, LIMIT * 4, LIMIT]);
    }

    #[tokio::test]
    async fn discard_drops_the_task_that_a_destructor_spawns() {
        struct Connection(Arc<()>);

        impl Drop for Connection {
            fn drop(&mut self) {
                tokio::spawn(std::future::ready(Arc::clone(&self.0)));
            }
        }

        let socket = Arc::new(());
        discard(Connection(Arc::clone(&socket)));
        assert_eq!(Arc::strong_count(&socket), 1);
        drop(Connection(Arc::clone(&socket)));
        assert_eq!(Arc::strong_count(&socket), 2);
    }
}
