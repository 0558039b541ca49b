//! Publishes events from the queue to the feed.
//!
//! A *feed writer* replaces the lowest pending rows with one row of event IDs in the feed. Any number of processes can
//! do so. If they took a lock, a frozen one would block the others, so they compete for the feed's next primary key
//! instead.
//!
//! A save draws its queue position while it holds its sequence's lock. The lowest visible positions therefore include
//! every pending predecessor. An uncommitted save is not waited for, and joins a later batch.
//!
//! PostgreSQL publishes in one call of `outbox_publish_to_feed`. The other databases append and then dequeue, without a
//! transaction, and the next call repeats the second step if it did not happen. Dequeuing deletes the rows, or sets
//! `in_feed` if a relay needs them too.

use std::{
    collections::HashSet,
    time::{Duration, Instant},
};

use sea_orm::{ConnectionTrait as _, DatabaseConnection, IsolationLevel, TransactionOptions};
use uuid::Uuid;

use super::{
    by_id::{delete_by_id_sql, plan_for},
    feed::{self, Batch, BatchId, COLUMNS, END, HAS_FANOUT, MAX_EVENTS},
    route::Route,
};
use crate::{
    db::{Decode as _, Dialect, FromRow as _, Params, Row as _, StoreError, Subquery, autocommit, begin},
    event::Headers,
    fault::{FaultPoint, reach},
};

/// How long MySQL may take to insert a row after drawing its position.
const MAX_INSERT_TIME: Duration = Duration::from_secs(3);

/// The result of [`FeedWriter::poll`].
#[derive(Debug)]
pub(crate) struct Poll {
    pub(crate) last: Batch,
    /// Whether the known batch still exists. Otherwise the database may have lost transactions.
    pub(crate) is_intact: bool,
    pub(crate) published: usize,
    /// Whether the call has left events in the queue.
    pub(crate) has_more: bool,
    pub(crate) has_fanout: bool,
}

/// Lets one process skip the deleted rows that an old snapshot keeps in the queue. A new value skips none at first.
#[derive(Debug, Default)]
pub(crate) struct FeedWriter {
    has_published: bool,
    /// On MySQL, the lowest queue position that can be pending. PostgreSQL stores such state in the feed.
    floor: i64,
    /// The highest queue position that has been seen.
    highest: i64,
    /// An earlier value of `highest`, and its time.
    mark: Option<(i64, Instant)>,
}

impl FeedWriter {
    /// Publishes one batch if `may_publish` is set, and returns the end of the feed.
    pub(crate) async fn poll(
        &mut self,
        db: &DatabaseConnection,
        known: BatchId,
        may_publish: bool,
    ) -> Result<Poll, StoreError> {
        let dialect = Dialect::of(db)?;
        let is_call = dialect == Dialect::Postgres && may_publish;
        let rest = if is_call {
            // If a crash loses the batch, its events are pending again. The commit need not wait for the disk.
            format!(
                "f.has_more, f.has_published, set_config('synchronous_commit', 'off', true)
                 FROM outbox_publish_to_feed({MAX_EVENTS}, $1) f"
            )
        } else {
            format!(
                "$1 AND (EXISTS (SELECT 1 FROM outbox_subscriptions) OR {HAS_FANOUT}) AS has_more,
                   1 = 0 AS has_published
                 FROM outbox_feed f ORDER BY f.first_position DESC LIMIT 1"
            )
        };
        let server = dialect.server();
        let exists = BatchId::exists(dialect);
        let sql =
            format!("SELECT {COLUMNS}, {server} AS server, {exists} AS is_intact, {HAS_FANOUT} AS has_fanout, {rest}");
        let statement = dialect.statement(sql, known.values(if is_call { !self.has_published } else { may_publish }));
        let row = autocommit::query_one(db, &statement).await?;
        let row = row.ok_or(StoreError::RowMissing { table: "outbox_feed" })?;
        self.has_published |= may_publish;
        let last = Batch::from_row(&row)?;
        let published = if row.get("has_published")? { last.event_ids.len() } else { 0 };
        let has_more = row.get("has_more")?;
        let is_intact = row.get("is_intact")? && (last.id == known || last.id.position > known.position);
        let mut poll = Poll { last, is_intact, published, has_more, has_fanout: row.get("has_fanout")? };
        if published > 0 {
            reach(FaultPoint::DuringFeedWrite).await?;
        } else if !is_call && has_more && poll.is_intact {
            self.append_and_dequeue(db, &mut poll).await?;
        }
        Ok(poll)
    }

    async fn append_and_dequeue(&mut self, db: &DatabaseConnection, poll: &mut Poll) -> Result<(), StoreError> {
        let mut pending = self.pending(db).await?;
        poll.has_more = pending.len() == MAX_EVENTS;
        if Dialect::of(db)? == Dialect::MySql && !pending.is_empty() {
            // A snapshot on MariaDB can show a transaction without one that it waited for. A later one shows both.
            let confirmed = pending.iter().zip(self.pending(db).await?).take_while(|(a, b)| *a == b).count();
            poll.has_more |= confirmed < pending.len();
            pending.truncate(confirmed);
        }
        if !pending.is_empty() && poll.last.headers.is_empty() {
            let in_feed: HashSet<_> = poll.last.event_ids.iter().collect();
            let left: Vec<_> = pending.iter().filter(|(id, _)| in_feed.contains(id)).copied().collect();
            if !left.is_empty() {
                // If the setting has just changed, this does nothing. The next call therefore checks again.
                poll.has_more = true;
                return dequeue(db, poll.last.id, &left, poll.has_fanout).await;
            }
        }
        if pending.is_empty() {
            return Ok(());
        }
        let ids = pending.iter().map(|(id, _)| *id).collect();
        if let Some(batch) = feed::append(db, &poll.last, ids, Headers::new()).await? {
            reach(FaultPoint::DuringFeedWrite).await?;
            dequeue(db, batch.id, &pending, poll.has_fanout).await?;
            (poll.published, poll.last) = (batch.event_ids.len(), batch);
        } else {
            poll.has_more = true;
        }
        Ok(())
    }

    /// Returns the IDs and positions of the first rows that are not in the feed.
    async fn pending(&mut self, db: &DatabaseConnection) -> Result<Vec<(Uuid, i64)>, StoreError> {
        let dialect = Dialect::of(db)?;
        let mut params = Params(Vec::new());
        let queue = Route::Feed.queue(dialect);
        let floor = params.and("p.position >=", (dialect == Dialect::MySql).then_some(self.floor));
        let sql = format!("SELECT p.event_id, p.position FROM {queue} {floor} ORDER BY 2 LIMIT {MAX_EVENTS}");
        let rows: Vec<(Uuid, i64)> = autocommit::fetch_all(db, &dialect.statement(sql, params.0)).await?;
        self.highest = rows.last().map_or(self.highest, |(_, position)| *position);
        Ok(rows)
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
        let queue = Route::Feed.queue(dialect);
        let sql = format!("SELECT p.position FROM {queue} AND p.position BETWEEN $1 AND $2 ORDER BY 1 LIMIT 1");
        let first = tx.query_one_raw(dialect.statement(sql, [self.floor.into(), limit.into()])).await;
        tx.abort().await;
        self.floor = first?.decode::<i64>()?.unwrap_or(limit);
        Ok(())
    }

    /// Searches the whole queue once, in case its positions have been reset.
    pub(crate) fn recheck(&mut self) {
        (self.has_published, self.floor) = (false, 0);
    }
}

/// Reports work if `last` is no longer the end of the feed, or an event awaits it.
///
/// This reads the queue from its start, unlike a [`FeedWriter`], so it also finds an event after a reset of the positions.
pub(crate) fn watch(dialect: Dialect, last: &Batch) -> Subquery {
    let (exists, queue) = (BatchId::exists(dialect), Route::Feed.queue(dialect));
    let first = format!("(SELECT p.position FROM {queue} ORDER BY 1 LIMIT 1)");
    Subquery::when(&format!("{END} <> $1 OR NOT {exists} OR {first} IS NOT NULL"), last.id.values(last.end))
}

/// Deletes or marks pending rows of a batch, unless the database has lost it or `has_fanout` is outdated.
async fn dequeue(
    db: &DatabaseConnection,
    batch: BatchId,
    rows: &[(Uuid, i64)],
    has_fanout: bool,
) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let condition = format!("{} AND {HAS_FANOUT} = {has_fanout}", BatchId::exists(dialect));
    let positions = || dialect.list(rows.iter().map(|(_, position)| *position));
    let (sql, keys) = if !has_fanout {
        let sql = delete_by_id_sql(dialect, "outbox_pending", &format!("NOT t.in_feed AND {condition}"));
        (sql, dialect.list(rows.iter().map(|(id, _)| *id)))
    } else if dialect == Dialect::MySql {
        // Through the primary key, this would wait for a row that another feed writer has marked and a relay has
        // locked.
        let sql = format!(
            "UPDATE JSON_TABLE($1, '$[*]' COLUMNS (position bigint PATH '$')) j
             STRAIGHT_JOIN outbox_pending p FORCE INDEX (outbox_pending_in_feed)
               ON p.in_feed = 0 AND p.position = j.position
             SET p.in_feed = 1 WHERE {condition}"
        );
        (sql, positions())
    } else {
        let is_listed = dialect.in_list("position", "$1");
        (format!("UPDATE outbox_pending SET in_feed = 1 WHERE {is_listed} AND {condition}"), positions())
    };
    autocommit::execute(db, &dialect.statement(sql, batch.values(keys))).await.map(drop)
}

/// Returns whether one of these events has yet to reach the feed.
#[cfg_attr(not(feature = "relay"), allow(dead_code, reason = "used by relays"))]
pub(crate) async fn is_any_pending(db: &DatabaseConnection, ids: &[Uuid]) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = if dialect == Dialect::Postgres {
        // Even a plan for an empty queue reads it only once.
        "SELECT 1 FROM outbox_pending
         WHERE event_id = ANY ((SELECT $1::uuid[])::uuid[]) HAVING NOT bool_and(in_feed)"
            .to_owned()
    } else {
        format!("SELECT 1 FROM {} j WHERE {} LIMIT 1", dialect.uuid_table("$1"), Route::Feed.is_pending("j.event_id"))
    };
    Ok(autocommit::query_one(plan_for(db, ids.len()), &dialect.statement(sql, [dialect.uuids(ids)])).await?.is_some())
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
