//! Moves events from the queue to the feed. Any number of processes can do so, and none waits for a frozen one.
//!
//! A save draws its queue position while it holds its sequence's lock. The lowest visible positions therefore include
//! every pending predecessor. An uncommitted save is not waited for, and joins a later batch.
//!
//! PostgreSQL moves in one call of `outbox_move`. The other databases append and then delete, without a transaction,
//! and the next move repeats a deletion that did not happen.

use std::{
    collections::HashSet,
    time::{Duration, Instant},
};

use sea_orm::{ConnectionTrait as _, DatabaseConnection, IsolationLevel, TransactionOptions};
use uuid::Uuid;

use super::{
    completion::delete_by_id_sql,
    feed::{self, Batch, BatchId, COLUMNS, MAX_EVENTS},
};
use crate::{
    db::{Decode as _, Dialect, FromRow as _, Row as _, StoreError, autocommit, begin},
    event::Headers,
    fault::{FaultPoint, reach},
};

/// How long MySQL may take to insert a row after drawing its position.
const MAX_INSERT_TIME: Duration = Duration::from_secs(3);

/// The result of [`Mover::poll`].
#[derive(Debug)]
pub(crate) struct Poll {
    pub(crate) last: Batch,
    /// Whether the known batch still exists. Otherwise the database may have lost transactions.
    pub(crate) is_intact: bool,
    pub(crate) moved: usize,
    /// Whether the call has left events in the queue.
    pub(crate) has_more: bool,
}

/// Lets one process skip the deleted rows that an old snapshot keeps in the queue. A new value skips none at first.
#[derive(Debug, Default)]
pub(crate) struct Mover {
    has_moved: bool,
    /// On MySQL, the lowest queue position that can be pending. PostgreSQL stores such state in the feed.
    floor: i64,
    /// The highest queue position that has been seen.
    highest: i64,
    /// An earlier value of `highest`, and its time.
    mark: Option<(i64, Instant)>,
}

impl Mover {
    /// Moves one batch if `may_move` is set, and returns the end of the feed.
    pub(crate) async fn poll(
        &mut self,
        db: &DatabaseConnection,
        known: BatchId,
        may_move: bool,
    ) -> Result<Poll, StoreError> {
        let dialect = Dialect::of(db)?;
        let is_call = dialect == Dialect::Postgres && may_move;
        let rest = if is_call {
            // If a crash loses the move, its events are pending again. The commit need not wait for the disk.
            format!(
                "f.has_more, f.has_moved, set_config('synchronous_commit', 'off', true)
                 FROM outbox_move({MAX_EVENTS}, $1) f"
            )
        } else {
            "$1 AND EXISTS (SELECT 1 FROM outbox_subscriptions) AS has_more, 1 = 0 AS has_moved
             FROM outbox_feed f ORDER BY f.first_position DESC LIMIT 1"
                .to_owned()
        };
        let (server, exists) = (dialect.server(), BatchId::exists(dialect));
        let sql = format!("SELECT {COLUMNS}, {server} AS server, {exists} AS is_intact, {rest}");
        let statement = dialect.statement(sql, known.values(if is_call { !self.has_moved } else { may_move }));
        let row = autocommit::query_one(db, &statement).await?;
        let row = row.ok_or(StoreError::RowMissing { table: "outbox_feed" })?;
        self.has_moved |= may_move;
        let last = Batch::from_row(&row)?;
        let moved = if row.get("has_moved")? { last.event_ids.len() } else { 0 };
        let has_more = row.get("has_more")? && !last.is_closed();
        let is_intact = row.get("is_intact")? && (last.id == known || last.id.position > known.position);
        let mut poll = Poll { last, is_intact, moved, has_more };
        if moved > 0 {
            reach(FaultPoint::DuringMove).await?;
        } else if !is_call && has_more && poll.is_intact {
            Box::pin(self.append_and_delete(db, &mut poll)).await?;
        }
        Ok(poll)
    }

    async fn append_and_delete(&mut self, db: &DatabaseConnection, poll: &mut Poll) -> Result<(), StoreError> {
        let mut pending = self.pending(db).await?;
        poll.has_more = pending.len() == MAX_EVENTS;
        if Dialect::of(db)? == Dialect::MySql && !pending.is_empty() {
            // A snapshot on MariaDB can show a transaction without one that it waited for. A later one shows both.
            let confirmed = pending.iter().zip(self.pending(db).await?).take_while(|(a, b)| *a == b).count();
            poll.has_more |= confirmed < pending.len();
            pending.truncate(confirmed);
        }
        if !pending.is_empty() && poll.last.headers.is_empty() {
            let moved: HashSet<_> = poll.last.event_ids.iter().collect();
            if pending.extract_if(.., |id| moved.contains(id)).count() > 0 {
                dequeue(db, &poll.last).await?;
            }
        }
        if pending.is_empty() {
            return Ok(());
        }
        if let Some(batch) = feed::append(db, &poll.last, pending, Headers::new()).await? {
            reach(FaultPoint::DuringMove).await?;
            dequeue(db, &batch).await?;
            (poll.moved, poll.last) = (batch.event_ids.len(), batch);
        } else {
            poll.has_more = true;
        }
        Ok(())
    }

    async fn pending(&mut self, db: &DatabaseConnection) -> Result<Vec<Uuid>, StoreError> {
        let dialect = Dialect::of(db)?;
        let index = dialect.force_index("outbox_pending_position");
        let sql = format!(
            "SELECT event_id, position FROM outbox_pending {index} WHERE position >= $1 ORDER BY 2 LIMIT {MAX_EVENTS}"
        );
        let rows: Vec<(Uuid, i64)> = autocommit::fetch_all(db, &dialect.statement(sql, [self.floor.into()])).await?;
        self.highest = rows.last().map_or(self.highest, |(_, position)| *position);
        Ok(rows.into_iter().map(|(event_id, _)| event_id).collect())
    }

    /// On MySQL, skips the queue up to its first row, which may be uncommitted. A row is inserted after its position is
    /// drawn, so this stops at a position that was seen a while ago.
    pub(crate) async fn raise_floor(&mut self, db: &DatabaseConnection) -> Result<(), StoreError> {
        let dialect = Dialect::of(db)?;
        let limit = self.mark.take_if(|(_, at)| at.elapsed() >= MAX_INSERT_TIME).map_or(0, |(position, _)| position);
        self.mark.get_or_insert((self.highest, Instant::now()));
        if dialect != Dialect::MySql || limit <= self.floor {
            return Ok(());
        }
        let isolation_level = Some(IsolationLevel::ReadUncommitted);
        let tx = begin(db, TransactionOptions { isolation_level, ..TransactionOptions::default() }).await?;
        let sql = "SELECT position FROM outbox_pending FORCE INDEX (outbox_pending_position)
                   WHERE position BETWEEN $1 AND $2 ORDER BY 1 LIMIT 1";
        let first = tx.query_one_raw(dialect.statement(sql, [self.floor.into(), limit.into()])).await;
        tx.abort().await;
        self.floor = first?.decode::<i64>()?.unwrap_or(limit);
        Ok(())
    }

    /// Searches the whole queue once, in case its positions have been reset.
    pub(crate) fn recheck(&mut self) {
        (self.has_moved, self.floor) = (false, 0);
    }
}

/// Deletes the pending rows of a batch, unless the database has lost it.
async fn dequeue(db: &DatabaseConnection, batch: &Batch) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = delete_by_id_sql(dialect, "outbox_pending", &BatchId::exists(dialect));
    autocommit::execute(db, &dialect.statement(sql, batch.id.values(dialect.uuids(&batch.event_ids)))).await.map(drop)
}

/// Fails if connections cache queue positions, so that a later event could have a lower one, or if a restart
/// could remove the end of the feed without changing [`Dialect::server`].
pub(crate) async fn check_settings(db: &DatabaseConnection) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = "SELECT 1 FROM pg_sequence WHERE (seqcache > 1 OR seqincrement < 0)
                 AND seqrelid = pg_get_serial_sequence('outbox_pending'::regclass::text, 'position')::regclass";
    if dialect == Dialect::Postgres && autocommit::query_one(db, &dialect.statement(sql, [])).await?.is_some() {
        let problem = "the sequence of `outbox_pending.position` is cached or descends, which reorders events".into();
        let remedy = "ALTER TABLE outbox_pending ALTER position SET CACHE 1 SET INCREMENT 1";
        return Err(StoreError::Setting { problem, remedy });
    }
    autocommit::check_flush(db).await
}
