//! The part of a grouped call that runs in the caller's task.

use std::sync::{Arc, atomic::Ordering};

use futures_util::future::BoxFuture;
use sea_orm::{DbBackend, DbErr, sea_query::ValueTuple};
use tokio::sync::{mpsc, oneshot};

use super::{
    member::{Member, Message, VerdictSender},
    pool::{Capacity, GroupedPool, Route},
    transaction::{self, RECHECK_AFTER},
};
use crate::{
    aggregate::{
        ConnectionKind,
        bulk::seat::{Seat, Step},
        children::relation::Table,
        outgoing::{Outgoing, Receipt},
    },
    db::{TxError, check_not_nested, detach_acquire, find_part, pool::Usage},
    event::TENANT_HEADER,
    telemetry::propagation::read_scope,
};

const DETACHED_CALLS: u64 = 100;

/// A call on a pool with grouped writes, which counts as in progress until it is dropped.
pub(in crate::aggregate) struct Call {
    pool: Arc<GroupedPool>,
    table: &'static Table,
    row: Option<ValueTuple>,
    route: Route,
}

impl Call {
    /// Returns `None` if such a call never shares a transaction. `row` returns the key of a stored row.
    pub(in crate::aggregate) fn start(
        db: ConnectionKind<'_>,
        table: &'static Table,
        row: &dyn Fn() -> Option<ValueTuple>,
    ) -> Option<Self> {
        let ConnectionKind::Pool(db) = db else { return None };
        let pool = find_part::<GroupedPool>(db)?;
        // Tenants can have equal keys, so something that the library cannot see may select their tables.
        if check_not_nested(db).is_err() || read_scope(|scope| scope.headers().contains_key(TENANT_HEADER)) {
            return None;
        }
        let capacity = if db.get_database_backend() == DbBackend::Sqlite {
            Capacity::OneWriter
        } else {
            let Usage { max, size, idle, .. } = Usage::of(db);
            Capacity::Connections { max, is_exhausted: size >= max && idle == 0 }
        };
        let row = row();
        let route = pool.with_load(table, |load| load.enter(row.as_ref(), capacity));
        Some(Self { pool, table, row, route })
    }

    /// Returns whether the call should try to [`share`](Self::share) a transaction.
    pub(in crate::aggregate) fn should_share(&self) -> bool {
        // An exploration fires timers inside the transaction of a save.
        #[cfg(feature = "testing")]
        if crate::seed::with_plan(|_| ()).is_some() {
            return false;
        }
        self.route != Route::Alone && !self.table.has_shared_children
    }

    /// Runs `work`, which uses `seat`, in a group, and stores its events and timers. Returns after the commit, or with
    /// `Ok(None)` if nothing was stored and the call must run again [`alone`](Self::alone).
    pub(in crate::aggregate) async fn share<T>(
        &self,
        seat: &Seat,
        mut work: BoxFuture<'_, Option<(T, Outgoing)>>,
    ) -> Result<Option<(T, Receipt)>, TxError> {
        let (sender, messages) = mpsc::unbounded_channel();
        let (verdict, mut outcome) = oneshot::channel();
        let verdict = VerdictSender(Some(verdict));
        let mut member = Some(Member { verdict, row: self.row.clone(), messages, has_written: false });
        // The call joins with its first message, so a slow `before_save` of a new root delays no group.
        let mut send = |message| {
            let _ = sender.send(message);
            if let Some(member) = member.take() {
                transaction::join(&self.pool, self.table, member, self.route);
            }
        };
        loop {
            match seat.advance(&mut work).await {
                Step::Posted(posted) => send(Message::Request(posted)),
                Step::Sql => {
                    self.pool.with_load(self.table, |load| load.pause(RECHECK_AFTER));
                    return Ok(None);
                }
                Step::Done(None) => return outcome.try_recv().unwrap_or(Ok(None)).map(|_| None),
                Step::Done(Some((value, outgoing))) => {
                    send(Message::Commit(outgoing));
                    let stopped =
                        |_| TxError::Commit(DbErr::Custom("the runtime has stopped during the commit".into()));
                    return Ok(outcome.await.map_err(stopped)??.map(|receipt| (value, receipt)));
                }
            }
        }
    }

    /// Runs `work` in its own transaction.
    ///
    /// The first such calls acquire their connections as a group does, so that a pool callback which depends on the
    /// caller's task misbehaves in the first test, and not only under load. Later calls save those two task switches.
    pub(in crate::aggregate) async fn alone<T>(self, work: BoxFuture<'_, T>) -> T {
        if self.pool.lone_calls.fetch_add(1, Ordering::Relaxed) < DETACHED_CALLS {
            detach_acquire(&self.pool.db, work).await
        } else {
            work.await
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.pool.with_load(self.table, |load| load.leave(self.row.as_ref()));
    }
}
