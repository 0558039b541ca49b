//! Deletes the pending rows of events that the broker has acknowledged.
//!
//! The table `outbox_published` has the columns `event_id` and `published_at`. It has only late publications.

use std::collections::BTreeSet;

use chrono::Utc;
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbErr, Statement};
use uuid::Uuid;

use super::{
    by_id::{delete_by_id, plan_for},
    lanes::{Lease, lease_values, lock_owned, select_owned},
    route::is_writable,
};
use crate::{
    db::{
        Decode as _, Dialect, StoreError, TransactionGuard, TxError,
        autocommit::{self, Plan},
        begin, read_committed,
    },
    store::cleanup::retentions::longest_retention,
};

/// A publication is recorded if it follows the save by more than this, so that a replay can select the event.
pub(crate) const LATE_AFTER_MS: i64 = 5 * 60 * 1000;

/// An event ID and the lease under which the event was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LeasedEvent {
    pub(crate) lease: Lease,
    pub(crate) event_id: Uuid,
}

impl LeasedEvent {
    /// Returns `false` if the ID shows that the event is recent, with a margin for clock skew. This spares most
    /// completions a read of the log. The database decides whether the other events are late.
    pub(crate) fn may_be_late(&self) -> bool {
        let created = self.event_id.get_timestamp().and_then(|at| i64::try_from(at.to_unix().0).ok());
        created.is_none_or(|seconds| Utc::now().timestamp().saturating_sub(seconds) > LATE_AFTER_MS / 2000)
    }
}

/// Deletes the pending rows of `events` in the lanes that `relay` still owns, and returns those lanes.
///
/// With `retention_ms`, which is 0 if the relay deletes nothing, records the publications that are later than
/// [`LATE_AFTER_MS`] or half the longest retention of all live relays.
///
/// With `has_fanout`, a row that is not in the feed stays, and is published again. That happens if the database has
/// lost its batch.
///
/// For `has_large_backlog`, see [`LARGE_BACKLOG`](super::pending::LARGE_BACKLOG).
pub(crate) async fn complete(
    db: &DatabaseConnection,
    relay: &str,
    events: &[LeasedEvent],
    retention_ms: Option<i64>,
    has_large_backlog: bool,
    has_fanout: bool,
) -> Result<Vec<i16>, StoreError> {
    let dialect = Dialect::of(db)?;
    let is_writable = is_writable(has_fanout, "t");
    let leases = Vec::from_iter(events.iter().map(|event| event.lease).collect::<BTreeSet<_>>());
    if dialect == Dialect::Postgres {
        let plan = if has_large_backlog { Plan::Cached(db) } else { plan_for(db, events.len()) };
        let statement = || {
            let mut statement = postgres_statement(relay, &leases, events, retention_ms, &is_writable);
            if has_large_backlog {
                // Do not share a prepared statement, and its plan, with completions on a short queue.
                statement.sql.insert_str(0, "/* large_backlog */ ");
            }
            statement
        };
        return Ok(autocommit::query_all(plan, statement).await?.decode()?);
    }
    if dialect == Dialect::Sqlite && retention_ms.is_none() {
        // Usually every lease is valid, and one statement suffices.
        let sql = format!(
            "DELETE FROM outbox_pending AS t WHERE event_id IN (SELECT value FROM json_each($4)) AND {is_writable}
               AND (SELECT count(*) FROM ({})) = json_array_length($2)",
            select_owned(dialect)
        );
        let ids = dialect.list(events.iter().map(|event| event.event_id));
        let delete = dialect.statement(sql, lease_values(dialect, relay, &leases).chain([ids]));
        if autocommit::execute(db, &delete).await? == events.len() as u64 {
            return Ok(leases.iter().map(|lease| lease.lane).collect());
        }
    }

    let tx = begin(db, read_committed(db)).await?;
    let owned = lock_owned(&tx, relay, &leases).await?;
    let mut ids: Vec<_> =
        events.iter().filter(|event| owned.contains(&event.lease.lane)).map(|event| event.event_id).collect();
    if !ids.is_empty() {
        ids.sort_unstable();
        if let Some(retention_ms) = retention_ms {
            record_late(&tx, dialect, &ids, retention_ms).await?;
        }
        tx.execute_raw(delete_by_id(dialect, "outbox_pending", &ids, &is_writable)).await?;
    }
    tx.commit().await.map_err(TxError::from_commit)?;
    Ok(owned)
}

fn postgres_statement(
    relay: &str,
    leases: &[Lease],
    events: &[LeasedEvent],
    retention_ms: Option<i64>,
    is_writable: &str,
) -> Statement {
    let dialect = Dialect::Postgres;
    // `IS TRUE` keeps the lane check a hash lookup; as a join it is a third slower. The subquery hides the array's
    // length, so that the planner uses the primary key.
    let delete = format!(
        "WITH owned AS MATERIALIZED ({} FOR SHARE OF l), completed AS (
           DELETE FROM outbox_pending AS t
           WHERE event_id = ANY ((SELECT $4::uuid[])::uuid[])
             AND (lane IN (SELECT lane FROM owned) AND {is_writable}) IS TRUE",
        select_owned(dialect)
    );
    let values = lease_values(dialect, relay, leases).chain([dialect.list(events.iter().map(|event| event.event_id))]);
    if let Some(retention_ms) = retention_ms {
        let longest = longest_retention(dialect);
        // With outdated statistics, a join would scan the whole log.
        let sql = format!(
            "{delete} RETURNING event_id
             ), longest AS MATERIALIZED (
               SELECT GREATEST($5, {longest}) * interval '1 millisecond' AS retention
             ), recorded AS (
               INSERT INTO outbox_published (event_id, published_at)
               SELECT c.event_id, clock_timestamp() FROM completed c CROSS JOIN longest
               WHERE (SELECT e.recorded_at FROM outbox_events e WHERE e.event_id = c.event_id) < clock_timestamp()
                   - LEAST(NULLIF(retention, interval '0') / 2, interval '{LATE_AFTER_MS} milliseconds')
               ON CONFLICT (event_id) DO UPDATE SET published_at = excluded.published_at
             )
             SELECT lane FROM owned"
        );
        dialect.statement(sql, values.chain([retention_ms.into()]))
    } else {
        dialect.statement(format!("{delete}) SELECT lane FROM owned"), values)
    }
}

/// Records late publications on SQLite and MySQL. Must run before the pending rows are deleted.
async fn record_late(tx: &TransactionGuard, dialect: Dialect, ids: &[Uuid], retention_ms: i64) -> Result<(), DbErr> {
    // As a subquery of a write, this would lock every relay's row on MySQL.
    let now = dialect.now();
    let sql = format!("SELECT {}", longest_retention(dialect));
    let longest = tx.query_one_raw(dialect.statement(sql, [])).await?.decode::<i64>()?.unwrap_or(0);
    let retention_ms = retention_ms.max(longest);

    let input = dialect.uuid_table("$1");
    let join = dialect.ordered_join();
    let sql = format!(
        "INSERT INTO outbox_published (event_id, published_at)
         SELECT e.event_id, {now} FROM {input} j
         {join} outbox_pending p ON p.event_id = j.event_id {join} outbox_events e ON e.event_id = p.event_id
         WHERE e.recorded_at < {} {}",
        dialect.ago("$2"),
        dialect.upsert("event_id", &["published_at"])
    );
    let late_after = match retention_ms {
        0 => LATE_AFTER_MS,
        _ => LATE_AFTER_MS.min((retention_ms + 1) / 2),
    };
    let values = [dialect.uuids(ids), late_after.into()];
    tx.execute_raw(dialect.statement(sql, values)).await.map(drop)
}
