//! Runs the transaction of a group, in its own task because any caller can be cancelled.

use std::{sync::Arc, time::Duration};

use sea_orm::{DbBackend, DbErr, sea_query::ValueTuple};
use tokio::{
    sync::{Semaphore, mpsc},
    task::yield_now,
    time::{Instant, timeout},
};

use super::{
    member::{MAX_SERIAL_WAIT, MAX_WAIT, Member, VerdictSender, abandoned},
    pool::{GroupedPool, OpenGroup, Route},
    waves::Waves,
};
use crate::{
    aggregate::{
        bulk::{
            connection::RowConnection,
            executor::{Executor, Mode, properties},
        },
        children::relation::Table,
        error::{SaveError, WriteError},
        outgoing::{self, Outgoing, Receipt},
        save_transaction::SaveFailure,
    },
    db::{ConnectionRef, TxError, begin, default_options, logged_error, with_deadlines},
    fault::{FaultPoint, reach},
    notify::signal,
    store::{inbox::tables::Properties, outbox::append::lock_shared_sequence},
};

const MAX_CALLS: usize = 64;
/// How often a group lets ready tasks run before it closes. Callers that another group has just released then join it.
const YIELDS: usize = 3;
/// How long a group on SQLite waits for the previous one, before it waits in the database like any other writer.
const WRITE_LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// A failed group pauses grouping for this multiple of the time that it has lost, which bounds the cost of failures.
const PAUSE_FACTOR: u32 = 20;
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// How long it takes to notice a change of the tables or the hooks.
pub(super) const RECHECK_AFTER: Duration = Duration::from_mins(1);

/// Adds `member` to an open group, or starts one.
pub(super) fn join(pool: &Arc<GroupedPool>, table: &'static Table, mut member: Member, route: Route) {
    let row = member.row.clone().filter(|_| route == Route::OneRow);
    let started = pool.with_load(table, |load| {
        let now = Instant::now();
        // A group whose connection is dead must not keep collecting calls.
        load.open.retain(|group| !group.members.is_closed() && now < group.closes_at);
        let mut waits_for_turn = row.is_none();
        for group in load.open.iter().filter(|group| group.row == row) {
            match group.members.try_send(member) {
                Ok(()) => return None,
                Err(refused) => member = refused.into_inner(),
            }
            // Waiting would not make the groups any larger.
            waits_for_turn = false;
        }
        let (members, receiver) = mpsc::channel(MAX_CALLS);
        let _ = members.try_send(member);
        load.open.push(OpenGroup { row: row.clone(), closes_at: now + MAX_WAIT, members });
        Some((receiver, waits_for_turn.then(|| Arc::clone(&load.turns.0))))
    });
    if let Some((arrivals, turns)) = started {
        let mut group = Group { pool: Arc::clone(pool), table, row, arrivals, closed_at: None, ready: Vec::new() };
        crate::task::spawn(with_deadlines(async move {
            group.run(turns).await;
            // Dropping an open channel could strand a call that is just joining.
            group.close().await;
        }));
    }
}

struct Group {
    pool: Arc<GroupedPool>,
    table: &'static Table,
    /// The only row, if the group waits for its lock.
    row: Option<ValueTuple>,
    arrivals: mpsc::Receiver<Member>,
    closed_at: Option<Instant>,
    /// The calls that wait for the commit.
    ready: Vec<VerdictSender>,
}

impl Group {
    async fn run(&mut self, turns: Option<Arc<Semaphore>>) {
        let pool = Arc::clone(&self.pool);
        let db = &pool.db;
        let is_sqlite = db.get_database_backend() == DbBackend::Sqlite;
        let _write_lock = if is_sqlite { timeout(WRITE_LOCK_TIMEOUT, pool.write_lock.lock()).await.ok() } else { None };
        let turn = match turns {
            Some(turns) => timeout(MAX_WAIT, turns.acquire_owned()).await.ok(),
            None => None,
        };
        let tx = match begin(db, default_options(db)).await {
            Ok(tx) => tx.in_session_schema(),
            // A second attempt would double the pool's timeout.
            Err(error @ TxError::Begin(DbErr::ConnectionAcquire(_))) => {
                for sender in self.close().await.iter_mut().filter_map(|member| member.verdict.0.take()) {
                    let _ = sender.send(Err(error.clone()));
                }
                return;
            }
            Err(_) => return,
        };
        let receipts = match self.write(ConnectionRef::transaction(&tx)).await {
            Ok(receipts) => receipts,
            Err(failure) => {
                tx.abort().await;
                return self.record_rollback(&failure.into_joined_error(self.table.aggregate));
            }
        };
        // A slow commit must not keep the next group waiting.
        drop(turn);
        // From here on, a call must not repeat unless the database has reported a rollback.
        let senders: Vec<_> = self.ready.iter_mut().map(|verdict| verdict.0.take()).collect();
        let result = match tx.commit().await {
            Ok(()) => reach(FaultPoint::AfterCommit).await.map_err(TxError::Commit),
            Err(error) => Err(TxError::from_commit(error)),
        };
        match &result {
            Ok(()) if receipts.iter().all(|receipt| receipt.events.is_empty()) => {}
            Ok(()) => signal::committed(),
            Err(error) => self.record_rollback(error),
        }
        for (sender, receipt) in senders.into_iter().zip(receipts) {
            let verdict = match &result {
                Ok(()) => Ok(Some(receipt)),
                Err(TxError::Rejected(_)) => Ok(None),
                Err(error) => Err(error.clone()),
            };
            let _ = sender.map(|sender| sender.send(verdict));
        }
    }

    fn record_rollback(&self, error: &(dyn std::error::Error + 'static)) {
        tracing::debug!(aggregate = self.table.aggregate, error = logged_error(error), "shared transaction failed");
        let lost = self.closed_at.map_or(MAX_WAIT, |closed_at| closed_at.elapsed());
        self.pool.with_load(self.table, |load| load.pause((lost * PAUSE_FACTOR).min(MAX_PAUSE)));
    }

    /// Stops accepting calls, and returns those that have joined.
    async fn close(&mut self) -> Vec<Member> {
        self.arrivals.close();
        self.closed_at = Some(Instant::now());
        let mut members = Vec::new();
        while self.arrivals.recv_many(&mut members, MAX_CALLS).await > 0 {}
        members
    }

    /// Does everything but commit. Returns a receipt for each call that is ready.
    async fn write(&mut self, tx: ConnectionRef<'_>) -> Result<Vec<Receipt>, SaveFailure> {
        let aggregate = self.table.aggregate;
        let outgoing = self.write_rows(tx).await.map_err(|error| SaveFailure::from_write(aggregate, error, true))?;
        let receipts = outgoing::store(aggregate, tx, outgoing).await?;
        reach(FaultPoint::BeforeCommit).await.map_err(|source| SaveError::Db { aggregate, source })?;
        // A call that is cancelled before the commit starts must store nothing.
        if self.ready.iter().any(VerdictSender::is_cancelled) {
            return Err(SaveError::Db { aggregate, source: abandoned("a call was cancelled") }.into());
        }
        Ok(receipts)
    }

    async fn write_rows(&mut self, tx: ConnectionRef<'_>) -> Result<Vec<Outgoing>, WriteError> {
        let root = self.table.writer()?;
        let has_unique_index = self.check_tables(tx).await?;
        lock_shared_sequence(&tx, self.table.sequence_name).await?;
        let (mut mode, mut locked) = (Mode::Shared { has_unique_index }, None);
        if self.row.is_some() {
            // These calls would wait for each other's locks in any case.
            mode = Mode::Own;
            locked = Some(RowConnection::new(tx, false).lock(root, self.row.clone(), Vec::new()).await?);
        }
        for _ in 0..YIELDS {
            yield_now().await;
        }
        let members = self.close().await;
        let is_serial = self.row.is_some() || self.pool.db.get_database_backend() == DbBackend::Sqlite;
        let max_wait = if is_serial { MAX_SERIAL_WAIT } else { MAX_WAIT };
        Waves::new(self.table, Executor { tx, mode }, locked, max_wait).serve(members, &mut self.ready).await
    }

    /// Fails if the end of the transaction could affect the rows. Returns whether a table has a unique index.
    async fn check_tables(&mut self, tx: ConnectionRef<'_>) -> Result<bool, WriteError> {
        let checked = self.pool.with_load(self.table, |load| load.checked);
        if let Some((has_unique_index, _)) = checked.filter(|(_, until)| Instant::now() < *until) {
            return Ok(has_unique_index);
        }
        let writers = self.table.writers()?;
        let Properties { needs_single_rows, defers_checks, has_unique_index } = properties(&writers, tx).await?;
        if needs_single_rows || defers_checks {
            self.pool.with_load(self.table, |load| load.pause(RECHECK_AFTER));
            return Err(abandoned("a table has a trigger, a policy or a deferrable constraint").into());
        }
        for writer in writers {
            writer.check_defaults(tx).await?;
        }
        let until = Instant::now() + RECHECK_AFTER;
        self.pool.with_load(self.table, |load| load.checked = Some((has_unique_index, until)));
        Ok(has_unique_index)
    }
}
