//! The lock that keeps live deliveries from changing a consumer's state during a rebuild.
//!
//! Every delivery holds a shared lock on the consumer's row in `consumer_rebuild_locks` until its transaction ends.
//! A rebuild has three steps:
//!
//! 1. It inserts a request into `consumer_rebuilds`. New deliveries then park their events without taking the shared
//!    lock, so they cannot starve the rebuild.
//! 2. It locks the row exclusively, which waits for running deliveries. The same transaction sets `locked_by`, saves
//!    the consumer's progress and clears the inbox.
//! 3. After replaying the log, it resets `locked_by` and deletes the request. The parked events are then retried.
//!
//! A rebuild is identified by its replay ID, which these tables store as text on all databases.

use chrono::{DateTime, TimeDelta, Utc};
use sea_orm::{ConnectionTrait, DatabaseConnection, DbErr};
use uuid::Uuid;

use super::{
    envelope,
    instances::EventTypes,
    scope::{ConsumerScope, after_name, aggregate_key_of, parse_key},
};
use crate::{
    db::{Dialect, StoreError, Tx, autocommit},
    event::Envelope,
};

const SELECT_REQUEST: &str = "SELECT replay_id FROM consumer_rebuilds WHERE consumer_name = $1";

/// The condition that no rebuild owns the lock.
const IS_UNLOCKED: &str =
    "EXISTS (SELECT 1 FROM consumer_rebuild_locks l WHERE l.consumer_name = $1 AND l.locked_by IS NULL)";

/// How far a producer's clock may be ahead of the consumer's database.
const MAX_CLOCK_SKEW: TimeDelta = TimeDelta::minutes(5);

/// How far a rebuild has progressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RebuildPhase {
    /// The rebuild owns the request but has not cleared the consumer's state.
    Requested,
    /// The rebuild owns the lock and has cleared the state.
    Cleared,
    /// The rebuild has released the lock.
    Finished,
    /// Another rebuild has taken over, or the request or lock row was deleted.
    Superseded,
}

/// A table of positions.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PositionTable {
    Current,
    /// The positions that an unfinished rebuild has cleared.
    Former,
}

/// The result of [`RebuildLock::try_share`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SharedLock {
    Held,
    /// The rebuild with this ID has requested or acquired the lock.
    Rebuild(String),
    /// The row that the consumer created at startup does not exist.
    Missing,
}

/// A consumer's recorded state of an event before the rebuild.
#[derive(Clone, Debug)]
pub(crate) struct FormerState {
    /// The position of the event's aggregate.
    position: i64,
    /// The sequence at which the consumer joined the aggregate.
    pub(crate) joined_at: i64,
    /// The time before which cleanup has deleted inbox rows, if it has deleted any.
    expired_before: Option<DateTime<Utc>>,
    /// The envelope that the latest repair substituted for the event.
    pub(crate) replacement: Option<Envelope>,
}

impl FormerState {
    /// Returns whether the consumer may have processed an event and deleted its inbox row, which cannot be older than
    /// the event. Otherwise, an event without a row has not been processed.
    pub(crate) fn may_have_expired(&self, event: &Envelope) -> bool {
        let context = &event.context;
        context.aggregate_sequence <= self.position
            && self.expired_before.is_some_and(|cutoff| context.occurred_at - cutoff < MAX_CLOCK_SKEW)
    }
}

/// The rebuild lock of one consumer.
#[derive(Debug)]
pub(crate) struct RebuildLock {
    scope: ConsumerScope,
}

impl RebuildLock {
    pub(super) fn new(scope: ConsumerScope) -> Self {
        Self { scope }
    }

    /// Creates the lock row if it is missing.
    pub(crate) async fn ensure_exists(&self, db: &DatabaseConnection) -> Result<(), StoreError> {
        let sql = "SELECT consumer_name FROM consumer_rebuild_locks WHERE consumer_name = $1";
        if autocommit::query_one(db, &self.scope.statement(sql, [])).await?.is_none() {
            let sql = self.scope.insert_if_absent("consumer_rebuild_locks (consumer_name) VALUES ($1)");
            autocommit::execute(db, &self.scope.statement(sql, [])).await?;
        }
        Ok(())
    }

    /// Shares the lock until the transaction ends, unless a rebuild has requested or acquired it.
    pub(crate) async fn try_share(&self, tx: &impl ConnectionTrait) -> Result<SharedLock, DbErr> {
        // If neither query finds a row, a rebuild may have ended between them.
        for _ in 0..2 {
            let sql = self.select_shared(
                "locked_by",
                "consumer_name = $1 AND NOT EXISTS (SELECT 1 FROM consumer_rebuilds r WHERE r.consumer_name = $1)",
            );
            if let Some(row) = tx.query_one_raw(self.scope.statement(sql, [])).await? {
                return Ok(row
                    .try_get::<Option<String>>("", "locked_by")?
                    .map_or(SharedLock::Held, SharedLock::Rebuild));
            }
            if let Some(row) = tx.query_one_raw(self.scope.statement(SELECT_REQUEST, [])).await? {
                return row.try_get("", "replay_id").map(SharedLock::Rebuild);
            }
        }
        Ok(SharedLock::Missing)
    }

    /// Shares the lock, which prevents a takeover until the transaction ends, and returns the event's former state.
    /// Returns `None` if `rebuild` no longer owns the lock.
    pub(crate) async fn share_as_owner(
        &self,
        tx: &impl ConnectionTrait,
        rebuild: Uuid,
        key: &str,
        event_id: Uuid,
    ) -> Result<Option<FormerState>, StoreError> {
        let sql = self.select_shared(
            "locked_by,
             (SELECT f.last_sequence FROM consumer_former_positions f
              WHERE f.consumer_name = $1 AND f.ordering_key = $2) AS former_position,
             (SELECT f.first_sequence FROM consumer_former_positions f
              WHERE f.consumer_name = $1 AND f.ordering_key = $2) AS joined_at,
             (SELECT c.expired_before FROM consumer_cleanup_leases c WHERE c.task = $1) AS expired_before,
             EXISTS (SELECT 1 FROM consumer_cleanup_leases c
                     WHERE c.task = $1 AND c.expired_before IS NOT NULL) AS has_expired,
             (SELECT r.replacement FROM consumer_repairs r
              WHERE r.consumer_name = $1 AND r.event_id = $3 AND r.replacement IS NOT NULL
              ORDER BY r.repair_id DESC LIMIT 1) AS replacement",
            "consumer_name = $1",
        );
        let statement = self.scope.key_statement(sql, key, [self.scope.dialect().uuid(event_id)]);
        let Some(row) = tx.query_one_raw(statement).await? else { return Ok(None) };
        if row.try_get::<Option<String>>("", "locked_by")? != Some(rebuild.to_string()) {
            return Ok(None);
        }
        let replacement = row.try_get::<Option<serde_json::Value>>("", "replacement")?.map(envelope::decode);
        let has_expired: bool = row.try_get("", "has_expired")?;
        let expired_before = has_expired.then(|| self.scope.dialect().get_timestamp(&row, "expired_before"));
        Ok(Some(FormerState {
            position: row.try_get::<Option<i64>>("", "former_position")?.unwrap_or(0),
            joined_at: row.try_get::<Option<i64>>("", "joined_at")?.unwrap_or(1),
            expired_before: expired_before.transpose()?,
            replacement: replacement
                .transpose()
                .map_err(|found| StoreError::Corrupt { table: "consumer_repairs", found })?,
        }))
    }

    /// Returns the rebuild that has requested the lock. The request remains until the lock is released.
    pub(crate) async fn requested_by(&self, db: &DatabaseConnection) -> Result<Option<Uuid>, StoreError> {
        let statement = self.scope.statement(SELECT_REQUEST, []);
        let Some(row) = autocommit::query_one(db, &statement).await? else { return Ok(None) };
        let text: String = row.try_get("", "replay_id")?;
        let id = text.parse().map_err(|error| DbErr::Type(format!("invalid UUID in `consumer_rebuilds`: {error}")))?;
        Ok(Some(id))
    }

    /// Returns whether `rebuild` is the most recent one to have finished.
    pub(crate) async fn is_last_finished(&self, db: &DatabaseConnection, rebuild: Uuid) -> Result<bool, StoreError> {
        let sql = "SELECT last_rebuild FROM consumer_rebuild_locks WHERE consumer_name = $1";
        let Some(row) = autocommit::query_one(db, &self.scope.statement(sql, [])).await? else { return Ok(false) };
        Ok(row.try_get::<Option<String>>("", "last_rebuild")? == Some(rebuild.to_string()))
    }

    /// Returns the event types with which `rebuild` has cleared the state, or `None` unless it holds the lock.
    pub(crate) async fn event_types(
        &self,
        db: &DatabaseConnection,
        rebuild: Uuid,
    ) -> Result<Option<EventTypes>, StoreError> {
        let sql = "SELECT event_types FROM consumer_rebuild_locks WHERE consumer_name = $1 AND locked_by = $2";
        let row = autocommit::query_one(db, &self.scope.statement(sql, [rebuild.to_string().into()])).await?;
        Ok(row.map(|row| EventTypes::from_rows(&[row])).transpose()?)
    }

    /// Requests the lock, so that new deliveries park their events. If another rebuild was first, returns its ID.
    pub(crate) async fn request(&self, db: &DatabaseConnection, rebuild: Uuid) -> Result<Option<Uuid>, StoreError> {
        if self.requested_by(db).await?.is_none() {
            let sql = self.scope.insert_if_absent("consumer_rebuilds (consumer_name, replay_id) VALUES ($1, $2)");
            autocommit::execute(db, &self.scope.statement(sql, [rebuild.to_string().into()])).await?;
        }
        Ok(self.requested_by(db).await?.filter(|other| *other != rebuild))
    }

    /// Transfers the request to `rebuild` if it still belongs to `previous`.
    pub(crate) async fn take_over(
        &self,
        db: &DatabaseConnection,
        rebuild: Uuid,
        previous: Uuid,
    ) -> Result<(), StoreError> {
        let sql = "UPDATE consumer_rebuilds SET replay_id = $2 WHERE consumer_name = $1 AND replay_id = $3";
        let statement = self.scope.statement(sql, [rebuild.to_string().into(), previous.to_string().into()]);
        autocommit::execute(db, &statement).await.map(drop)
    }

    /// Withdraws the request, unless the consumer's state has been cleared and is still incomplete.
    pub(crate) async fn cancel_request(&self, db: &DatabaseConnection, rebuild: Uuid) -> Result<(), StoreError> {
        let sql =
            format!("DELETE FROM consumer_rebuilds WHERE consumer_name = $1 AND replay_id = $2 AND {IS_UNLOCKED}");
        autocommit::execute(db, &self.scope.statement(sql, [rebuild.to_string().into()])).await.map(drop)
    }

    /// Waits for running deliveries, locks the row until the transaction ends and returns the phase of `rebuild`.
    ///
    /// The transaction must be `READ COMMITTED`, so that later statements see the writes of those deliveries.
    pub(crate) async fn lock_exclusive(&self, tx: &Tx, rebuild: Uuid) -> Result<RebuildPhase, DbErr> {
        let for_update = self.scope.dialect().for_update();
        let sql =
            format!("SELECT locked_by, last_rebuild FROM consumer_rebuild_locks WHERE consumer_name = $1 {for_update}");
        let Some(row) = tx.query_one_raw(self.scope.statement(sql, [])).await? else {
            return Ok(RebuildPhase::Superseded);
        };
        let request = tx.query_one_raw(self.scope.statement(SELECT_REQUEST, [])).await?;
        let requested_by: Option<String> = request.map(|row| row.try_get("", "replay_id")).transpose()?;
        let rebuild = Some(rebuild.to_string());
        Ok(if row.try_get::<Option<String>>("", "locked_by")? == rebuild {
            RebuildPhase::Cleared
        } else if row.try_get::<Option<String>>("", "last_rebuild")? == rebuild {
            RebuildPhase::Finished
        } else if requested_by == rebuild {
            RebuildPhase::Requested
        } else {
            RebuildPhase::Superseded
        })
    }

    /// Returns the keys and numbers of up to `limit` positions above 0 that follow the key `after`.
    pub(crate) async fn positions(
        &self,
        db: &DatabaseConnection,
        table: PositionTable,
        after: &str,
        limit: u16,
    ) -> Result<Vec<(String, i64)>, StoreError> {
        let table = match table {
            PositionTable::Current => "consumer_positions",
            PositionTable::Former => "consumer_former_positions",
        };
        let sql = format!(
            "SELECT ordering_key, last_sequence FROM {table}
             WHERE consumer_name = $1 AND ordering_key > $2 AND last_sequence > 0 ORDER BY ordering_key LIMIT {limit}"
        );
        let statement = self.scope.key_statement(sql, after, []);
        let rows = autocommit::query_all(db, || statement.clone()).await?;
        rows.iter().map(|row| Ok((row.try_get_by_index(0)?, row.try_get_by_index(1)?))).collect()
    }

    /// Adds a parked event to the history of repairs, as discarded. It has no replacement, so a later rebuild applies
    /// the event if a log turns out to have it.
    pub(crate) async fn record_loss(&self, tx: &Tx, rebuild: Uuid, event_id: Uuid) -> Result<(), DbErr> {
        let select = "SELECT envelope FROM consumer_parked WHERE consumer_name = $1 AND event_id = $2";
        let row = tx.query_one_raw(self.scope.event_statement(select, event_id, [])).await?;
        let key = row.and_then(|row| envelope::from_row(&row).ok()).map(|event| aggregate_key_of(&event.context));
        // The log reuses the event's number, so 0 makes it precede every erasure.
        let sql = "INSERT INTO consumer_repairs (repair_id, consumer_name, event_id, kind, original, actor, reason,
                     aggregate_key, aggregate_sequence)
                   SELECT $3, consumer_name, event_id, 'discard', envelope, $4, 'the log has lost this event', $5, 0
                   FROM consumer_parked WHERE consumer_name = $1 AND event_id = $2";
        let values = [self.scope.dialect().uuid(Uuid::now_v7()), format!("rebuild {rebuild}").into(), key.into()];
        tx.execute_raw(self.scope.event_statement(sql, event_id, values)).await.map(drop)
    }

    /// Returns the sequence names of which the consumer has processed an event, once per producer.
    pub(crate) async fn processed_names(&self, tx: &Tx) -> Result<Vec<String>, StoreError> {
        let sql = "SELECT ordering_key FROM consumer_positions
                   WHERE consumer_name = $1 AND ordering_key >= $2 AND last_sequence > 0 ORDER BY ordering_key LIMIT 1";
        let (mut names, mut from) = (Vec::new(), String::new());
        while let Some(row) = tx.query_one_raw(self.scope.key_statement(sql, &from, [])).await? {
            let text: String = row.try_get("", "ordering_key")?;
            let key = parse_key("consumer_positions", &text)?;
            names.push(key.name.to_owned());
            from = after_name(key);
        }
        Ok(names)
    }

    /// Makes `rebuild` the owner and deletes all positions and processed events. Parked events are reset, to be
    /// retried after the rebuild. Requires [`lock_exclusive`](Self::lock_exclusive).
    pub(crate) async fn acquire_and_clear(&self, tx: &Tx, rebuild: Uuid, types: &EventTypes) -> Result<(), DbErr> {
        self.save_progress(tx).await?;
        let sql = "UPDATE consumer_rebuild_locks SET locked_by = $2, event_types = $3 WHERE consumer_name = $1";
        tx.execute_raw(self.scope.statement(sql, [rebuild.to_string().into(), types.to_column().into()])).await?;
        self.execute(tx, "DELETE FROM consumer_positions WHERE consumer_name = $1").await?;
        self.execute(tx, "DELETE FROM processed_events WHERE consumer_name = $1").await?;
        // A discarded message is usually not in the log, so the rebuild would not record it again. Without a
        // replacement, only the live delivery of an applied event was discarded.
        let sql = "INSERT INTO processed_events (consumer_name, event_id, skipped)
                   SELECT DISTINCT consumer_name, event_id, true FROM consumer_repairs
                   WHERE consumer_name = $1 AND kind = 'discard' AND replacement IS NOT NULL";
        self.execute(tx, sql).await?;
        let now = self.scope.dialect().now();
        let sql = format!(
            "UPDATE consumer_parked SET reason = 'behind_parked', attempt_count = 0, last_error = NULL, retry_at = {now}
             WHERE consumer_name = $1"
        );
        self.execute(tx, &sql).await
    }

    /// Marks the events that have had their live delivery, and saves the positions for those whose rows have expired.
    ///
    /// A takeover keeps the positions saved earlier, because the current ones are half rebuilt.
    async fn save_progress(&self, tx: &Tx) -> Result<(), DbErr> {
        let statements = [
            format!("DELETE FROM consumer_former_positions WHERE consumer_name = $1 AND {IS_UNLOCKED}"),
            format!(
                "INSERT INTO consumer_former_positions (consumer_name, ordering_key, last_sequence, first_sequence)
                 SELECT consumer_name, ordering_key, last_sequence, first_sequence FROM consumer_positions
                 WHERE consumer_name = $1 AND {IS_UNLOCKED} AND last_sequence > 0"
            ),
            "INSERT INTO consumer_history (consumer_name, event_id)
             SELECT consumer_name, event_id FROM processed_events e
             WHERE consumer_name = $1
               AND (SELECT 1 FROM consumer_history h WHERE h.consumer_name = $1 AND h.event_id = e.event_id) IS NULL"
                .to_owned(),
        ];
        for sql in statements {
            self.execute(tx, &sql).await?;
        }
        Ok(())
    }

    /// Finishes the rebuild, so that deliveries and retries resume. Requires [`lock_exclusive`](Self::lock_exclusive).
    pub(crate) async fn release(&self, tx: &Tx, rebuild: Uuid) -> Result<(), DbErr> {
        let sql = "UPDATE consumer_rebuild_locks SET locked_by = NULL, last_rebuild = $2 WHERE consumer_name = $1";
        tx.execute_raw(self.scope.statement(sql, [rebuild.to_string().into()])).await?;
        self.execute(tx, "DELETE FROM consumer_former_positions WHERE consumer_name = $1").await?;
        // From now on, only parked events and processed ones whose live delivery is owed need a mark.
        let sql = "DELETE FROM consumer_history WHERE consumer_name = $1
                     AND (SELECT 1 FROM consumer_parked q
                       WHERE q.consumer_name = $1 AND q.event_id = consumer_history.event_id) IS NULL
                     AND (withheld IS NULL OR (SELECT 1 FROM processed_events e
                       WHERE e.consumer_name = $1 AND e.event_id = consumer_history.event_id) IS NULL)";
        self.execute(tx, sql).await?;
        self.execute(tx, "DELETE FROM consumer_rebuilds WHERE consumer_name = $1").await
    }

    async fn execute(&self, tx: &Tx, sql: &str) -> Result<(), DbErr> {
        tx.execute_raw(self.scope.statement(sql, [])).await.map(drop)
    }

    /// Returns a query that takes a shared lock on the matching lock row.
    fn select_shared(&self, columns: &str, filter: &str) -> String {
        let (from, timeouts) = ("FROM consumer_rebuild_locks l", self.scope.timeouts());
        match self.scope.dialect() {
            Dialect::Postgres => format!("SELECT {columns}, {timeouts} {from} WHERE {filter} FOR SHARE OF l"),
            Dialect::MySql => format!("SELECT {columns} {from} WHERE {filter} LOCK IN SHARE MODE"),
            // SQLite allows one writer at a time.
            Dialect::Sqlite => format!("SELECT {columns} {from} WHERE {filter}"),
        }
    }
}
