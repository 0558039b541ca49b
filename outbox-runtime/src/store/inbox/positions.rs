//! The last applied sequence of each aggregate (`consumer_positions`).
//!
//! The row lock on a position serializes work on the aggregate across all instances of a consumer.

use sea_orm::{ConnectionTrait, DbErr};
use uuid::Uuid;

use super::{
    rebuild::SET_IDLE_TIMEOUT,
    scope::{AggregateRef, ConsumerScope, parked_for},
};
use crate::db::Dialect;

/// The result of [`Positions::try_lock`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PositionLock {
    /// This transaction holds the lock, or the aggregate has no position yet.
    Uncontended,
    /// Another transaction holds the lock.
    Contended,
}

/// The result of [`Positions::try_fast_path`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FastPath {
    /// The position was advanced and the event was recorded as processed.
    Recorded,
    /// The position was advanced, but the event had already been processed.
    Duplicate,
    /// Nothing was written. The caller must fall back to separate statements.
    NotTaken,
}

/// The positions of one consumer.
#[derive(Debug)]
pub(crate) struct Positions {
    scope: ConsumerScope,
}

impl Positions {
    pub(super) fn new(scope: ConsumerScope) -> Self {
        Self { scope }
    }

    /// Locks an aggregate's position until the transaction ends and returns it.
    ///
    /// A missing position is created at `start`, or just before the aggregate's first parked event if that is lower.
    pub(crate) async fn lock(
        &self,
        tx: &impl ConnectionTrait,
        aggregate: AggregateRef<'_>,
        start: i64,
    ) -> Result<i64, DbErr> {
        let initial = initial_position(self.scope.dialect(), "$2", "$3", "$4");
        if self.scope.dialect() == Dialect::MySql {
            // MySQL has no `RETURNING`, but `LAST_INSERT_ID(x)` reports `x` in the same round trip.
            let sql = format!(
                "INSERT INTO consumer_positions (consumer_name, aggregate_type, aggregate_id, last_sequence)
                 VALUES ($1, $2, $3, LAST_INSERT_ID({initial}))
                 ON DUPLICATE KEY UPDATE last_sequence = LAST_INSERT_ID(last_sequence)"
            );
            let result = tx.execute_raw(self.scope.aggregate_statement(sql, aggregate, [start.into()])).await?;
            let position = result.last_insert_id();
            return i64::try_from(position)
                .map_err(|_| DbErr::Custom(format!("invalid position in `consumer_positions`: {position}")));
        }
        // The update leaves the value unchanged but gives the row a new `xmin`, which `try_fast_path` relies on.
        let sql = format!(
            "INSERT INTO consumer_positions (consumer_name, aggregate_type, aggregate_id, last_sequence)
             VALUES ($1, $2, $3, {initial})
             ON CONFLICT (consumer_name, aggregate_type, aggregate_id)
             DO UPDATE SET last_sequence = consumer_positions.last_sequence RETURNING last_sequence"
        );
        let row = tx.query_one_raw(self.scope.aggregate_statement(sql, aggregate, [start.into()])).await?;
        row.ok_or_else(|| DbErr::Custom("upsert into `consumer_positions` returned no row".into()))?
            .try_get("", "last_sequence")
    }

    /// Locks an existing position unless that would have to wait.
    pub(crate) async fn try_lock(
        &self,
        tx: &impl ConnectionTrait,
        aggregate: AggregateRef<'_>,
    ) -> Result<PositionLock, DbErr> {
        // SQLite allows one writer at a time.
        if self.scope.dialect() == Dialect::Sqlite {
            return Ok(PositionLock::Uncontended);
        }
        let select = "SELECT last_sequence FROM consumer_positions
                      WHERE consumer_name = $1 AND aggregate_type = $2 AND aggregate_id = $3";
        let lock = format!("{select} FOR UPDATE SKIP LOCKED");
        // `SKIP LOCKED` does not distinguish a locked row from a missing one.
        let is_contended = tx.query_one_raw(self.scope.aggregate_statement(lock, aggregate, [])).await?.is_none()
            && tx.query_one_raw(self.scope.aggregate_statement(select, aggregate, [])).await?.is_some();
        Ok(if is_contended { PositionLock::Contended } else { PositionLock::Uncontended })
    }

    /// Sets a position that this transaction has [locked](Self::lock).
    pub(crate) async fn advance(
        &self,
        tx: &impl ConnectionTrait,
        aggregate: AggregateRef<'_>,
        sequence: i64,
    ) -> Result<(), DbErr> {
        let sql = "UPDATE consumer_positions SET last_sequence = $4
                   WHERE consumer_name = $1 AND aggregate_type = $2 AND aggregate_id = $3";
        tx.execute_raw(self.scope.aggregate_statement(sql, aggregate, [sequence.into()])).await.map(drop)
    }

    /// Returns whether the database supports [`try_fast_path`](Self::try_fast_path).
    pub(crate) fn has_fast_path(&self) -> bool {
        self.scope.dialect() == Dialect::Postgres
    }

    /// Shares the rebuild lock, advances the position and records the event as processed, all in one statement.
    ///
    /// Only applies if the event is next in sequence, its aggregate has no parked events and no rebuild is requested.
    pub(crate) async fn try_fast_path(
        &self,
        tx: &impl ConnectionTrait,
        aggregate: AggregateRef<'_>,
        sequence: i64,
        event_id: Uuid,
    ) -> Result<FastPath, DbErr> {
        if !self.has_fast_path() {
            return Ok(FastPath::NotTaken);
        }
        let parked = parked_for(self.scope.dialect(), "$2", "$3");
        // All checks use the snapshot from the start of the statement, which is stale after a lock wait. So the
        // statement skips a contended rebuild lock, and it skips a position whose `xmin` has changed, because parking
        // an event writes the position first. Without a position row there is no `xmin` to compare, and only
        // sequence 1 is certain to have no parked predecessor.
        let sql = format!(
            "WITH idle_timeout AS MATERIALIZED (SELECT {SET_IDLE_TIMEOUT}),
             rebuild_lock AS MATERIALIZED (
               SELECT l.consumer_name FROM idle_timeout CROSS JOIN consumer_rebuild_locks l
               WHERE l.consumer_name = $1 AND l.locked_by IS NULL
                 AND NOT EXISTS (SELECT 1 FROM consumer_rebuilds r WHERE r.consumer_name = $1)
               FOR SHARE OF l SKIP LOCKED
             ), advanced AS (
               INSERT INTO consumer_positions AS p (consumer_name, aggregate_type, aggregate_id, last_sequence)
               SELECT $1, $2, $3, $4 FROM rebuild_lock
               WHERE NOT EXISTS (SELECT 1 FROM consumer_parked q WHERE {parked})
                 AND ($4 = 1 OR EXISTS (SELECT 1 FROM consumer_positions b
                   WHERE b.consumer_name = $1 AND b.aggregate_type = $2 AND b.aggregate_id = $3))
               ON CONFLICT (consumer_name, aggregate_type, aggregate_id)
               DO UPDATE SET last_sequence = excluded.last_sequence
               WHERE p.last_sequence = excluded.last_sequence - 1
                 AND p.xmin = (SELECT b.xmin FROM consumer_positions b
                   WHERE b.consumer_name = $1 AND b.aggregate_type = $2 AND b.aggregate_id = $3)
               RETURNING consumer_name
             ), recorded AS (
               INSERT INTO processed_events (consumer_name, event_id) SELECT consumer_name, $5 FROM advanced
               ON CONFLICT DO NOTHING RETURNING event_id
             )
             SELECT EXISTS (SELECT 1 FROM recorded) AS is_new FROM advanced"
        );
        let values = [sequence.into(), self.scope.dialect().uuid(event_id)];
        let row = tx.query_one_raw(self.scope.aggregate_statement(sql, aggregate, values)).await?;
        let Some(row) = row else { return Ok(FastPath::NotTaken) };
        Ok(if row.try_get::<bool>("", "is_new")? { FastPath::Recorded } else { FastPath::Duplicate })
    }
}

/// Returns SQL for the value of a new position: `start`, lowered if necessary so that no parked event counts as
/// applied. The arguments are SQL expressions.
pub(super) fn initial_position(dialect: Dialect, aggregate_type: &str, aggregate_id: &str, start: &str) -> String {
    let parked = parked_for(dialect, aggregate_type, aggregate_id);
    format!(
        "COALESCE((SELECT min(q.aggregate_sequence) - 1 FROM consumer_parked q
           WHERE {parked} AND q.aggregate_sequence <= {start}), {start})"
    )
}
