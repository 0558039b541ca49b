//! The state of a pool with grouped writes, and the decision whether a call joins a group.

use std::{
    collections::HashMap,
    ptr,
    sync::{Arc, Mutex, PoisonError, atomic::AtomicU64},
    time::Duration,
};

use sea_orm::{DatabaseConnection, DbBackend, sea_query::ValueTuple};
use tokio::{
    sync::{Semaphore, mpsc},
    time::Instant,
};

use super::member::Member;
use crate::{
    aggregate::children::relation::Table,
    db::{pool, share_part},
};

/// With fewer calls in progress, the parallelism of their own transactions is worth more than the saved statements.
const MANY_CALLS: usize = 12;
/// With fewer calls on a row, each of its groups would have one member.
const MANY_CALLS_ON_ROW: usize = 2;

/// Lets concurrent writes on `db` and its clones share transactions. Call this once, at startup.
///
/// It applies to `save`, `modify`, [`Tracked::insert`](super::super::Tracked::insert) and
/// [`Tracked::update`](super::super::Tracked::update), when they are given the pool. Each call is still atomic, returns
/// only after its commit, and fails only for reasons of its own. If the outcome of a shared commit is unknown, all of
/// its calls return [`TxError::Commit`](crate::TxError::Commit).
///
/// Calls are grouped only under load: when many calls for one aggregate type are in progress, when several use one
/// row, when the pool is exhausted, or when they would wait for SQLite's write lock. These always have their own
/// transaction:
///
/// - all calls on MySQL and MariaDB, and all calls inside [`with_tenant`](super::super::with_tenant);
/// - the calls for an aggregate whose hooks send SQL, or whose tables have a trigger, a policy or a deferrable
///   constraint. It takes up to a minute to notice that a migration has added one;
/// - the calls for an aggregate with two `#[children]` fields of one table.
///
/// The application must allow for three differences:
///
/// - The pool's callbacks, such as `before_acquire`, must not read the caller's task-local values, and neither must the
///   code that decodes a column. So that a test shows this, the first 100 calls that go alone also run those callbacks
///   in another task.
/// - A group is rolled back if one of its calls fails after a write, is cancelled, or delays it for 50 ms. The
///   limit is 500 ms on SQLite and for calls on one row. Each call then runs again alone, so a hook, an `emit_with`
///   closure or the method of a `modify` can run twice.
/// - On PostgreSQL, the calls of a group see the same `now()`.
///
/// The pool stays open until it is closed, or until the Tokio runtime that awaits this function shuts down.
///
/// # Examples
///
/// ```
/// # use doc_fixtures::{Order, OrderEvent, order};
/// # async fn run(url: &str) -> anyhow::Result<()> {
/// let db = sea_orm::Database::connect(url).await?;
/// outbox_runtime::group_writes(&db).await;
///
/// Order::place(4_200).save(&db).await?;
/// # Ok(()) }
/// # fn main() {}
/// ```
#[doc(alias("group commit", "batching"))]
#[allow(clippy::unused_async, reason = "needs a runtime")]
pub async fn group_writes(db: &DatabaseConnection) {
    let Some(closed) = pool::closed(db).filter(|_| db.get_database_backend() != DbBackend::MySql) else { return };
    let new = || GroupedPool {
        db: db.clone(),
        write_lock: tokio::sync::Mutex::default(),
        lone_calls: AtomicU64::new(0),
        loads: Mutex::default(),
    };
    let grouped = share_part(db, new);
    crate::task::spawn(async move {
        closed.await;
        drop(grouped);
    });
}

/// The part of a pool's context that marks it.
pub(super) struct GroupedPool {
    pub(super) db: DatabaseConnection,
    /// Orders the groups on SQLite, which would otherwise poll for the lock.
    pub(super) write_lock: tokio::sync::Mutex<()>,
    pub(super) lone_calls: AtomicU64,
    /// By the address of the aggregate's table.
    loads: Mutex<HashMap<usize, Load>>,
}

impl GroupedPool {
    pub(super) fn with_load<T>(&self, table: &'static Table, access: impl FnOnce(&mut Load) -> T) -> T {
        let mut loads = self.loads.lock().unwrap_or_else(PoisonError::into_inner);
        access(loads.entry(ptr::from_ref(table).addr()).or_default())
    }
}

/// The calls in progress for one aggregate type.
#[derive(Default)]
pub(super) struct Load {
    calls: usize,
    calls_by_row: HashMap<ValueTuple, usize>,
    paused_until: Option<Instant>,
    /// Whether a table has a unique index, and until when the check of the tables holds.
    pub(super) checked: Option<(bool, Instant)>,
    pub(super) open: Vec<OpenGroup>,
    pub(super) turns: Turns,
}

/// Lets two groups on different rows write at once, so that the database and the callers both have work. Any further
/// group briefly waits and grows.
pub(super) struct Turns(pub(super) Arc<Semaphore>);

impl Default for Turns {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(2)))
    }
}

/// A group that may still accept calls.
pub(super) struct OpenGroup {
    /// The only row of a group that waits for its lock.
    pub(super) row: Option<ValueTuple>,
    pub(super) closes_at: Instant,
    pub(super) members: mpsc::Sender<Member>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    Alone,
    /// A group of calls on any rows, which skips a row that is locked.
    AnyRows,
    /// A group of calls on the same row, which waits for it.
    OneRow,
}

/// The facts about a pool that decide whether a group pays.
#[derive(Clone, Copy)]
pub(super) enum Capacity {
    /// SQLite has one writer at a time.
    OneWriter,
    Connections {
        max: usize,
        is_exhausted: bool,
    },
}

impl Load {
    /// Counts a new call, and chooses its route. `row` is the key of a stored row.
    pub(super) fn enter(&mut self, row: Option<&ValueTuple>, capacity: Capacity) -> Route {
        let increment = |count: &mut usize| std::mem::replace(count, *count + 1);
        let others = increment(&mut self.calls);
        let on_row = row.map_or(0, |row| increment(self.calls_by_row.entry(row.clone()).or_default()));
        if others == 0 || self.paused_until.is_some_and(|until| Instant::now() < until) {
            return Route::Alone;
        }
        let Capacity::Connections { max, is_exhausted } = capacity else { return Route::AnyRows };
        // A connection is briefly unavailable after each call, so a small pool often only appears to be exhausted.
        let is_busy = others >= MANY_CALLS.min(max) || (is_exhausted && max >= MANY_CALLS);
        match on_row {
            0 if is_busy => Route::AnyRows,
            1.. if is_busy || on_row >= MANY_CALLS_ON_ROW => Route::OneRow,
            _ => Route::Alone,
        }
    }

    pub(super) fn leave(&mut self, row: Option<&ValueTuple>) {
        self.calls = self.calls.saturating_sub(1);
        let Some(row) = row else { return };
        match self.calls_by_row.get_mut(row) {
            Some(count @ 2..) => *count -= 1,
            _ => _ = self.calls_by_row.remove(row),
        }
    }

    /// Makes new calls go alone for `period`.
    pub(super) fn pause(&mut self, period: Duration) {
        self.paused_until = self.paused_until.max(Some(Instant::now() + period));
    }
}

#[cfg(test)]
mod tests {
    use super::{Route::*, *};

    const POOL: Capacity = Capacity::Connections { max: 100, is_exhausted: false };

    fn routes(load: &mut Load, rows: impl IntoIterator<Item = i32>, capacity: Capacity) -> Vec<Route> {
        rows.into_iter().map(|row| load.enter(Some(&ValueTuple::One(row.into())), capacity)).collect()
    }

    #[test]
    fn calls_share_only_under_load() {
        let of = |rows: &[i32], capacity| routes(&mut Load::default(), rows.iter().copied(), capacity);
        assert_eq!(of(&[1, 2, 1, 1], POOL), [Alone, Alone, Alone, OneRow]);
        assert_eq!(of(&[1, 2, 1], Capacity::OneWriter), [Alone, AnyRows, AnyRows]);
        let small = Capacity::Connections { max: 2, is_exhausted: true };
        assert_eq!(of(&[1, 2, 3, 3], small), [Alone, Alone, AnyRows, OneRow]);
        let many = routes(&mut Load::default(), 0..20, POOL);
        assert_eq!(many.iter().position(|route| *route == AnyRows), Some(MANY_CALLS));
    }

    #[test]
    fn finished_calls_and_a_pause_end_the_sharing() {
        let (mut load, row) = (Load::default(), ValueTuple::One(1.into()));
        routes(&mut load, [1, 1], POOL);
        load.leave(Some(&row));
        load.leave(Some(&row));
        assert_eq!((load.calls, load.calls_by_row.len()), (0, 0));
        load.pause(Duration::from_mins(1));
        assert_eq!(routes(&mut load, [1, 1, 1], POOL), [Alone; 3]);
    }
}
